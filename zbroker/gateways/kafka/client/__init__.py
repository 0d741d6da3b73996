"""The gateway's way to the nodes."""
