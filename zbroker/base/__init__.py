"""Helpers that know nothing of topics or nodes. `system` has what differs between operating systems."""
