# expect: 2:1 the key 'data' is missing
node: node1
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
