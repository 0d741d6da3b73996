"""The usual jobs with default settings, beside the peers: `python -m bench usual --help`."""
