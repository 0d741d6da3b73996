"""A real `zbroker web` as a process: for tests and benchmarks."""

from __future__ import annotations

from pathlib import Path

from zbroker.testing.server_process import ServerProcess


class WebProcess(ServerProcess):
    """`zbroker web` with some options, on a free port of loopback. A context manager."""

    def __init__(self, folder: Path, servers: str, *options: str | Path) -> None:
        super().__init__("web", folder, servers, *options)
        self.url = f"{'https' if '--tls-cert' in options else 'http'}://127.0.0.1:{self.port}"
