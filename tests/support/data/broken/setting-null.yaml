# expect: 8:18 found nothing, expected a value
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {fsync: }
