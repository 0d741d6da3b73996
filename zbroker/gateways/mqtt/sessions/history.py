"""Remembers when each session last connected, and when each retained message was last cleared.

A connection can wait for a long time before the server reads it, as on a node that hangs. Meanwhile its client may have
connected again, or a retained message may have been cleared. `stale` looks up these times, so that the old connection
does not undo what is newer. They are kept in memory, for at least the latest `ENTRIES_MAX` names.
"""

from __future__ import annotations

from zbroker.gateways.mqtt.messages import LATE, number_in
from zbroker.gateways.mqtt.sessions.session import Session
from zbroker.protocol.batch import Headers

WAIT_MIN_MS = 1000
"""A connection that reaches the server sooner has not waited. The times of those that have are only so exact."""
ENTRIES_MAX = 50_000


def sent_at(timestamp: int, headers: Headers) -> int:
    """Returns when a record's message was sent. If its connection has waited, that errs on the early side."""
    late = number_in(dict(headers).get(LATE), timestamp)
    return timestamp if late is None else timestamp - late - WAIT_MIN_MS


class Times:
    """The wall clock's time of an event, for the latest names. A name may have 64 KiB, so only its hash is kept."""

    def __init__(self) -> None:
        self._new: dict[int, int] = {}
        self._old: dict[int, int] = {}

    def note(self, name: bytes, time: int) -> None:
        """Notes an event."""
        if len(self._new) >= ENTRIES_MAX:
            self._old, self._new = self._new, {}
        self._new[hash(name)] = time

    def of(self, name: bytes) -> int:
        """Returns the time of a name's last event; 0 if none is known."""
        return self._new.get(hash(name)) or self._old.get(hash(name), 0)


class History:
    """What has happened lately. `clears` is by MQTT topic."""

    def __init__(self) -> None:
        self.clears = Times()
        self._connections = Times()

    def on_connected(self, session: Session, made_at: int, now: int) -> None:
        """Notes that a session has got a connection which its client has made at a time."""
        # Connections that have waited together must not make each other stale by the order in which they come.
        session.connected_at = made_at - WAIT_MIN_MS if now - made_at >= WAIT_MIN_MS else made_at
        self._connections.note(session.key, session.connected_at)

    def has_connected_since(self, key: bytes, session: Session | None, made_at: int, now: int) -> bool:
        """Returns whether a connection has waited, and a later connection has had its session meanwhile."""
        connected_at = self._connections.of(key) if session is None else session.connected_at
        # A time in the future is from a clock that was wrong, and says nothing.
        return now - made_at >= WAIT_MIN_MS and made_at < connected_at <= now
