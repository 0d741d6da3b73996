# expect: 8:20 found '299ms', expected 300ms to 1m
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  session_timeout: 299ms
