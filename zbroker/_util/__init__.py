"""Small helpers that both the nodes and the clients use."""
