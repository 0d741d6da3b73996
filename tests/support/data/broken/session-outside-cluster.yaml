# expect: 8:1 unknown key 'session_timeout'
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
session_timeout: 1s
