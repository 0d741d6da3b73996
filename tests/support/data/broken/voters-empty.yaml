# expect: 8:11 found no voter, expected at least one
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  voters: []
