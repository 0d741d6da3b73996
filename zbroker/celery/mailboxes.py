"""Keeps Celery's temporary queues, the *mailboxes*, in the memory of the process that has declared them.

Celery declares such queues for commands, replies and events, and they end with their process. They have no topics of
their own: all their messages travel on three *shared topics*, and this module puts each message into the local
mailboxes whose bindings match it. It uses no network.
"""

from __future__ import annotations

import logging
import re
import threading
from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic
from typing import NamedTuple

MAILBOX_BYTES = 64 * 2**20
"""A mailbox that holds more drops its oldest messages."""
_SWEEP_SECONDS = 60.0

log = logging.getLogger("zbroker.celery")


class Binding(NamedTuple):
    """Which messages of a shared topic a mailbox gets: those with `routing_key`, or else those that match `pattern`."""

    topic: str
    exchange: str
    routing_key: str | None = None
    pattern: str = ""


class Mailbox:
    """A temporary queue. Thread-safe."""

    def __init__(self, name: str, expires: float) -> None:
        self.name = name
        self.bindings: set[Binding] = set()
        self.consumers: dict[str, Callable[[], None]] = {}
        """How to wake each consumer, by its tag."""
        self.expires = expires
        """Seconds without a use after which it is deleted."""
        self.used_at = monotonic()
        self._lock = threading.Lock()
        self._messages: deque[bytes] = deque()
        self._bytes = 0
        self._is_warned = False

    def __len__(self) -> int:
        return len(self._messages)

    def put(self, message: bytes, *, first: bool = False) -> None:
        """Adds a message at the end, or at the start."""
        with self._lock:
            self._messages.insert(0 if first else len(self._messages), message)
            self._bytes += len(message)
            while self._bytes > MAILBOX_BYTES:
                self._bytes -= len(self._messages.popleft())
                if not self._is_warned:
                    self._is_warned = True
                    log.warning("temporary queue %r drops its oldest messages: they are not read in time", self.name)
        for wake in list(self.consumers.values()):
            wake()

    def take(self) -> bytes | None:
        """Removes and returns the oldest message."""
        with self._lock:
            if not self._messages:
                self._is_warned = False
                return None
            self._bytes -= len(self._messages[0])
            return self._messages.popleft()

    def clear(self) -> int:
        """Drops all messages, and returns their number."""
        with self._lock:
            count = len(self._messages)
            self._messages.clear()
            self._bytes = 0
        return count


class Mailboxes:
    """All mailboxes of a process in one namespace. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._by_name: dict[str, Mailbox] = {}
        self._routes: dict[tuple[str, str, str | None], set[tuple[Mailbox, str]]] = {}
        """Mailboxes with their patterns. A web server has a mailbox for each thread, so they are not searched."""
        self._swept_at = -inf

    def get(self, name: str) -> Mailbox | None:
        """Returns the mailbox of this name."""
        return self._by_name.get(name)

    def declare(self, name: str, expires: float) -> Mailbox:
        """Returns the mailbox of this name, which is made if necessary."""
        with self._lock:
            if name not in self._by_name:
                self._delete_expired()
                self._by_name[name] = Mailbox(name, expires)
            mailbox = self._by_name[name]
            mailbox.used_at = monotonic()
        return mailbox

    def bind(self, mailbox: Mailbox, binding: Binding) -> None:
        """Gives a mailbox a binding."""
        with self._lock:
            mailbox.bindings.add(binding)
            self._routes.setdefault(binding[:3], set()).add((mailbox, binding.pattern))

    def unbind(self, mailbox: Mailbox, binding: Binding) -> None:
        """Takes a binding from a mailbox, if it has it."""
        with self._lock:
            if binding in mailbox.bindings:
                mailbox.bindings.remove(binding)
                self._routes[binding[:3]].remove((mailbox, binding.pattern))
                if not self._routes[binding[:3]]:
                    del self._routes[binding[:3]]

    def delete(self, mailbox: Mailbox) -> None:
        """Deletes a mailbox with its bindings."""
        with self._lock:
            for binding in list(mailbox.bindings):
                self.unbind(mailbox, binding)
            if self._by_name.get(mailbox.name) is mailbox:
                del self._by_name[mailbox.name]

    def topics(self) -> set[str]:
        """Returns the shared topics that some mailbox is bound to."""
        with self._lock:
            return {topic for topic, _, _ in self._routes}

    def sort(self, topic: str, exchange: str, routing_key: str, message: bytes) -> None:
        """Puts a message into each mailbox that is bound to it."""
        with self._lock:
            bound = [
                *self._routes.get((topic, exchange, routing_key), ()),
                *self._routes.get((topic, exchange, None), ()),
            ]
        for mailbox in {mailbox for mailbox, pattern in bound if re.match(pattern, routing_key)}:
            mailbox.put(message)

    def _delete_expired(self) -> None:
        now = monotonic()
        if now < self._swept_at + _SWEEP_SECONDS:
            return
        self._swept_at = now
        for mailbox in list(self._by_name.values()):
            if not mailbox.consumers and now > mailbox.used_at + mailbox.expires:
                self.delete(mailbox)
