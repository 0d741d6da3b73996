"""Commands that each measure one part of zbroker: `python -m bench.probes.NAME --help`. Some look inside it."""
