"""Keeps fingerprints of the files that services use, so that a node notices when a running service is outdated.

A service's program or its `env_file` may have changed since the service was started. The files may lie on a share that
hangs, so only a child process, `fingerprints`, touches them. A fingerprint that is not renewed counts as unknown after
`KNOWN_FOR_S`, and an unknown one makes no service outdated.
"""

from __future__ import annotations

import contextlib
import json
import subprocess
import sys
import threading
import time
from collections.abc import Iterable, Mapping
from pathlib import Path
from queue import SimpleQueue
from typing import IO

from zbroker.node.config.services import ServiceConfig
from zbroker.node.services import references

SCAN_INTERVAL_S = 5.0
KNOWN_FOR_S = 60.0
"""How long fingerprints count if the files have stopped answering."""
_CHILD = "import sys; sys.path.append(sys.argv[1]); from zbroker.node.services import fingerprints; fingerprints.main()"


def is_outdated(service: ServiceConfig, at_start: Mapping[str, str], now: Mapping[str, str]) -> bool:
    """Returns whether a running copy is known to need a restart, given its fingerprints."""
    if service.schedule:
        return False
    parts = at_start.keys() & now.keys()
    if service.needs.rereads_program:
        parts &= {"env_file"}
    return any(at_start[part] != now[part] for part in parts)


def _request(service: ServiceConfig) -> str:
    """Returns the line that asks for a service's fingerprints; nothing if the service names no files."""
    named = references.of_service(service)
    env_file = str(service.env_file or "")
    return json.dumps([service.name, str(service.folder), named, env_file]) if any(named) or env_file else ""


class Contents:
    """The latest fingerprints of the services' files. Any thread may call the methods, and none blocks."""

    def __init__(self) -> None:
        self._watched: dict[str, str] = {}
        self._scan_at = 0.0
        self._known: dict[str, tuple[float, dict[str, str]]] = {}
        self._lock = threading.Lock()
        self._pending: dict[str, threading.Event] = {}
        self._requests: SimpleQueue[str | None] | None = None
        """Leads to the child process, while there is one."""

    def watch(self, services: Iterable[ServiceConfig]) -> None:
        """Sets the services that `on_tick` scans."""
        self._watched = {service.name: request for service in services if (request := _request(service))}
        self._scan_at = 0.0

    def on_tick(self) -> None:
        """Begins a scan of all watched services, if it is due."""
        if time.monotonic() >= self._scan_at:
            self._scan_at = time.monotonic() + SCAN_INTERVAL_S
            for request in self._watched.values():
                self._ask(request)

    def scan(self, service: ServiceConfig) -> threading.Event | None:
        """Begins a scan, and returns an event for its end. Returns None if the service names no files."""
        request = _request(service)
        return self._ask(request) if request else None

    def of(self, name: str) -> dict[str, str]:
        """Returns a watched service's fingerprints, as far as they are known."""
        until, parts = self._known.get(self._watched.get(name, ""), (0.0, {}))
        return parts if time.monotonic() < until else {}

    def close(self) -> None:
        """Has the child process end."""
        if (requests := self._requests) is not None:
            requests.put(None)

    def _ask(self, request: str) -> threading.Event:
        with self._lock:
            if self._requests is None:
                self._requests = SimpleQueue()
                threading.Thread(target=self._run_child, args=(self._requests,), name="contents", daemon=True).start()
            if request not in self._pending:  # a path that hangs holds only one thread
                self._pending[request] = threading.Event()
                self._requests.put(request)
            return self._pending[request]

    def _run_child(self, requests: SimpleQueue[str | None]) -> None:
        """Takes a child's answers. If the child fails, nothing is known until the next scan starts another child."""
        with contextlib.suppress(OSError, ValueError), _start_child() as child:
            threading.Thread(target=_send, args=(requests, child.stdin), name="contents", daemon=True).start()
            for request, parts in map(json.loads, child.stdout or ()):
                with self._lock:
                    self._known[request] = (time.monotonic() + KNOWN_FOR_S, parts)
                    self._pending.pop(request).set()
        requests.put(None)
        with self._lock:
            self._requests = None
            self._known.clear()
            while self._pending:
                self._pending.popitem()[1].set()


def _start_child() -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-I", "-S", "-c", _CHILD, Path(__file__).parents[3]],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
        start_new_session=True,
    )


def _send(requests: SimpleQueue[str | None], pipe: IO[str]) -> None:
    with contextlib.suppress(OSError, ValueError), pipe:
        for request in iter(requests.get, None):
            pipe.write(f"{request}\n")
            pipe.flush()
