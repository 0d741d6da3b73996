# expect: 5:3 the key 'name' is missing in a cluster
node: node1
data: data
cluster:
  nodes: {node1: "127.0.0.1:5550"}
