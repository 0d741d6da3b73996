# expect: 8:11 found 'node1', expected a list of node names
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  voters: node1
