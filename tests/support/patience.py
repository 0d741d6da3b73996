"""How long tests wait."""

PATIENCE = 120
"""Seconds of wall time after which a test gives up waiting for a condition. A test that passes never waits so long."""
