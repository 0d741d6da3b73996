# expect: 8:12 found 0.0.0.0, expected an address that others can connect to; what to bind is 'listen'
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 0.0.0.0:5550
