# expect: 9:14 found '*', expected a host name
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
http: 127.0.0.1:5554
http_hosts: ["*"]
