# expect: 2:7 node 'nod1' is not among the cluster's nodes, did you mean 'node1'?
node: nod1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    other: 127.0.0.1:5560
