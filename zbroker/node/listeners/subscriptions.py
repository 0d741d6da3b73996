"""Tracks the subscriptions of the XPUB socket through which a node pushes batches, and checks the right to each.

A push has a *subject*, which names its partition, and a subscription is a prefix of subjects. The node asks `match`
whether anybody wants a push. In a cluster with keys, a subscription is *granted* only if its user may read the topic,
and no push may reach another connection. A grant is *unconfirmed* until the node knows that libzmq has applied it to
the right connection, and nothing is pushed meanwhile (`is_safe`).

With keys the socket is in manual mode: a subscription counts only once the node repeats it by `setsockopt`, which
applies to the connection of the message that was read last. libzmq (4.3.5) can mistake that connection in two ways, and
after either the socket is replaced:

- It queues no connection for a message that is no subscription. Behind such a message, each subscription would be
  granted to the sender of the next one.
- It queues addresses in memory. If a subscriber leaves before its subscription is read, a new connection may have its
  address by then. The end of the subscription is in the queue too in that case. So after a grant, nothing is pushed
  until the queue has been read to its end.

libzmq keeps every subject that it receives, granted or not, in a tree with a node of 70 bytes for each byte, and walks
the whole tree whenever a subscriber leaves. So a subscriber with too many is named to the socket's owner, which closes
its connection. The subjects of a topic's partitions share most of their nodes; made-up ones need not, and count more.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Callable, Iterator
from math import inf

import msgspec
import zmq

from zbroker.node.listeners.push_meter import PushMeter
from zbroker.node.listeners.zap import KEY_SIZE
from zbroker.protocol.frames import CLUSTER_SUBJECT, SUBJECT_EXTRA, SUBSCRIBER_BYTES_MAX

SUBSCRIBE, CANCEL = b"\x01", b"\x00"
SUBJECT_MAX = 300
"""No subject is so long."""
SUBJECT_BYTES_MAX = 3 << 20
"""Bytes of all different subjects. Beyond it, the subscriber with the most is closed."""
UNKNOWN_WEIGHT = 24
"""How many times a byte counts if the node knows no such partition. The tree then has 128 KiB of them at most."""
SUBSCRIPTION_EXTRA = 4
"""What each subscription to a subject adds to that total."""


class Subscriber(msgspec.Struct):
    """One connection.

    Attributes:
        user_id: its `User-Id`.
        fd: its descriptor, which may be another connection's once it has ended.
        size: what its subjects count, in bytes.
        sent: bytes of all subjects that it has had.
    """

    user_id: str
    fd: int
    size: int = 0
    sent: int = 0


class Subscriptions:
    """Reads an XPUB socket's messages.

    Attributes:
        counts: subscriptions by subject. Refused ones count too, because their end is reported without a user.
        must_end: whether the socket has to be replaced.
        unconfirmed: the subjects that were granted since the queue was last empty, with the connection if only one.
        offender: the public key that has sent something else than a subscription.
        has_more: whether the last `read` has stopped at a limit. Call it again then, even if the socket is empty.
        surplus: subscribers that are to be closed, each with the reason. The owner takes them out.
    """

    def __init__(
        self,
        xpub: zmq.Socket[bytes],
        *,
        manual: bool,
        meter: PushMeter | None = None,
        is_known: Callable[[bytes], bool] = bool,
    ) -> None:
        """`is_known` says whether a subject is that of a partition or the cluster."""
        xpub.set(zmq.XPUB_MANUAL if manual else zmq.XPUB_VERBOSER, 1)
        self.counts: Counter[bytes] = Counter()
        self.must_end = self.has_more = False
        self._xpub, self._manual, self._meter = xpub, manual, meter
        self._matches: dict[bytes, bool] = {}
        self._is_known = is_known
        self._sizes: dict[bytes, int] = {}
        """What each subject counts, as of its first subscription."""
        self._total = 0
        self.unconfirmed: dict[bytes, str] = {}
        self.offender = ""
        self._held: dict[tuple[str, bytes], int] = {}
        """Connections with their subjects and sizes, the oldest first. Nobody can cancel another's subscription."""
        self.surplus: list[tuple[Subscriber, str]] = []
        self._subscribers: dict[str, Subscriber] = {}
        self._closed: deque[str] = deque(maxlen=100)
        """The connections that were closed last. What they had sent is still read, and is not granted."""
        self._subject_bytes = self._close_next_at = 0
        """Bytes of all different subjects, and at how many to close another subscriber: an end is reported late."""
        self._confirmed: deque[bytes] = deque()

    @property
    def is_safe(self) -> bool:
        """Whether every subscription is known to be with the connection that has asked for it."""
        return not (self.must_end or self.unconfirmed)

    def read(self, limit: int, allows: Callable[[str, bytes], bool], until_ns: float = inf) -> Iterator[bytes]:
        """Yields the subjects of new subscriptions, until there is a `surplus` subscriber.

        Args:
            allows: takes a public key and a subject.
            until_ns: `time.monotonic_ns` after which no further message is read.
        """
        self.has_more = True
        for _ in range(limit):
            if self.must_end:
                self.has_more = False
                return
            if self.surplus:
                return
            if time.monotonic_ns() > until_ns:
                if not self._xpub.poll(0):  # otherwise the pushes until the next call would be dropped
                    self._confirm()
                return
            if self._confirmed:
                yield self._confirmed.popleft()
                continue
            try:
                frame = self._xpub.recv(zmq.NOBLOCK, copy=False)
            except zmq.Again:
                if not self.unconfirmed:
                    self.has_more = False
                    return
                self._confirm()
            else:
                if (subject := self._on_message(frame, allows)) is not None:
                    yield subject

    def _confirm(self) -> None:
        """Confirms all grants, once the socket's queue has been found empty."""
        self._confirmed.extend(self.unconfirmed)
        self.unconfirmed = {}

    def _on_message(self, frame: zmq.Frame, allows: Callable[[str, bytes], bool]) -> bytes | None:
        kind, subject, connection = frame.bytes[:1], frame.bytes[1:], _connection_of(frame)
        if kind == CANCEL:
            self._cancel(connection, subject)
        elif kind != SUBSCRIBE:
            if self._manual:
                self.must_end, self.offender = True, connection[:KEY_SIZE]
        elif self._hold(connection, subject, frame) and len(subject) <= SUBJECT_MAX:
            if not self._manual:
                return subject
            if allows(connection[:KEY_SIZE], subject):
                self._xpub.set(zmq.SUBSCRIBE, subject)
                if self._meter is not None:
                    self._meter.on_subscribe(connection, int(frame.get(zmq.SRCFD)), subject)
                self.unconfirmed[subject] = "" if subject in self.unconfirmed else connection
        return None

    def _hold(self, connection: str, subject: bytes, frame: zmq.Frame) -> bool:
        """Counts a subscription. Returns whether its connection stays."""
        if (connection, subject) in self._held:
            return connection not in self._closed
        self._count(subject, 1)  # of a closed one too, for its end will be reported
        if connection in self._closed:
            return False
        size = self._held[connection, subject] = self._sizes[subject]
        if (subscriber := self._subscribers.get(connection)) is None:
            subscriber = self._subscribers[connection] = Subscriber(
                connection, int(frame.get(zmq.SRCFD)) if connection else -1
            )
        subscriber.size += size
        subscriber.sent += len(subject)
        if subscriber.size > SUBSCRIBER_BYTES_MAX:
            self._close(subscriber, f"its subjects count as more than {SUBSCRIBER_BYTES_MAX >> 10} KiB")
        elif self._subject_bytes > SUBJECT_BYTES_MAX and self._subject_bytes >= self._close_next_at:
            largest = max(self._subscribers.values(), key=lambda each: each.size)
            self._close(largest, f"all subjects count as more than {SUBJECT_BYTES_MAX >> 20} MiB, and it has the most")
        # Entries of connections that are gone look like all others. Forgetting a live one only costs idle pushes.
        if len(self._held) > 2 * self._total + 1000:
            for oldest in list(self._held)[: len(self._held) // 4]:
                self._release(*oldest)
        return connection not in self._closed

    def _close(self, subscriber: Subscriber, reason: str) -> None:
        del self._subscribers[subscriber.user_id]
        self._closed.append(subscriber.user_id)
        self.surplus.append((subscriber, reason))
        self._close_next_at = self._subject_bytes + SUBSCRIBER_BYTES_MAX // 8

    def on_closed(self, subscriber: Subscriber) -> None:
        """Its connection was there until the owner closed it. So no grant to it can have gone to another."""
        self.unconfirmed = {subject: to for subject, to in self.unconfirmed.items() if to != subscriber.user_id}

    def _release(self, connection: str, subject: bytes) -> bool:
        """Returns whether the connection had the subject."""
        if (size := self._held.pop((connection, subject), None)) is None:
            return False
        if (subscriber := self._subscribers.get(connection)) is not None:
            subscriber.size -= size
            if subscriber.size <= 0:
                del self._subscribers[connection]
        return True

    def _cancel(self, connection: str, subject: bytes) -> None:
        if self._meter is not None:
            self._meter.on_cancel(connection, subject)
        if self._manual and connection:
            self._xpub.set(zmq.UNSUBSCRIBE, subject)
        elif subject in self.unconfirmed and subject != CLUSTER_SUBJECT:
            self.must_end = True
        if not connection or self._release(connection, subject):
            self._count(subject, -1)

    def _count(self, subject: bytes, change: int) -> None:
        if change > 0 or subject in self.counts:
            self._total += change
            self._subject_bytes += change * SUBSCRIPTION_EXTRA
            self.counts[subject] += change
            if self.counts[subject] == change:
                weight = 1 if self._is_known(subject) else UNKNOWN_WEIGHT
                self._sizes[subject] = weight * len(subject) + SUBJECT_EXTRA
                self._subject_bytes += self._sizes[subject]
            elif not self.counts[subject]:
                del self.counts[subject]
                self._subject_bytes -= self._sizes.pop(subject)
            if self._subject_bytes <= SUBJECT_BYTES_MAX:
                self._close_next_at = 0
            self._matches.clear()

    def forget_matches(self) -> None:
        """Empties the cache of `match`, which would otherwise keep the subjects of deleted topics."""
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
