# expect: 8:1 found a list, expected a key
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
[a]: 1
