# expect: 8:9 found max_batch 4MiB, expected at most 960KiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: {frame: 1MiB}
