"""Lets the queue workers of a Celery or Dramatiq process share one thread, and one set of sockets to each node.

Such a process has a worker for each of its queues. A connection of its own would take each worker three threads and a
dozen descriptors. Here each worker keeps its own core (`WorkerLoop`), and the shared thread steps those that have
something to do. The connection opens with the first worker, and closes with the last.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable
from math import inf
from typing import Any

import msgspec

from zbroker.base.units import Address
from zbroker.client.network.connection import Connection
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.worker.base_worker import new_loop
from zbroker.client.worker.declaration import WorkerSettings
from zbroker.client.worker.worker import QueueWorker
from zbroker.client.worker.worker_loop import WorkerLoop
from zbroker.errors import ClientClosed, ZBrokerError
from zbroker.shared.security.keys import KeyFile


class SharedConnection:
    """Makes workers, which must all have the same servers and key. The connection is open while one of them is."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._loops: _Loops | None = None

    def worker(self, *arguments: Any, **options: Any) -> QueueWorker:
        """Returns a `QueueWorker` with these arguments. It is kept until it is closed."""
        return _SharingWorker(self, *arguments, **options)

    def join(
        self, worker: QueueWorker, options: WorkerSettings, addresses: tuple[Address, ...], key: KeyFile | None
    ) -> _Member:
        """Gives a worker a core on the connection. Opens a new connection if the last one is closed or has failed."""
        # These workers' topics are named after their queue, so the check for a misspelt queue name is not needed.
        options = msgspec.structs.replace(options, names_its_topics=True)
        with self._lock:
            loops = self._loops
            if loops is None or not loops.members or loops.connection.error is not None:
                loops = self._loops = _Loops(addresses, options.client_id, key)
            member = _Member(loops, worker, new_loop(options, loops.network, loops.metadata))
            loops.members = [*loops.members, member]
        return member

    def leave(self, member: _Member) -> None:
        """Ends a worker's core, and the connection if no other worker uses it."""
        loops = member.loops
        with self._lock:
            loops.members = [each for each in loops.members if each is not member]
            is_last = not loops.members
        loops.connection.post(lambda _now: member.loop.on_failure(ClientClosed("the worker was closed")))
        if is_last:
            loops.connection.stop()


class _Member:
    """One worker's core. It is stepped only when it has something to do, so that idle queues cost the others little."""

    def __init__(self, loops: _Loops, worker: QueueWorker, loop: WorkerLoop) -> None:
        self.loops = loops
        self.worker = worker
        """Kept here, since a client that is garbage collected ends its connection."""
        self.loop = loop
        self.is_woken = True
        self._wake_at = inf
        self._progress: object = None
        loop.wake = self.wake

    def wake(self) -> None:
        self.is_woken = True
        self.loops.connection.wake()

    def step(self, now: float) -> float:
        # The value changes when a reply or a lost connection concerns this worker, and is None if that is unknown.
        progress = self.loop.progress()
        if self.is_woken or now >= self._wake_at or progress is None or progress != self._progress:
            self.is_woken = False
            self._wake_at = self.loop.step(now) or inf
            self._progress = self.loop.progress()
        return self._wake_at


class _Loops(LoopHandler):
    """The cores of one connection. Other threads replace `members`, and never change it in place."""

    def __init__(self, addresses: tuple[Address, ...], name: str, key: KeyFile | None) -> None:
        network = NetworkClient()
        super().__init__(network, MetadataCache(addresses, network, random.Random().random))
        self.members: list[_Member] = []
        self.connection = Connection(self, name, key=key)

    def step(self, now: float) -> float | None:
        wake_at = min([member.step(now) for member in self.members], default=inf)
        return wake_at if wake_at < inf else None

    def wind_down(self, now: float) -> bool:
        unfinished = [member for member in self.members if not member.loop.wind_down(now)]
        for member in unfinished:
            member.is_woken = True
        return not unfinished

    def on_failure(self, error: ZBrokerError) -> None:
        for member in self.members:
            member.loop.on_failure(error)


class _SharingWorker(QueueWorker):
    def __init__(self, shared: SharedConnection, *arguments: Any, **options: Any) -> None:
        self._shared = shared
        super().__init__(*arguments, **options)

    def _connect(
        self, options: WorkerSettings, addresses: tuple[Address, ...], key: KeyFile | None
    ) -> tuple[WorkerLoop, Connection]:
        self._member = self._shared.join(self, options, addresses, key)
        return self._member.loop, self._member.loops.connection

    def _post(self, call: Callable[..., object], *arguments: Any) -> bool:
        def call_and_step() -> None:
            call(*arguments)
            self._member.is_woken = True

        return super()._post(call_and_step)

    def _end_thread(self) -> None:
        self._unregister()
        self._shared.leave(self._member)
