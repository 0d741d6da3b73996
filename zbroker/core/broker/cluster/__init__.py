"""This node among the others: its identity, its peers and the controller."""
