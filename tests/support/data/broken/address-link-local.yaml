# expect: 7:12 found fe80::1, expected an address that is the same on every machine
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: "[fe80::1]:5550"
