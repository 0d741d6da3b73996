"""A look into the outbox of a running program, which has locked it."""

from pathlib import Path


def is_saved(value: bytes, outbox: Path) -> bool:
    """Returns whether the program has written a value to its outbox."""
    files = (Path(f"{outbox}-wal"), outbox)
    return any(file.exists() and value in file.read_bytes() for file in files)
