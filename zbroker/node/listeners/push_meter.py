"""Counts the bytes that are pushed to users with a rate limit, and ends the pushes of a user who exceeds it.

libzmq sends a push to all its subscribers alike, and cannot hold it back for one. So the user's connections to the
port for pushes are closed, and kept off for a while. Its consumers fetch what they miss, and fetches can wait.

A push goes out under a *subject*, which names its partition, and a subscription is a prefix of subjects. Each push is
charged to the user once for each of its connections that has a matching subscription.
"""

from __future__ import annotations

import socket
import time
from collections.abc import Callable
from typing import NamedTuple

from zbroker.core.broker.throttle import Throttle
from zbroker.node.limits.connection_limiter import close_connection, inspect_connection
from zbroker.node.listeners.zap import KEY_SIZE
from zbroker.protocol.frames import CLUSTER_SUBJECT

PAUSE_MS = 5000


class _Subscriber(NamedTuple):
    """A connection. Its descriptor may become another's, and then the other end's address and port differ."""

    fd: int
    peer: object
    subjects: set[bytes]


class PushMeter:
    """The subscriptions of users with a rate.

    Attributes:
        throttle: the broker's; None until there is one.
        subscribers: by `User-Id`; empty in most clusters.
    """

    def __init__(self, port: int, bar: Callable[[str, int], None]) -> None:
        """`bar` keeps a public key off the port for some ms."""
        self.throttle: Throttle | None = None
        self.subscribers: dict[str, _Subscriber] = {}
        self._port, self._bar = port, bar
        self._readers: dict[bytes, list[str]] = {}
        """Who gets the pushes of a subject, as far as that was asked since the last change."""
        self._has_ended = False

    def clear(self) -> None:
        """All connections have ended."""
        self.subscribers.clear()
        self._readers.clear()

    def on_subscribe(self, connection: str, fd: int, subject: bytes) -> None:
        """A subscription was granted."""
        if self.throttle is not None and connection[:KEY_SIZE] in self.throttle.by_key and subject != CLUSTER_SUBJECT:
            if connection not in self.subscribers:
                self.subscribers[connection] = _Subscriber(fd, _peer_of(fd), set())
            self.subscribers[connection].subjects.add(subject)
            self._readers.clear()

    def on_cancel(self, connection: str, subject: bytes) -> None:
        """A subscription has ended. If its connection has, libzmq does not say which that was."""
        if not connection:
            self._has_ended = True
        elif connection in self.subscribers:
            self.subscribers[connection].subjects.discard(subject)
            self._readers.clear()

    def on_tick(self) -> None:
        """Forgets connections that have ended."""
        if self._has_ended:
            self._has_ended = False
            self.subscribers = {
                name: one for name, one in self.subscribers.items() if one.peer and _peer_of(one.fd) == one.peer
            }
            self._readers.clear()

    def forget_readers(self) -> None:
        """Empties the cache of each subject's readers."""
        self._readers.clear()

    def on_push(self, subject: bytes, size: int) -> None:
        """A batch is pushed."""
        assert self.throttle is not None
        if (readers := self._readers.get(subject)) is None:
            readers = self._readers[subject] = [
                name for name, one in self.subscribers.items() if subject.startswith(tuple(one.subjects))
            ]
        now = time.monotonic_ns() // 1_000_000
        for key in (name[:KEY_SIZE] for name in readers if name in self.subscribers):
            bucket = self.throttle.by_key.get(key)
            if bucket is not None and not bucket.take_push(size, now, PAUSE_MS):
                self._end_pushes(key)

    def _end_pushes(self, key: str) -> None:
        self._bar(key, PAUSE_MS)
        for name in [name for name in self.subscribers if name.startswith(key)]:
            fd, peer, _ = self.subscribers.pop(name)
            if _peer_of(fd) == peer and (connection := inspect_connection(fd, (self._port,))) is not None:
                close_connection(connection)
        self._readers.clear()


def _peer_of(fd: int) -> object:
    try:
        borrowed = socket.socket(fileno=fd)
    except (OSError, ValueError):
        return None
    try:
        return borrowed.getpeername()
    except OSError:
        return None
    finally:
        borrowed.detach()
