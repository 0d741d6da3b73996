# expect: 8:24 partitions: found '2.5', expected a whole number
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {partitions: 2.5}
