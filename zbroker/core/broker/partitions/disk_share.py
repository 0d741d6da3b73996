"""Shares the last twentieth of a node's disk among its topics, so that a flood stops before the others have to.

Once less than that is free, a topic may grow by as much as is still free. A flood therefore stops halfway, and a small
writer goes on. Growth counts from the moment when the sharing began, over all of a topic's replicas on this node. It is
the net growth on disk, so deleting and packing give a share back. The last bytes are for the cluster's own topics.

For example, a disk of 100 GB is shared once 5 GB are free. A topic that floods it is refused when it has grown by about
2.5 GB, since only that much is then left. A sensor's topic that has grown by 1 MB goes on.

Only decides: it deletes nothing, reads no clock, and does not measure the disk.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from typing import NamedTuple

from zbroker.core.log.log import Log
from zbroker.shared.topics import is_bookkeeping

SHARED_PART = 20
SHARED_MIN = 32 << 20
"""Bytes that are shared at least, up to a quarter of the disk. A few large batches must not use them up."""
OWN_MAX = 16 << 20
"""The cluster's own topics have an eighth of the shared bytes for themselves, up to this."""
FOLLOWER_FACTOR = 3
"""A follower takes so many times what is free. On equal disks the leader stops first, and the replicas stay in sync."""
UNMEASURED = 1 << 62


class Measurement(NamedTuple):
    """A disk's free and usable bytes, and what `DiskShare.written` had returned just before."""

    free: int
    size: int
    written: int = 0


class DiskShare:
    """The shares of one node's disk.

    Args:
        logs: returns the node's logs, each with its topic's name.

    Attributes:
        size: the bytes of the disk; 0 before the first measurement.
        free: the last measurement, less what was appended since. A flood can fill a disk between two measurements.
        baselines: each log's size when the sharing began, by folder; None while the disk has room.
        refused: the topics whose records were refused, and that still have no room.
        handed_over: those of them whose leadership this node has given away. As a follower it refuses them at once,
            and so leaves the ISR. Otherwise it would get the leadership back.
    """

    def __init__(self, logs: Callable[[], Iterable[tuple[str, Log]]]) -> None:
        self._logs = logs
        self.size = 0
        self.free = UNMEASURED
        self.baselines: dict[str, int] | None = None
        self.refused: set[str] = set()
        self.handed_over: set[str] = set()
        self._shared = 0
        self._taken = 0
        self._growth: Counter[str] = Counter()

    def written(self) -> int:
        """Returns how many of the appended bytes a measurement that begins now will see."""
        return self._taken - sum(log.pending_bytes for _, log in self._logs())

    def measure(self, measured: Measurement) -> None:
        """Takes a measurement of the disk."""
        self.size = measured.size
        self.free = measured.free - (self._taken - measured.written)
        self._shared = max(self.size // SHARED_PART, min(SHARED_MIN, self.size // 4))
        # Temporary files come and go. If the sharing began anew each time, a flood would get half of the rest again.
        if self.free >= self._shared + self._shared // 2:
            self.baselines = None
            self.refused.clear()
        elif self.baselines is not None or self.free < self._shared:
            self._count_growth(self.baselines or {})
        self.handed_over &= self.refused

    def restore(self, baselines: Mapping[str, int]) -> None:
        """Continues the sharing that was under way before a restart, unless the disk has room again."""
        if self.baselines is not None or not self.size:
            self.baselines = {**(self.baselines or {}), **baselines}
            self._count_growth(self.baselines)

    def _count_growth(self, known: Mapping[str, int]) -> None:
        self.baselines = {}
        self._growth.clear()
        for topic, log in self._logs():
            if log.state == "open":
                size = log.stored_size + log.pending_bytes
                self.baselines[log.folder] = known.get(log.folder, size)
                self._growth[topic] += size - self.baselines[log.folder]
            elif log.folder in known:
                self.baselines[log.folder] = known[log.folder]
        # The margin keeps a flood from beginning again whenever a few blocks are freed.
        self.refused = {topic for topic in self.refused if 5 * max(self._growth[topic], 0) >= 4 * self._room}

    def on_opened(self, log: Log) -> None:
        """Notes a log whose size has become known."""
        if self.baselines is not None:
            self.baselines.setdefault(log.folder, log.stored_size)

    def take(self, topic: str, log: Log, size: int) -> None:
        """Counts bytes that have been appended to one of a topic's logs."""
        self._taken += size
        self.free -= size
        if self.baselines is not None:
            self._growth[topic] += size
        elif self.free < self._shared:
            self._count_growth({log.folder: log.stored_size + log.pending_bytes - size})

    @property
    def is_used_up(self) -> bool:
        """Whether only the cluster's own topics have room."""
        return self._room <= 0

    @property
    def _room(self) -> int:
        return self.free - min(self._shared // 8, OWN_MAX)

    def refuses(self, topic: str) -> bool:
        """Returns whether a leader must refuse new records. It refuses small batches too, which would overtake."""
        return self.baselines is not None and (topic in self.refused or self._refuses_beyond(topic, self._room))

    def refuses_copy(self, topic: str, has_refused: bool) -> bool:
        """Returns whether a follower must refuse records. One that has refused some waits as long as a leader would."""
        if self.baselines is None:
            return False
        if has_refused or topic in self.handed_over:
            return self.refuses(topic)
        return self._refuses_beyond(topic, FOLLOWER_FACTOR * self._room)

    def _refuses_beyond(self, topic: str, share: int) -> bool:
        if max(self._growth[topic], 0) < share or is_bookkeeping(topic):
            return False
        self.refused.add(topic)
        return True
