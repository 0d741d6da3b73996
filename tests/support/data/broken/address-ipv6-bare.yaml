# expect: 8:12 found 'fe80::1:5550', expected an IPv6 address in brackets
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: fe80::1:5550
