# expect: 8:13 unknown key 'localhost:5560'
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: {localhost:5560}
