# expect: 8:26 segment_size: found '128M', expected a size such as 64KiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
  topics: {segment_size: 128M}
