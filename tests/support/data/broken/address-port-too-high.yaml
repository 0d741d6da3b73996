# expect: 8:12 found port '70000' in '192.168.1.12:70000', expected 1 to 65535
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 192.168.1.12:70000
