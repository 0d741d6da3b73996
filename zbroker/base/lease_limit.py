"""A limit that coordinators, workers and `zbroker work` share. It imports nothing, so `--help` stays quick."""

LEASES_MAX = 1000
"""The most jobs that one worker may have."""
