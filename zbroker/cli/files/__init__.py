"""Tables and lists of objects: the files that `produce --csv` and `--jsonl` read, and `consume` writes."""
