# expect: 8:11 found nothing, expected HOST:PORT
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2:
