# expect: 8:18 found memory 9MiB, expected at least twice the frame of 8MiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: {memory: 9MiB}
