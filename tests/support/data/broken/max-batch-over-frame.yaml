# expect: 8:23 found max_batch 65MiB, expected at most 64MiB, for a frame is limited to 65600KiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {max_batch: 65MiB}
