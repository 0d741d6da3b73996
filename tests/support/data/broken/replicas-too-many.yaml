# expect: 8:22 replicas: found 3, expected at most 1: the cluster has one node
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {replicas: 3}
