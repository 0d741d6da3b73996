"""Clusters behind slow links: `python -m bench lan`. Imports nothing, for the peers' Pythons."""
