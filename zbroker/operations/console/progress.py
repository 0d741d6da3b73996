"""Compares successive polls of the cluster, to tell where topics ended a while ago and how fast clients write. Pure.

One poll is a *look*. A busy reader always has some lag, so the console calls it *behind* only if it has not reached the
end that its partition had `BEHIND_S` ago. `EndHistory` remembers those ends. A view with `--every` waits on purpose, so
that *pause* is added to its time. Nodes only count each client's records, and `WriterMeter` turns the counts into
rates.

The time is an argument, in seconds.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from zbroker.protocol.messages import StatusReply

BEHIND_S = 30
"""A reader is behind if it has not finished what was there so long ago. Most readers commit every 5 s."""
ENDS_INTERVAL_S = 5

Ends = Mapping[tuple[str, int], int | None]
"""High watermarks by topic id and partition."""


class EndHistory:
    """The ends of all partitions, as of a few looks."""

    def __init__(self) -> None:
        self._looks: deque[tuple[float, Ends]] = deque()
        self._longest_pause = 0.0

    def add(self, ends: Ends, now: float) -> None:
        """Takes a look, and forgets the looks that `earlier` no longer needs."""
        if not self._looks or now >= self._looks[-1][0] + ENDS_INTERVAL_S:
            self._looks.append((now, ends))
        while len(self._looks) > 1 and self._looks[1][0] <= now - BEHIND_S - self._longest_pause:
            self._looks.popleft()
        # Older looks may lie further apart, so that a pause of days needs only some dozens of them.
        for at in reversed(range(1, len(self._looks) - 1)):
            before, after = self._looks[at - 1][0], self._looks[at + 1][0]
            if after - before <= (now - BEHIND_S - after) / 2:
                del self._looks[at]

    def earlier(self, now: float, pause: float = 0.0) -> Ends:
        """Returns the newest ends that are at least `BEHIND_S` plus a pause old, or no ends.

        From this call on, the history reaches back that far.
        """
        self._longest_pause = max(self._longest_pause, pause)
        return next((ends for then, ends in reversed(self._looks) if then <= now - BEHIND_S - pause), {})


class Writes(NamedTuple):
    """A client's records a second to one topic, or None if that is not known yet, and the age of its last write."""

    rate: float | None
    ago: float


class Writer(msgspec.Struct):
    """A client on all nodes together.

    Attributes:
        writes: by topic; empty if the client has not written.
        missing_topics: those that it has lately asked a node for, in vain.
    """

    user: str
    address: str
    name: str
    connections: int = 0
    writes: dict[str, Writes] = {}
    missing_topics: set[str] = set()


_Counts = dict[tuple[str, str, str, str], int]
"""A node's count of records, by a client's user, address and name, and the topic."""


class WriterMeter:
    """Measures writers' rates from the counts of each node."""

    def __init__(self) -> None:
        self._counts: dict[str, _Counts] = {}
        self._counted_at = 0.0

    def measure(self, statuses: Mapping[str, StatusReply | None], now: float) -> list[Writer]:
        """Takes a look, and returns all clients. A status is None if its node has not answered."""
        writers: dict[tuple[str, str, str], Writer] = {}
        counts: dict[str, _Counts] = {}
        seconds = now - self._counted_at
        for node, status in statuses.items():
            if status is None:
                continue
            own = counts[node] = {}
            for client in status.client_list or ():
                identity = (client.user, client.address, client.name)
                writer = writers.setdefault(identity, Writer(*identity))
                writer.connections += client.connections
                writer.missing_topics.update(client.missing_topics)
                for one in client.writes:
                    rate = None
                    own[*identity, one.topic] = one.records
                    if node in self._counts:
                        # A count that has fallen has begun again, with its node.
                        before = self._counts[node].get((*identity, one.topic), 0)
                        rate = (one.records - before if one.records >= before else one.records) / seconds
                    _add_writes(writer, one.topic, Writes(rate, one.ago / 1000))
        self._counts = counts
        self._counted_at = now
        return list(writers.values())


def _add_writes(writer: Writer, topic: str, writes: Writes) -> None:
    if other := writer.writes.get(topic):
        rate = None if other.rate is None or writes.rate is None else other.rate + writes.rate
        writes = Writes(rate, min(other.ago, writes.ago))
    writer.writes[topic] = writes
