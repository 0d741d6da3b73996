"""The ways in for programs without zbroker's client. Each gateway is a client of the cluster."""
