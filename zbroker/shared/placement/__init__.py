"""Decides which nodes keep and lead each partition. The package is pure; the controller and `Admin` both use it."""
