# expect: 8:17 found '1KiB', expected 64KiB to 1GiB
node: node1
data: data
cluster:
  name: lab
  nodes:
    node1: 127.0.0.1:5550
limits: {frame: 1KiB}
