# expect: 8:12 unknown key 'retention.ms', did you mean 'retention'?
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {retention.ms: 7d}
