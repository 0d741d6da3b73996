"""The sockets between nodes."""
