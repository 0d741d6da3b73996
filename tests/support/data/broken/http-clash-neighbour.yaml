# expect: 9:7 found port 5563, expected one outside 5560 to 5563, which node2 needs for itself
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 127.0.0.1:5560
http: 127.0.0.1:5563
