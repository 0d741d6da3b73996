# expect: 8:12 found '192.168.1.300', expected a host name or an IP address
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
    node2: 192.168.1.300:5550
