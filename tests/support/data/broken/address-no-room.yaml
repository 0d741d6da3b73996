# expect: 8:12 found base port 65533, expected at most 65532
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 192.168.1.12:65533
