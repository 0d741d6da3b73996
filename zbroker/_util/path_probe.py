"""Finds paths whose file system does not answer, such as a share of a NAS that is off, without hanging on them."""

from __future__ import annotations

import os
import threading
import time
from collections.abc import Iterable
from pathlib import Path

ANSWER_MAX_S = 5.0


def unanswered(paths: Iterable[Path]) -> list[Path]:
    """Returns the paths whose lookup has not ended within `ANSWER_MAX_S`. An error counts as an answer."""
    probes = {path: threading.Thread(target=os.path.exists, args=(path,), name="probe", daemon=True) for path in paths}
    for probe in probes.values():
        probe.start()
    deadline = time.monotonic() + ANSWER_MAX_S
    for probe in probes.values():
        probe.join(max(0.0, deadline - time.monotonic()))
    return [path for path, probe in probes.items() if probe.is_alive()]
