"""Guards of a node's connections, file descriptors and memory."""
