# expect: 8:24 partitions: found '-1', expected a whole number from 1 to 4096
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {partitions: -1}
