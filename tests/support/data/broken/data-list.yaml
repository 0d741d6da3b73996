# expect: 3:7 found a list, expected the path of a folder
node: node1
data: [a, b]
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
