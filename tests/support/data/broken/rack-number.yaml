# expect: 7:42 found the number '7', expected a name
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: {address: "[::1]:5550", rack: 7}
