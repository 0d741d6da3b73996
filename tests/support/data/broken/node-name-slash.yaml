# expect: 8:5 found 'node/2', expected a name of up to 63 letters
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node/2: 127.0.0.1:5560
