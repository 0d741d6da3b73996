"""One node's decisions: `broker` takes each message to the part that owns it.

`interfaces` names what a broker needs of its surroundings. The same code runs under ZeroMQ (`zbroker.node`) and under a
simulator (`zbroker.testing`). Of the folders, each imports only those after it: `requests`, `coordinator`, `health`,
`partitions`, `cluster`.
"""
