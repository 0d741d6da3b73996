"""A running `zbroker sql`, and what its processes have used. Each user's database is a child of the server."""

from __future__ import annotations

import contextlib
import re
from pathlib import Path
from typing import Any

import psycopg

from bench.peers.base import cpu_seconds
from zbroker.testing.server_process import ServerProcess

Connection = psycopg.Connection[tuple[Any, ...]]


def connect(url: str) -> Connection:
    """Returns a connection that sends each statement as a simple query, like Grafana."""
    return psycopg.connect(url, autocommit=True, prepare_threshold=None, options="-c TimeZone=UTC")


class Port(ServerProcess):
    """The server with default settings."""

    def __init__(self, folder: Path, servers: str) -> None:
        super().__init__("sql", folder, servers)

    def __exit__(self, *_: object) -> None:
        self.process.terminate()  # so that its database is gone before the next measurement
        self.process.wait()

    def connect(self) -> Connection:
        """Returns a new connection."""
        return connect(f"postgresql://grafana@127.0.0.1:{self.port}/plant")

    def cpu_seconds(self) -> float:
        """Returns the CPU time since the start."""
        return sum(map(cpu_seconds, self._pids()))

    def highest_mib(self) -> float:
        """Returns the sum of the living processes' highest resident memory."""
        return self._sum("status", "VmHWM") / 1024

    def written_bytes(self) -> int:
        """Returns the bytes for the disk, without those of files that were deleted before they reached it."""
        return self._sum("io", "write_bytes") - self._sum("io", "cancelled_write_bytes")

    def _pids(self) -> list[int]:
        pids = [self.process.pid]
        for children in Path(f"/proc/{self.process.pid}/task").glob("*/children"):
            with contextlib.suppress(OSError):  # the thread has ended
                pids += map(int, children.read_text(encoding="ascii").split())
        return pids

    def _sum(self, file: str, field: str) -> int:
        total = 0
        for pid in self._pids():
            with contextlib.suppress(OSError):  # the database has ended
                text = Path(f"/proc/{pid}/{file}").read_text(encoding="utf-8")
                total += sum(map(int, re.findall(rf"^{field}:\s*(\d+)", text, re.MULTILINE)))
        return total
