# The settings of the whole cluster. Every machine has the same copy of this file, next to its own node file.
#
# Every node needs four TCP ports, from its base port on. Open them in the firewall:
#
#     base, base+1        for clients and the other nodes     (5550, 5551)
#     base+2, base+3      only for the other nodes            (5552, 5553)
#
# The node files also serve the plain port, 5595.

name: lab                        # for people to read; nodes use the id that the cluster gets when it is formed

key: cluster.key                 # make it once with `zbroker key new`, and copy it to every machine with this file.
                                 # `open: true` in its place lets everybody in who reaches the ports

nodes:
  # NAME: HOST:PORT. HOST may be a name. Nodes resolve it again for each new connection.
  node1: 192.168.1.11:5550
  node2: 192.168.1.12:5550
  node3: 192.168.1.13:5550
  # With all options. Use `listen` if a machine has several addresses, and `rack` if machines share a shelf or a switch:
  # the replicas of a partition are placed in different racks if there are enough of them.
  # node4: {address: node4.local:5550, listen: 192.168.1.14, rack: shelf-b}
  # Add `advertised: HOST:PORT` if clients need another address than the other nodes do

# voters: [node1, node2, node3]  # the nodes that elect the controller. The default is all nodes if there are up
                                 # to three, the first three of four, and the first five of five or more. If
                                 # nodes share hosts, name voters on separate hosts. To change the voters later, use
                                 # `zbroker cluster add-voter` and `remove-voter`

# session_timeout: 1s            # a node that is silent for this long is taken for dead; 300ms to 60s. Use a longer
                                 # time if machines are slow or pause. Killed processes are noticed within milliseconds

topics:                          # defaults for new topics: three replicas, of which two must have a record
  partitions: 4
  replicas: 3
  min_insync: 2
