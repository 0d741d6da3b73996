"""The subscriptions of one XPUB socket: which subjects anybody wants, and, with keys, which subscriber gets them.

With keys the socket is in manual mode: a subscription counts only once the node repeats it by `setsockopt`, which
applies to the connection of the message that was read last. libzmq (4.3.5) can mistake that connection in two ways, and
after either the socket is replaced:

- It queues no connection for a message that is no subscription. Behind such a message, each subscription would be
  granted to the sender of the next one.
- It queues addresses in memory. If a subscriber leaves before its subscription is read, a new connection may have its
  address by then. The end of the subscription is in the queue too in that case. So after a grant, nothing is pushed
  until the queue has been read to its end.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator

import zmq

from zbroker.node.listeners.zap import KEY_SIZE
from zbroker.protocol.frames import CLUSTER_SUBJECT

SUBSCRIBE, CANCEL = b"\x01", b"\x00"
SUBJECT_MAX = 300
"""No subject is so long."""


class Subscriptions:
    """Reads an XPUB socket's messages.

    Attributes:
        counts: subscriptions by subject. Refused ones count too, because their end is reported without a user.
        must_end: whether the socket has to be replaced.
        unconfirmed: the subjects that were granted since the queue was last empty.
        offender: the public key that has sent something else than a subscription.
        has_more: whether the last `read` has stopped at its limit.
    """

    def __init__(self, xpub: zmq.Socket[bytes], *, manual: bool) -> None:
        xpub.set(zmq.XPUB_MANUAL if manual else zmq.XPUB_VERBOSER, 1)
        self.counts: Counter[bytes] = Counter()
        self.must_end = self.has_more = False
        self._xpub, self._manual = xpub, manual
        self._matches: dict[bytes, bool] = {}
        self._total = 0
        self.unconfirmed: dict[bytes, None] = {}
        self.offender = ""
        self._held: dict[tuple[str, bytes], None] = {}
        """Connections with their subjects, the oldest first. Nobody can cancel the subscription of another."""

    @property
    def is_safe(self) -> bool:
        """Whether every subscription is known to be with the connection that has asked for it."""
        return not (self.must_end or self.unconfirmed)

    def read(self, limit: int, allows: Callable[[str, bytes], bool]) -> Iterator[bytes]:
        """The subjects of new subscriptions. `allows` takes a public key and a subject."""
        self.has_more = False
        for _ in range(limit):
            if self.must_end:
                return
            try:
                frame = self._xpub.recv(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                granted, self.unconfirmed = self.unconfirmed, {}
                yield from granted
                return
            kind, subject = frame.bytes[:1], frame.bytes[1:]
            if kind not in (SUBSCRIBE, CANCEL):
                if self._manual:
                    self.must_end, self.offender = True, _connection_of(frame)[:KEY_SIZE]
            elif not self._manual:
                self._count(subject, 1 if kind == SUBSCRIBE else -1)
                yield from [subject] * (kind == SUBSCRIBE)
            elif kind == CANCEL:
                self._cancel(_connection_of(frame), subject)
            elif self._subscribe(_connection_of(frame), subject, allows):
                self.unconfirmed[subject] = None
        self.has_more = True

    def _subscribe(self, connection: str, subject: bytes, allows: Callable[[str, bytes], bool]) -> bool:
        if len(subject) > SUBJECT_MAX:
            return False
        if (connection, subject) not in self._held:
            self._held[connection, subject] = None
            self._count(subject, 1)
        # Entries of connections that are gone cannot be told from others. Forgetting a live one only costs idle pushes.
        if len(self._held) > 2 * self._total + 1000:
            self._held = dict.fromkeys(list(self._held)[len(self._held) // 4 :])
        if not allows(connection[:KEY_SIZE], subject):
            return False
        self._xpub.set(zmq.SUBSCRIBE, subject)
        return True

    def _cancel(self, connection: str, subject: bytes) -> None:
        if connection:
            self._xpub.set(zmq.UNSUBSCRIBE, subject)
        elif subject in self.unconfirmed and subject != CLUSTER_SUBJECT:
            self.must_end = True
        if not connection or self._held.pop((connection, subject), False) is None:
            self._count(subject, -1)

    def _count(self, subject: bytes, change: int) -> None:
        if change > 0 or subject in self.counts:
            self._total += change
            self.counts[subject] += change
            if not self.counts[subject]:
                del self.counts[subject]
            self._matches.clear()

    def match(self, subject: bytes) -> bool:
        """Whether anybody has subscribed to the subject or a prefix of it."""
        found = self._matches.get(subject)
        if found is None:
            found = self._matches[subject] = any(subject[:size] in self.counts for size in range(len(subject) + 1))
        return found


def _connection_of(frame: zmq.Frame) -> str:
    """A message's `User-Id`; empty for the message by which libzmq reports the end of a connection."""
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return ""
