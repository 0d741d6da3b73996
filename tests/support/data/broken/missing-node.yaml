# expect: 2:1 the key 'node' is missing in a node's configuration
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
