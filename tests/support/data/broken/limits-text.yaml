# expect: 8:9 found 'none', expected limits
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: none
