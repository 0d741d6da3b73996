# expect: 2:7 found the yes-or-no value 'on', expected the name of one of the cluster's nodes; put it in quotes
node: on
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
