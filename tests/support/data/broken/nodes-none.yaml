# expect: 6:10 found 0 nodes, expected 1 to 255
node: node1
data: data
cluster:
  name: lab
  nodes: {}
