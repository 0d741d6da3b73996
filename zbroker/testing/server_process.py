"""A real server of zbroker's as a process: for tests and benchmarks."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Self

from zbroker.testing.nodes import free_ports, wait_for


class ServerProcess:
    """A command such as `zbroker sql` with some options, on a free port of loopback. A context manager."""

    def __init__(self, command: str, folder: Path, servers: str, *options: str | Path) -> None:
        self.port = free_ports(1)
        self.log = folder / f"{command}-{self.port}.log"
        self._command = command
        self._arguments = ["--servers", servers, "--listen", f"127.0.0.1:{self.port}", *map(str, options)]

    def __enter__(self) -> Self:
        self.spawn()
        try:
            wait_for(self.is_serving, 60, f"zbroker {self._command} to serve")
        except BaseException:
            self.kill()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        self.kill()

    def spawn(self) -> None:
        """Starts the process without waiting, also again after `kill`."""
        with self.log.open("ab") as log:
            command = [sys.executable, "-m", "zbroker", self._command, *self._arguments]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def kill(self) -> None:
        """Ends the process at once."""
        self.process.kill()
        self.process.wait()

    def said(self) -> str:
        """Returns what the process has printed."""
        return self.log.read_text(encoding="utf-8")

    def is_serving(self) -> bool:
        """Returns whether the cluster has answered it. Raises `RuntimeError` if the process has ended."""
        if self.process.poll() is not None:
            raise RuntimeError(f"zbroker {self._command} ended: {self.said()}")
        return "until Ctrl-C" in self.said()
