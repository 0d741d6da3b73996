"""The server as a client of the cluster: its writes, its reads, and its place in the group. Pure."""
