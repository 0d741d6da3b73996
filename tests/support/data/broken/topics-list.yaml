# expect: 8:11 found a list, expected topic settings
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: [fsync]
