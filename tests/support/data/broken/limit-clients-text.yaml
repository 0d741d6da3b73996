# expect: 8:19 found 'many', expected a whole number
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: {clients: many}
