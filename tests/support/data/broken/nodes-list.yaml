# expect: 6:10 found a list, expected a mapping of node names to addresses
node: node1
data: data
cluster:
  name: lab
  nodes: [node1]
