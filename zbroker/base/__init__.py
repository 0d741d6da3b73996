"""Helpers that know nothing of topics or nodes, for all other floors.

`units` has sizes, times and addresses as people write them, and imports nothing of zbroker. `system` has what differs
between operating systems, and imports no other helper. The other helpers may import both, and `zbroker.errors`.
"""
