# expect: 8:26 segment_size: found '8GiB', expected 1KiB to 2GiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {segment_size: 8GiB}
