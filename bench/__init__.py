"""What zbroker costs and how fast it is, measured beside others: `python -m bench --help`.

A package of its own, which is not installed. `harness` runs what `scenarios` and `peers` describe, and `report` writes
what was found into README and docs. `probes` measure one part of zbroker each.
"""
