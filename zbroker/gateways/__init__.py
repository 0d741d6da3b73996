"""The ways in for programs without zbroker's client: `kafka`, `mqtt`, `plain`, `sql` and `web`.

Each gateway is a client of the cluster that speaks another protocol, and no gateway imports another. What they share
with each other and with the console is in `http` and `reading`.

Gateways import `formats`, `client` and the layers below those, but not `core` or `node`. The exceptions are `plain`,
which uses a node's listener, and `sql`, which uses the queries and the copies in `data`.
"""
