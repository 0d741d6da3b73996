# expect: 8:12 found base port 5553, expected one at least 4 away from 5550 of node1 on the same host
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 127.0.0.1:5553
