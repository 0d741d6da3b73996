"""Keeps each client's messages in the order of sending, although their partitions commit side by side.

A client's MQTT topics may lie in different partitions. Say that it publishes `job/data` to partition A, and then
`job/done` to partition B. If B commits first, subscribers would get `job/done` before the data. To *apply* a record is
to pass it on to subscribers, which a *follower* does for each partition.

Writing never waits. A partition's follower stops before a record until the client's earlier records in other partitions
are applied. Those have arrived earlier, and each partition is written in the order of arrival, so no waits form a ring.

A `Run` is a client's consecutive messages to one partition, and points to the client's run before it. A `Track` is one
partition's state, with its *stops*: the offsets at which such runs begin. In the example, B stops at `job/done` until
the run in A is applied.

One slow partition must not hold up all others. So after `PATIENCE_S`, it counts as *stalled*, and the others give up
the order with it until it has applied the overdue run.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial
from math import inf

from zbroker.gateways.mqtt.interfaces import Host

PATIENCE_S = 1.0
"""A partition that holds up a committed record for so long is stalled. Nothing waits for it until it has caught up."""
WAIT_MIN_S = 0.05
"""The shortest wait.

After a stall, the waiting records have used up their `PATIENCE_S`. The partitions that they wait for still get the time
for a fetch before they count as stalled.
"""
STOPS_MAX = 10_000
"""The most stops of one partition. Beyond it, the oldest is dropped.

Only behind an open transaction can so many add up.
"""
SWEEP_MIN = 20_000
"""Applied runs are removed from `Order.latest` only once it has at least so many clients.

Until then, a client's next message to the same partition uses its last run again, which saves making a new one.
"""


class Run:
    """Messages that one client has sent to one partition, with none to another partition between them.

    Attributes:
        earlier: the client's run that has to be applied first.
        uncommitted: how many of its messages are neither committed nor refused.
        end: the offset behind its last committed message; 0 before the first.
    """

    __slots__ = ("earlier", "end", "track", "uncommitted")

    def __init__(self, track: Track, earlier: Run | None) -> None:
        self.track = track
        self.earlier = earlier
        self.uncommitted = 0
        self.end = 0

    @property
    def is_applied(self) -> bool:
        """Whether subscribers have got all its messages."""
        return not self.uncommitted and self.end <= self.track.offset

    def find_awaited(self) -> Run | None:
        """Returns the run for which this one still has to wait, and forgets those in between."""
        earlier = self.earlier
        while earlier is not None and (earlier.is_applied or earlier.track.is_stalled):
            earlier = earlier.earlier
        self.earlier = earlier
        return earlier


class Track:
    """One partition's part in the order.

    Attributes:
        offset: all records below it are applied.
        stops: the offsets at which a run begins that may have to wait, each with that run and the time of its commit.
        newest: the last run that had an earlier run to wait for when it began.
        awaited: the run for which the partition waits now.
        overdue: the last of its own runs for which another partition has waited in vain.
        waiters: the tracks that wait for one of its runs.
        resume: applies the records that have waited.
    """

    __slots__ = ("awaited", "newest", "offset", "overdue", "resume", "stops", "waiters")

    def __init__(self) -> None:
        self.offset = 0
        self.stops: deque[tuple[int, Run, float]] = deque()
        self.newest: Run | None = None
        self.awaited: Run | None = None
        self.overdue: Run | None = None
        self.waiters: list[Track] = []
        self.resume: Callable[[], None] = lambda: None

    @property
    def is_stalled(self) -> bool:
        """Whether other partitions go on without it."""
        return self.overdue is not None and not self.overdue.is_applied


class Order:
    """Decides how far each partition may be applied.

    Attributes:
        latest: the last run of each client, by the hash of its session's key. The key itself may have 64 KiB.
    """

    def __init__(self, host: Host) -> None:
        self.latest: dict[int, Run] = {}
        self._host = host
        self._sweep_at = SWEEP_MIN
        self._deadlines: dict[Track, float] = {}
        """Of the tracks that wait."""
        self._freed: deque[Track] = deque()
        self._timer_at = inf

    def begin_run(self, sender: int, track: Track) -> Run:
        """Returns a new run, for a client that turns to another partition."""
        if len(self.latest) >= self._sweep_at:
            self.latest = {key: run for key, run in self.latest.items() if not run.is_applied or run.find_awaited()}
            self._sweep_at = SWEEP_MIN + 2 * len(self.latest)
        run = Run(track, self.latest.get(sender))
        if run.find_awaited() is not None:
            track.newest = run
        self.latest[sender] = run
        return run

    def add_stop(self, offset: int, run: Run) -> None:
        """Notes that the first record of a run that follows another is committed."""
        stops = run.track.stops
        stops.append((offset, run, self._host.clock()))
        if len(stops) > STOPS_MAX:
            stops.popleft()[1].earlier = None

    def free_end(self, track: Track, end: int) -> int:
        """Returns up to where a partition may be applied now, at most up to an offset."""
        stops = track.stops
        while stops and stops[0][0] < end:
            offset, run, _ = stops[0]
            if run.find_awaited() is not None:
                return offset
            stops.popleft()
        return end

    def wait_if_stopped(self, track: Track) -> None:
        """Has a partition resumed later, if its next record has to wait."""
        if track.awaited is not None or self.free_end(track, track.offset + 1) > track.offset:
            return
        _, run, committed_at = track.stops[0]
        assert run.earlier is not None
        track.awaited = run.earlier
        run.earlier.track.waiters.append(track)
        deadline = self._deadlines[track] = max(committed_at + PATIENCE_S, self._host.clock() + WAIT_MIN_S)
        if deadline < self._timer_at:
            self._set_timer(deadline)

    def on_progress(self, track: Track) -> None:
        """Resumes the partitions that need not wait for a partition any longer."""
        is_resuming = bool(self._freed)
        waiters, track.waiters = track.waiters, []
        for waiter in waiters:
            assert waiter.awaited is not None
            if waiter.awaited.is_applied or track.is_stalled:
                self._freed.append(waiter)
            else:
                track.waiters.append(waiter)
        # Partitions may free each other for each of thousands of records, so only the outermost call resumes them.
        while self._freed and not is_resuming:
            freed = self._freed[0]
            freed.awaited = None
            del self._deadlines[freed]
            freed.resume()
            self._freed.popleft()

    def _set_timer(self, deadline: float) -> None:
        self._timer_at = deadline
        self._host.call_later(max(0.0, deadline - self._host.clock()), partial(self._on_timer, deadline))

    def _on_timer(self, deadline: float) -> None:
        if deadline != self._timer_at:  # an earlier timer has replaced it
            return
        for track in list(self._deadlines):
            while self._deadlines.get(track, inf) <= deadline:
                self._give_up(track)
        self._timer_at = inf
        if self._deadlines:
            self._set_timer(min(self._deadlines.values()))

    def _give_up(self, track: Track) -> None:
        """Marks the partition as stalled that keeps a track waiting. A partition that waits itself is not at fault."""
        cause = track.awaited
        assert cause is not None
        while cause.track.awaited is not None:
            cause = cause.track.awaited
        cause.track.overdue = cause
        self.on_progress(cause.track)
