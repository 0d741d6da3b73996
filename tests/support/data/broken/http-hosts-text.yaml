# expect: 9:13 found 'lab1.example.org', expected a list of host names
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
http: 127.0.0.1:5554
http_hosts: lab1.example.org
