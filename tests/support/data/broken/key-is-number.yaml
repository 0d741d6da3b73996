# expect: 8:5 found the number '2', expected a key; put it in quotes
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    2: 127.0.0.1:5560
