# expect: 8:19 voter 'node1' is given twice
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  voters: [node1, node1]
