"""Runs zbroker's commands against a node."""

from __future__ import annotations

import os
import subprocess
import sys
from typing import Any

from zbroker.testing.nodes import NodeProcess


def run(node: NodeProcess, *arguments: str, **settings: Any) -> subprocess.CompletedProcess[str]:
    """Runs a command in its own process. A thread writes its warnings, and only a process's exit waits for it."""
    return subprocess.run(
        [sys.executable, "-m", "zbroker", *arguments],
        capture_output=True, text=True, timeout=60, check=False,
        env={**os.environ, "ZBROKER_SERVERS": node.servers}, **settings,
    )  # fmt: skip
