"""A running node: the sockets, files, threads and signals around the `Broker`, which does no I/O itself.

`run` starts and stops a node, `signals` handles its signals, and `reactor` is its event loop. `listeners` serves
clients, `peers` the other nodes, and `monitoring` whoever watches. Gateways use some of these parts, so importing
the package does not load the broker.
"""
