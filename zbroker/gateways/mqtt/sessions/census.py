"""Counts the saved sessions by user, host and client, and finds the session to give up when a limit is reached.

The number and the bytes of saved sessions are limited. `admission` makes room by ending *absent* sessions, which have
no connection. It asks here for the one whose loss hurts least: the longest absent, one without waiting messages, or the
largest. This module ends no session itself.

Each key is counted once, as it was at its last `put`. Only its size changes in between.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

from zbroker.gateways.mqtt.holdings import Holder, Holdings
from zbroker.gateways.mqtt.messages import record_size
from zbroker.gateways.mqtt.sessions.session import Session, Share
from zbroker.gateways.mqtt.snapshot import Will


def least_size(key: bytes, will: Will | None) -> int:
    """Returns the bytes that a session takes in the table with its key and its will alone."""
    return len(key) + (0 if will is None else record_size(will.topic, will.value, will.headers))


class _Entry(NamedTuple):
    """A session as it was counted."""

    session: Session
    holder: Holder
    size: int
    is_absent: bool


class Census:
    """The saved sessions by holder.

    Attributes:
        counts: by user and host. Shared subscriptions do not count, since they have the limits of subscriptions.
        absent: the same for the sessions without a connection.
        sizes: the bytes in the table, by user, host and client.
    """

    def __init__(self) -> None:
        self.counts = Holdings()
        self.absent = Holdings()
        self.sizes = Holdings()
        self._entries: dict[bytes, _Entry] = {}
        self._queues: dict[Holder, tuple[dict[Session, None], dict[Session, None]]] = {}
        """A host's absent sessions, the oldest first. Those found to have waiting messages are in the second dict."""
        self._by_absence: dict[Holder, OrderedDict[Session, None]] = {}
        """The absent sessions of everybody, of each user and of each host, the oldest first."""
        self._absent_sizes = Holdings()
        self._absent_by_holder: dict[Holder, dict[Session, None]] = {}
        """Long client ids with the same beginning have one holder."""

    def __contains__(self, key: bytes) -> bool:
        return key in self._entries

    def put(self, session: Session, size: int) -> None:
        """Counts a session in its present state, in place of its key's former session. `size` is that in the table."""
        self.discard(session.key)
        size = max(size, least_size(session.key, session.will))  # a burst of clients must not outrun the saves
        is_absent = session.link is None and not isinstance(session, Share)
        entry = self._entries[session.key] = _Entry(session, session.holder, size, is_absent)
        self._count(entry, 1)
        if is_absent:
            self._queues.setdefault(entry.holder[:2], ({}, {}))[0][session] = None
            self._absent_by_holder.setdefault(entry.holder, {})[session] = None
            for length in range(3):
                self._by_absence.setdefault(entry.holder[:length], OrderedDict())[session] = None

    def discard(self, key: bytes) -> None:
        """Ceases to count a key."""
        if (entry := self._entries.pop(key, None)) is None:
            return
        self._count(entry, -1)
        if entry.is_absent:
            for holder in (entry.holder[:length] for length in range(3)):
                del self._by_absence[holder][entry.session]
                if not self._by_absence[holder]:
                    del self._by_absence[holder]
            del self._absent_by_holder[entry.holder][entry.session]
            if not self._absent_by_holder[entry.holder]:
                del self._absent_by_holder[entry.holder]
            queues = self._queues[entry.holder[:2]]
            for queue in queues:
                queue.pop(entry.session, None)
            if not any(queues):
                del self._queues[entry.holder[:2]]

    def resize(self, key: bytes, size: int) -> None:
        """Notes the bytes with which a key was saved."""
        if (entry := self._entries.get(key)) is not None and entry.size != size:
            self._add_size(entry, size - entry.size)
            self._entries[key] = entry._replace(size=size)

    def longest_absent(self, holder: Holder) -> Session | None:
        """Returns the session that has been absent longest, of a user, of a host, or with `()` of all."""
        return next(iter(self._by_absence.get(holder, ())), None)

    def most_dispensable(self, holder: Holder) -> Session | None:
        """Returns a host's oldest absent session without waiting messages, or else its oldest. None if it has none."""
        quiet, waiting = self._queues.get(holder[:2], ({}, {}))
        while quiet:
            session = next(iter(quiet))
            if not (session.waiting_count or session.backlog.behind):
                return session
            waiting[session] = quiet.pop(session)
        return next(iter(waiting), None)

    def largest_absent(self) -> Session | None:
        """Returns the largest absent session of the host that holds most bytes.

        None if there is none of at least half that host's average size: a small neighbour would be lost for nothing.
        """
        host = self.sizes.largest()[:2]
        holder = host + self._absent_sizes.within(host).largest()
        if 2 * self._absent_sizes.of(holder) * self.counts.of(host) < self.sizes.of(host):
            return None
        return next(iter(self._absent_by_holder.get(holder, ())), None)

    def _add_size(self, entry: _Entry, size: int) -> None:
        self.sizes.add(entry.holder, size)
        if entry.is_absent:
            self._absent_sizes.add(entry.holder, size)

    def _count(self, entry: _Entry, sign: int) -> None:
        self._add_size(entry, sign * entry.size)
        if not isinstance(entry.session, Share):
            self.counts.add(entry.holder[:2], sign)
        if entry.is_absent:
            self.absent.add(entry.holder[:2], sign)
