# A whole zbroker cluster of one node. Start it with:
#
#     zbroker run configs/node1.yaml
#
# Sizes and times have units: 64KiB, 1GiB, 250ms, 7d.
# Settings behind a # are optional; they show the defaults unless their comment says otherwise.

node: node1                      # which of the cluster's nodes this machine is
data: ../data/node1              # the folder for its logs; relative to this file

cluster:                         # the same on every machine of a cluster;
                                 # `cluster: cluster.yaml` reads it from a file beside this one
  name: lab
  nodes:
    node1: 127.0.0.1:5550        # the base port; the three ports after it belong to the node too
    # Other machines can reach this node only if you give the machine's own address here instead. In full:
    # node1: {address: 192.168.1.11:5550, listen: "::", rack: shelf-a}
    # Add `advertised: HOST:PORT` if clients need another address for this node than the other nodes do, as in a
    # container or behind NAT.

  # A node that others can reach needs `key: cluster.key`, from `zbroker key new`, or else has to be open to everybody.
  # open: false

  # voters: [node1]              # the nodes that elect the controller
  # session_timeout: 1s          # a node without heartbeats for so long is fenced: 300ms to 60s
  # max_transaction_timeout: 1h  # the longest timeout that a transaction may have: 1s to 7d

  # mqtt_routes: {plant/#: readings}   # an example; all other MQTT messages go to the topic mqtt

  # topics:                      # defaults for new topics
  #   partitions: 1
  #   replicas: 1                # min(3, nodes)
  #   min_insync: 1              # min(2, replicas)
  #   fsync: always              # always, interval or never
  #   fsync_interval: 1s
  #   retention: forever         # or a time, such as 30d
  #   retention_size: unlimited  # bytes of a partition
  #   segment_size: 128MiB
  #   segment_age: 1d
  #   max_batch: 4MiB            # no single record can be larger
  #   timestamp: create          # create or append
  #   cleanup: delete            # delete, compact, or compact,delete
  #   tombstone_grace: 1d        # how long a compacted topic keeps tombstones
  #   min_dirty: 50              # percent of a log that is new when it is compacted

plain: 127.0.0.1:5595            # for ZeroMQ clients in any language (docs/guides/plain.md); not served unless set

# http: 127.0.0.1:5554           # /metrics and /health; not served unless set
# http_hosts: []                 # more host names for HTTP requests, such as lab1.example.org; IP addresses always work

# kafka: 127.0.0.1:9092          # for Kafka's clients and tools; not served unless set, and needs the extra `kafka`

# mqtt: 127.0.0.1:1883           # for MQTT devices (docs/guides/mqtt.md); not served unless set, and needs `zbroker mqtt init`

# limits:
#   memory: 256MiB               # the most memory for requests and replies in flight; a topic's max_batch
#                                # can be a quarter of it
#   clients: 10000

# Programs that this node starts and watches; see docs/guides/services.md. SIGHUP reads them again.
# services: {archive: {zbroker: "bridge topic:readings parquet:archive --group archive"}}
