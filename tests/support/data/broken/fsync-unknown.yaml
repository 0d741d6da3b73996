# expect: 8:19 fsync: found 'sometimes', expected always or interval or never
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {fsync: sometimes}
