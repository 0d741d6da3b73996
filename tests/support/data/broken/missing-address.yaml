# expect: 7:12 the key 'address' is missing in a node
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: {rack: a}
