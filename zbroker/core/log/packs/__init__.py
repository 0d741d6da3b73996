"""Packed segments: sealed segments that are stored as packs, and look to the log like the files that they replace."""
