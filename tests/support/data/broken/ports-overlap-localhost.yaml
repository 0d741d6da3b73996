# expect: 8:22 found base port 5550, expected one at least 4 away from 5550 of node1
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: {address: localhost:5550}
