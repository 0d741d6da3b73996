"""The results of `zbroker query`, as text, files and plots."""
