"""The work of `zbroker produce`: reading standard input, loading files, and sending their records."""
