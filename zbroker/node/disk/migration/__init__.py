"""Migrates a data folder of the first release (commit 8316e9e) to today's format.

`folder` has the steps, `segments` converts one log's batches, and `records` what the nodes themselves wrote in them.
"""
