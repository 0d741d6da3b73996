"""The ways in for programs without zbroker's client: `kafka`, `mqtt`, `plain` and `web`.

Each gateway is a client of the cluster that speaks another protocol, and no gateway imports another. What they share
with each other and with the console is in `http` and `reading`.

Gateways import `formats`, `client` and the floors below those, but not `core` or `node`. The exception is `plain`,
which uses a node's listener.
"""
