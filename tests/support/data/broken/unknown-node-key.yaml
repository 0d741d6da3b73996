# expect: 6:41 unknown key 'adress', did you mean 'address'?
node: node1
data: data
cluster:
  name: lab
  nodes: {node1: {rack: shelf-number-b, adress: "127.0.0.1:5550"}}
