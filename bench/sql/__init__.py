"""`python -m bench sql`: Grafana's panels at `zbroker sql`, beside the bridge into PostgreSQL."""
