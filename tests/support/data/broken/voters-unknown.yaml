# expect: 8:19 voter 'node2' is not among the cluster's nodes, did you mean 'node1'?
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  voters: [node1, node2]
