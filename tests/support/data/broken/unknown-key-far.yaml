# expect: 8:1 unknown key 'replication-factor', expected one of node, data, cluster, http, http_hosts, limits
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
replication-factor: 3
