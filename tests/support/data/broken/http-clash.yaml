# expect: 8:7 found port 5552, expected one outside 5550 to 5553, which node1 needs for itself
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
http: 127.0.0.1:5552
