"""Hands a bridge's records to its sink at the pace of their timestamps, for `--speed`.

A consumer returns each partition's records in bursts, so they have to be put in order first. `TimeMerge` holds what was
read ahead, and gives the earliest record once every partition with unread records has supplied one. `Pace` is the clock
that says when a timestamp is due. Several bridges may share it, and it starts once each has its first record or is
known to have none. `Replay` joins the two with the consumer, and says how long the next poll may wait.

A *reader* here is the program that takes the sink's messages. The clock does not run while a reader is missing, or that
program would get all overdue records at once when it connects.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from time import monotonic

from zbroker.client.consumer.consumer import Consumer
from zbroker.client.lasting_warning import describe_wait
from zbroker.client.records import Record, TopicPartition
from zbroker.data.bridge.client_links import unread_partitions
from zbroker.data.bridge.endpoint import TICK_S, BridgeRun
from zbroker.data.bridge.speed.pacing import Pace
from zbroker.data.bridge.speed.time_merge import TimeMerge
from zbroker.errors import InvalidRequest

LOOK_S = 0.002
"""The pause while the replay waits for something that ends no poll: a partition's end, or another bridge."""
DUE_RECORDS_MAX = 5000
LONG_GAP_S = 60.0


class Replay:
    """A replay's records between the consumer and the sink.

    Attributes:
        merge: gets the records of each poll.
        pause: for how many seconds the next poll may wait.
    """

    def __init__(self, job: BridgeRun, pace: Pace, consumer: Consumer) -> None:
        self.merge = TimeMerge()
        self.pause = 0.0
        self._job = job
        self._pace = pace
        self._consumer = consumer
        self._assigned_by = monotonic() + job.settings.timeout
        """A pattern or a group may give the bridge no partition, which must not stop the bridges of its clock."""
        self._announced: int | None = None

    def note_reader(self, *, is_missing: bool) -> None:
        """Stops the clock while the bridge has records and no reader."""
        self._pace.on_reader(self._job, monotonic(), is_missing=is_missing)

    def leave(self) -> None:
        """Lets the clock run without this bridge, which has ended."""
        self.note_reader(is_missing=False)
        self._pace.on_ready(self._job, None, monotonic())

    def steer(self) -> None:
        """Pauses the partitions that are far ahead, and resumes those that run low. Call it after each poll."""
        full, low = self.merge.steer(len(self._consumer.assignment()))
        for call, partitions in ((self._consumer.pause, full), (self._consumer.resume, low)):
            for tp in partitions:
                with contextlib.suppress(InvalidRequest):  # a group may take a partition at any time
                    call(*tp)

    def take_due(self, unplaced: Collection[TopicPartition], *, has_reader: bool) -> list[Record]:
        """Returns the records that are due. `has_reader` says whether the sink could take the first record."""
        now, merge, pace = monotonic(), self.merge, self._pace
        unread = {*unread_partitions(self._consumer), *unplaced}
        if not pace.is_running and not merge.is_waiting(unread):
            if merge and has_reader:
                pace.on_ready(self._job, merge.next_timestamp, now)
            elif not merge and (self._consumer.assignment() or now >= self._assigned_by):
                pace.on_ready(self._job, None, now)
        due = merge.take(pace.due_until(now), unread, DUE_RECORDS_MAX)
        timestamp = merge.next_timestamp
        if timestamp is None or pace.is_standing or not (pace.is_running or has_reader):
            self.pause = TICK_S
        elif not pace.is_running or merge.is_waiting(unread):
            self.pause = LOOK_S
        else:
            gap = pace.time_of(timestamp) - now
            self.pause = 0.0 if due else min(max(gap, 0.0), TICK_S)
            self._announce(timestamp, gap)
        return due

    def _announce(self, timestamp: int, gap: float) -> None:
        """Explains a long silence, as that of a feed which was recorded long after the others on its clock."""
        if gap >= LONG_GAP_S and timestamp != self._announced:
            self._announced = timestamp
            self._job.say(f"the next record of {self._job.settings.source} is due in {describe_wait(gap)}")
