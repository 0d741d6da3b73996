# expect: 10:5 key 'fsync' is given twice, first in line 9
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics:
    fsync: always
    fsync: never
