# expect: 8:21 cleanup: found 'compress', expected delete or compact or compact,delete
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {cleanup: compress}
