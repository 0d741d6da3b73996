# expect: 9:3 unknown key 'client', did you mean 'clients'?
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits:
  client: 10
