# expect: 8:3 unknown key 'session', did you mean 'session_timeout'?
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  session: 1s
