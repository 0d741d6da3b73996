# expect: 2:6 found nothing, expected the name of one of the cluster's nodes
node:
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
