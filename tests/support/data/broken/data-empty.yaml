# expect: 3:7 found '', expected the path of a folder
node: node1
data: ""
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
