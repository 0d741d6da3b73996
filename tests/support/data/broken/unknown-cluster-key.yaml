# expect: 8:3 unknown key 'voter', did you mean 'voters'?
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  voter: [node1]
