# expect: 8:19 found '0', expected 1 to 1000000
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: {clients: 0}
