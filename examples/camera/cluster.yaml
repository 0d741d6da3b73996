# A lab with three computers. The camera is plugged into bench.
# To try it on one computer:  zbroker dev --nodes 3 --services cluster.yaml

name: camera
key: cluster.key
nodes:
  bench: 192.168.1.21:5550
  desk: 192.168.1.22:5550
  store: 192.168.1.23:5550

services:
  # With --hwm 100, the recorder outlasts an outage of 16 seconds, in about 1.5 GB of memory.
  record-camera:
    zbroker: bridge sub:tcp://127.0.0.1:5556 topic:camera --hwm 100
    key: keys/recorder.key
    nodes: [bench]

  record-control:
    zbroker: bridge sub:tcp://127.0.0.1:5557 topic:control
    key: keys/recorder.key
    nodes: [bench]

  live:
    zbroker: bridge topic:camera pub:tcp://127.0.0.1:5558 --bind --newest
    key: keys/live.key
    nodes: [desk]

  measure:
    command: [python3, worker.py]
    key: keys/measure.key
    nodes: all
