# expect: 8:5 key 'node1' is given twice, first in line 7
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node1: 127.0.0.1:5560
