"""Shares the connections to one other node among all partitions that this node leads, and measures their speed.

Leaders push batches to their followers in messages called *appends*. If each sent at once, an import or the copy of a
whole replica would fill the network's buffers with seconds of data, and a sensor's single record would wait behind
them. So the link limits the large amounts in flight to a *window*, which is what it carries in `WINDOW_MS`. A leader
that finds no room waits in a queue, and is called when it is first. The link also tells leaders whether a follower is
late only because of this backlog, so that it need not leave the ISR. There are three kinds of appends:

====== =================================================== ======= ====================================================
kind   what it is                                          lane    is sent
====== =================================================== ======= ====================================================
live   new batches, up to `LIVE_BYTES_MAX` of a partition  `data`  at once
bulk   new batches of a partition that has more            `bulk`  within the window; partitions take turns
copy   committed batches, for a follower that is behind    by size two at a time; a third of the time while bulk waits
====== =================================================== ======= ====================================================

A *copy* is read from the leader's log. Small copies, and urgent copies for which writers wait, have a queue each, and
do not pause for bulk.

Each lane is a TCP connection of its own, so a live batch never waits for the end of a large batch. The speed is taken
from the followers' acknowledgements, so it is that of the slowest part: either machine's cable, or the follower's disk.
All times are monotonic ms.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import exp
from typing import Literal, Protocol, get_args

import msgspec

from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply

Queue = Literal["bulk", "small_copy", "urgent_copy", "copy"]
"""Where a partition waits for its turn."""

NEVER = -1_000_000
"""In place of a monotonic time: so long ago that every timeout has passed."""
LIVE_BYTES_MAX = 16 << 10
"""Bytes that one partition may have in flight on the lane for live batches."""
CROWDED_LIVE_BYTES_MAX, CROWDED_DIVISOR = 2 << 10, 8
"""The lower limit for one partition while the live lane holds more than the window divided by `CROWDED_DIVISOR`. An
import into hundreds of partitions would otherwise fill that lane."""
WINDOW_MS, WINDOW_MIN = 250, 256 << 10
"""The window is what the link carries in this time, and at least so many bytes."""
SPEED_MS = 3000
"""The time constant with which older measurements of the speed fade."""
FULL_FOR_MS = 1000
"""How long a link counts as full after bulk has waited for it."""
COPIES_MAX, COPY_BYTES_MAX = 2, 512 << 10
"""Copies of a queue in flight, and the bytes of each. The follower writes a copy while the next copy is on its way."""
SMALL_COPY_MAX = WINDOW_MIN // COPIES_MAX
"""A follower that lacks at most so many bytes needs only one copy, on any link."""
COPY_PAUSE_FACTOR = 2
"""While bulk waits, a pause follows each copy: so many times as long as the copy took."""
SPEED_MIN, SILENCE_MAX_MS = 32, 10_000
"""A lane on which nothing arrives still counts as busy, and not as broken, for as long as its bytes would take at
`SPEED_MIN` bytes a ms, and at most for `SILENCE_MAX_MS`."""
STALL_FACTOR, STALL_MIN_MS = 4, 100
"""A link is stalled if nothing arrives for so many times as long as all its bytes should take, and for this time."""
OVERTAKEN_MS = 1000
"""An append counts as lost, and not as queued, once an append that was sent so much later has arrived on its lane."""
SLOW_FACTOR = 3
"""How many times faster another link must be for a link to be slow. TCP shares a full cable only roughly."""
TOO_SLOW_FOR_MS = 5000
"""How long a node that was too slow has to keep up with all partitions before it is in sync again."""


class SendAppendEntries(Protocol):
    """Sends a message to a follower. It may be lost without an error, or arrive late."""

    def __call__(self, node: str, message: AppendEntries, batches: Sequence[Buffer], is_bulk: bool, /) -> None: ...


class SendAppendEntriesReply(Protocol):
    """Sends an answer to the leader. It may be lost without an error, or arrive late."""

    def __call__(self, message: AppendEntriesReply) -> None: ...


class Waiter(Protocol):
    """The leader of a partition, which waits for its turn."""

    def on_link_free(self, node: str, now: int) -> None:
        """Sends the next append to a node."""


class Append(msgspec.Struct, gc=False):
    """Batches in flight, which end at the offset `end`. `copy_queue` is None for new batches."""

    end: int
    size: int
    sent_at: int
    is_bulk: bool
    copy_queue: Queue | None


class _Lane(msgspec.Struct):
    """One connection.

    Attributes:
        size: the bytes in flight.
        moved_at: when an append last arrived, or was sent into the empty lane.
        arrived_until: when the append was sent that arrived last.
    """

    size: int = 0
    moved_at: int = NEVER
    arrived_until: int = NEVER


class FollowerLink:
    """The appends of all partitions to one node. Only `wake_waiting` calls a leader.

    Attributes:
        heard_at: when the node last answered for any partition.
        first_write_at: when it last confirmed its first records of any partition.
        too_slow_at: when it last lagged in any partition because it alone is slow.
        allowance: ms that leaders wait longer for the node at present, because nodes are busy.
        pauses_alone: the node is the only one that has paused lately.
        is_stalled: the node, its disk or its cable seems dead, so nobody should wait for the queue.
        copies: how many of each queue are being read, or in flight.
        copies_yield: bulk waits for some link of this node. All of its links share its cable.
        fastest_speed: the speed of this node's fastest link.
    """

    def __init__(self) -> None:
        self.heard_at = self.first_write_at = self.too_slow_at = NEVER
        self.allowance = 0
        self.pauses_alone = False
        self.is_stalled = False
        self.copies: dict[Queue, int] = dict.fromkeys(get_args(Queue), 0)
        self.copies_yield = False
        self.fastest_speed = 0.0
        self._live = _Lane()
        self._bulk = _Lane()
        self._waiting: dict[Queue, dict[tuple[Waiter, str], None]] = {queue: {} for queue in get_args(Queue)}
        self._served: Waiter | None = None
        self._full_at = self._next_copy_at = self._counted_at = self._faded_at = self._silent_since = NEVER
        self._arrived_bytes = self._busy_ms = self._speed_before_silence = 0.0
        self._has_arrivals = False

    # Speed ---

    @property
    def in_flight(self) -> int:
        """The bytes that are sent and not yet written by the follower."""
        return self._live.size + self._bulk.size

    @property
    def speed(self) -> float:
        """The bytes that have lately arrived for each ms in which any were in flight."""
        return self._arrived_bytes / (self._busy_ms + 1)

    @property
    def window(self) -> int:
        """The bytes in flight from which on bulk waits."""
        return max(WINDOW_MIN, int(self.speed * (WINDOW_MS + self.allowance)))

    @property
    def copy_size(self) -> int:
        """The bytes to read for one copy."""
        return min(COPY_BYTES_MAX, self.window // COPIES_MAX)

    def is_bulk(self, size: int) -> bool:
        """Returns whether so many bytes in flight for one partition are too many for the live lane."""
        if size <= CROWDED_LIVE_BYTES_MAX:
            return False
        return size > LIVE_BYTES_MAX or self._live.size > self.window // CROWDED_DIVISOR

    def is_full(self, now: int) -> bool:
        """Returns whether bulk has lately waited for the link."""
        return now - self._full_at < FULL_FOR_MS

    def is_too_slow(self, now: int) -> bool:
        """Returns whether the node has left an ISR because it alone is slow, and has not sustained the flow since."""
        return now - self.too_slow_at < TOO_SLOW_FOR_MS

    def is_far_slower_than(self, speed: float) -> bool:
        """Returns whether the link is slow beside another link, even if a large batch is just about to arrive."""
        at_best = self._arrived_bytes + min(self.in_flight, COPY_BYTES_MAX)
        return SLOW_FACTOR * at_best < speed * self._busy_ms

    def explains_wait(self, oldest: Append | None, now: int) -> bool:
        """Returns whether a follower may be waiting only because its lane is busy with a backlog that still moves.

        Args:
            oldest: the follower's oldest append in flight; None if it has none, and waits for room in the window.
        """
        lane = self._bulk if oldest is None or oldest.is_bulk else self._live
        if lane.size <= LIVE_BYTES_MAX or (oldest is not None and lane.arrived_until > oldest.sent_at + OVERTAKEN_MS):
            return False
        return now - lane.moved_at < min(lane.size // SPEED_MIN, SILENCE_MAX_MS)

    def on_tick(self, now: int, is_alive: Callable[[], bool]) -> None:
        """Lets older measurements fade, and notes whether bulk waits and whether the link is stalled.

        Args:
            is_alive: returns whether the node has lately been heard on any lane.
        """
        self._count_time(now)
        if self._has_arrivals:
            self._speed_before_silence = self.speed
            self._has_arrivals = False
        is_silent = self._live.size + self._bulk.size > 0 and now - self._silent_since > STALL_MIN_MS
        self.is_stalled = is_silent and (self._is_overdue(now) or not is_alive())
        kept = exp((self._faded_at - now) / SPEED_MS)
        self._faded_at = now
        self._arrived_bytes *= kept
        self._busy_ms *= kept
        if self._waiting["bulk"]:
            self._full_at = now

    def _is_overdue(self, now: int) -> bool:
        return STALL_FACTOR * self.in_flight < (now - self._silent_since) * self._speed_before_silence

    def _count_time(self, now: int) -> None:
        if now > self._counted_at:
            if self._live.size or self._bulk.size:
                self._busy_ms += now - self._counted_at
            self._counted_at = now

    # What is in flight ---

    def on_sent(self, append: Append) -> None:
        """Counts an append as in flight."""
        lane = self._bulk if append.is_bulk else self._live
        if not lane.size:
            self._count_time(append.sent_at)
            lane.moved_at = append.sent_at
            if not (self._live.size or self._bulk.size):
                self._silent_since = append.sent_at
        lane.size += append.size

    def on_arrived(self, append: Append, now: int) -> None:
        """Counts an append that the follower has written."""
        lane = self._bulk if append.is_bulk else self._live
        if lane.size == append.size:
            self._count_time(now)
        lane.size -= append.size
        lane.moved_at = self._silent_since = now
        lane.arrived_until = append.sent_at
        self._arrived_bytes += append.size
        self._has_arrivals = True
        if append.copy_queue:
            self.copies[append.copy_queue] -= 1
            if append.copy_queue == "copy" and append.is_bulk:
                self._next_copy_at = now + COPY_PAUSE_FACTOR * (now - append.sent_at)

    def forget(self, append: Append) -> None:
        """Frees the room of an append whose session has ended."""
        lane = self._bulk if append.is_bulk else self._live
        lane.size -= append.size
        if append.copy_queue:
            self.copies[append.copy_queue] -= 1

    # Turns ---

    def admit(self, waiter: Waiter, node: str, now: int, queue: Queue) -> bool:
        """Returns whether a leader may send one append of bulk, or read one copy. If not, it is called in its turn."""
        waiting = self._waiting[queue]
        if (waiting and waiter is not self._served) or not self._has_room(now, queue):
            waiting[waiter, node] = None
            return False
        self._served = None
        if queue != "bulk":
            self.copies[queue] += 1
        return True

    def wake_waiting(self, now: int) -> None:
        """Gives the waiting leaders their turns, while there is room."""
        for queue, waiting in self._waiting.items():
            while waiting and self._has_room(now, queue):
                self._wake_first(waiting, now)

    def _wake_first(self, waiting: dict[tuple[Waiter, str], None], now: int) -> None:
        waiter, node = next(iter(waiting))
        del waiting[waiter, node]
        self._served = waiter
        waiter.on_link_free(node, now)
        self._served = None

    def _has_room(self, now: int, queue: Queue) -> bool:
        if queue == "bulk":
            return self._bulk.size < self.window
        if queue == "copy" and self.copies_yield:
            return not self.copies[queue] and now >= self._next_copy_at
        return self.copies[queue] < COPIES_MAX
