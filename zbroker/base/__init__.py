"""Small helpers for all other layers: texts, files, sockets and processes. None of them knows zbroker's protocol.

`units` has sizes, times and addresses as people write them, and imports nothing of zbroker. `system` has what differs
between operating systems, and imports no other helper. The other helpers may import both, and `zbroker.errors`.
"""
