"""Which network interfaces a thread sees, and how many bytes they have carried. Only Linux tells."""

from __future__ import annotations

import os
from pathlib import Path

_HEADER_LINES = 2
_COLUMNS = {"in": 0, "out": 8}


def network_namespace() -> str:
    """Returns a name for the calling thread's network namespace; empty where there are none."""
    try:
        return os.readlink("/proc/thread-self/ns/net")
    except OSError:
        return ""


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
