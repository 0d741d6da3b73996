# expect: 9:37 min_insync: found 2, expected at most replicas, which is 1
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 127.0.0.1:5560
  topics: {replicas: 1, min_insync: 2}
