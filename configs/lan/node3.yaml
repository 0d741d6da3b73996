# Machine 3 of three. Copy this file and cluster.yaml to the machine, and run there: zbroker run node3.yaml

node: node3
data: ../../data/node3           # use a folder on a permanent disk of the machine, such as /var/lib/zbroker. Never
                                 # share it, and never copy it from another node
cluster: cluster.yaml            # the same file on every machine

plain: 0.0.0.0:5595              # for ZeroMQ clients in any language, with the same keys (docs/guides/plain.md)

# http: 0.0.0.0:5554             # /metrics and /health, for your monitoring
# limits: {memory: 256MiB}       # use less on a small machine; a topic's max_batch can be a quarter of it
