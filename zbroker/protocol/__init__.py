"""What nodes and clients send each other: record batches and messages.

`batch` has the layout of record batches on the wire and on disk, `messages` every message between clients and nodes,
`peer_messages` every message between nodes, and `frames` turns messages into ZeroMQ frames and back.
`docs/reference/protocol.md` specifies the protocol for other languages.
"""
