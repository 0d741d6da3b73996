"""The partitions of this node: leading, following, acknowledging and pushing."""
