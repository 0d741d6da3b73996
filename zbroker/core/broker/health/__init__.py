"""What is wrong with this node, and whether it is ready to serve."""
