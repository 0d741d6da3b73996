# expect: 10:4 found nothing, expected a host name
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
http: 127.0.0.1:5554
http_hosts:
  -
