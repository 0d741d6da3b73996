# expect: 8:19 found nothing, expected a duration
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  session_timeout:
