# expect: 7:49 found 'eth0', expected a numeric address
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: {address: 192.168.1.11:5550, listen: eth0}
