# expect: 8:12 found 'tcp://192.168.1.12:5550', expected HOST:PORT
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: tcp://192.168.1.12:5550
