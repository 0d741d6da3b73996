# expect: 3:7 found '~nobody-of-that-name/zbroker', expected the path of a folder: there is no such user
node: node1
data: ~nobody-of-that-name/zbroker
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
