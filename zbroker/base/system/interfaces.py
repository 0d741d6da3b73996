"""Reads how many bytes the machine's network interfaces have carried. Only Linux tells."""

from __future__ import annotations

from pathlib import Path

_HEADER_LINES = 2
_COLUMNS = {"in": 0, "out": 8}


def carried_bytes(table: Path = Path("/proc/self/net/dev")) -> dict[tuple[str, str], int]:
    """Returns the bytes so far by interface and direction, without loopback. Empty if they cannot be read."""
    try:
        lines = table.read_text(encoding="latin-1").splitlines()
    except OSError:
        return {}
    carried = {}
    for line in lines[_HEADER_LINES:]:
        name, _, counters = line.strip().rpartition(":")
        if name not in ("lo", ""):
            for direction, column in _COLUMNS.items():
                carried[name, direction] = int(counters.split()[column])
    return carried
