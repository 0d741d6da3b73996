"""Feeds a task the failed records that `zbroker app retry` has given back to it, each exactly once.

An app sets records that fail aside in a topic for errors. After the program is corrected, the command has them
processed again. It does not write them to the input topic, where all other readers would get them twice. It appends
them to the task's commit log in *parcels*, in the order of the topic for errors. This module finds the parcels in the
task's local copy of that log, and offers their records as an input (`RetryInput`).

Together with the results, the task commits how far it has got in each partition of the topic for errors
(`Progress.retried`). That offset only grows, and records before it are skipped. So a record is processed once, however
often it is appended, and whoever is killed. For example, the task has processed a parcel with the offsets 0 to 4. The
command is run again, and appends a parcel with 0 to 7. Only 5 to 7 are processed.

A later commit deletes each processed parcel from the log.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from itertools import takewhile
from typing import Any

import msgspec

from zbroker.streams.events import Events
from zbroker.streams.state_store import Changes
from zbroker.streams.task.commit_log import RETRY, CommitLog
from zbroker.streams.task.failed_records import InputEvent
from zbroker.streams.task.input import Input
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.scheduler import Scheduler

POLL_INTERVAL = 2.0
"""Seconds between two looks for parcels, by a task that has set records aside and makes no commits."""
DELETED_MAX = 8
"""The most parcels that one commit deletes. It has no room reserved for them."""


class Parcel(msgspec.Struct, array_like=True):
    """Events with their offsets in one partition of a topic for errors. `partition` is a key of `Progress.retried`."""

    partition: str
    events: list[tuple[int, InputEvent]]

    @property
    def key(self) -> bytes:
        """Its key in the commit log. Keys are in the order of offsets, and a longer parcel has another key."""
        return b"%b%b/%020d-%020d" % (RETRY, self.partition.encode(), self.events[0][0], self.events[-1][0])


class RetryInput(Input):
    """An `Input` that has the events of a parcel in place of fetched records. Its offsets count them from 0.

    The events go to the same step as the records of the `original` input.
    """

    def __init__(self, original: Input, events: Sequence[InputEvent], decoders: dict[str, Callable[[bytes], Any]]):
        position = msgspec.structs.replace(original.position, offset=0, serials={})
        super().__init__(original.name, original.planned, original.partition, position, decoders)
        self.fetched = self.end = len(events)
        self._rows = Events()
        for number, event in enumerate(events):
            self._rows.append(event.key, number, event.time, event.origin)


class Retries:
    """The parcels of one task. At most one of them is open, which means that it is being processed."""

    def __init__(
        self, log: CommitLog, progress: Progress, inputs: Sequence[Input], decoders: dict[str, Callable[[bytes], Any]]
    ) -> None:
        self._log = log
        self._progress = progress
        self._inputs = {source.name: source for source in inputs}
        self._decoders = decoders
        self._key = b""
        self._partition = ""
        self._events: deque[tuple[int, InputEvent]] = deque()
        """What is left of the open parcel, which has that key and that partition."""
        self._input: RetryInput | None = None
        self._settled = 0
        """How many events of `_input` are already counted in `Progress.retried`."""
        self._spent: set[bytes] = set()
        """The keys of processed parcels, until the local store has their deletion."""
        self._undeleted: list[bytes] = []
        self._log_end = 0
        self._catch_ups = -1
        """`CommitLog.catch_ups` when no parcel was left."""

    async def watch(self, scheduler: Scheduler) -> None:
        """Polls the commit log's end to notice new parcels, once the task has set any record aside."""
        await scheduler.until(lambda: self._progress.counts.failed)
        while True:
            await scheduler.sleep(POLL_INTERVAL)
            self._log_end = (await self._log.partition.offsets()).offset

    @property
    def needs_commit(self) -> bool:
        """Whether somebody else has written to the log. Only a commit reads such records, so an idle task needs one."""
        return self._log_end > self._log.checkpoint.offset

    def next_input(self) -> Input | None:
        """Returns the events to process next, if there are any."""
        if self._input is None and (self._events or self._open_parcel()):
            name = self._events[0][1].input
            run = [event for _, event in takewhile(lambda entry: entry[1].input == name, self._events)]
            self._input = RetryInput(self._inputs[name], run, self._decoders)
            self._settled = 0
        return self._input

    def _open_parcel(self) -> bool:
        while not self._events and self._catch_ups != self._log.catch_ups:
            stored = self._log.local.scan(RETRY, RETRY + b"\xff", len(self._spent) + 1)
            self._spent &= stored.keys()
            key = next((key for key in stored if key not in self._spent), None)
            if key is None:
                self._catch_ups = self._log.catch_ups
            else:
                self._open(key, msgspec.msgpack.decode(stored[key], type=Parcel))
        return bool(self._events)

    def _open(self, key: bytes, parcel: Parcel) -> None:
        first = self._progress.retried.get(parcel.partition, 0)
        self._key = key
        self._partition = parcel.partition
        self._events = deque(entry for entry in parcel.events if entry[0] >= first)
        if not self._events:
            self._close_parcel()

    def _close_parcel(self) -> None:
        self._spent.add(self._key)
        self._undeleted.append(self._key)

    def settle(self) -> Changes:
        """Moves the progress behind the events that a transaction has taken. Returns further changes for its commit."""
        if self._input is not None:
            for _ in range(self._settled, self._input.position.offset):
                self._progress.retried[self._partition] = self._events.popleft()[0] + 1
            self._settled = self._input.position.offset
            if not self._input.is_ready:
                self._input = None
            if not self._events:
                self._close_parcel()
        deleted: Changes = dict.fromkeys(self._undeleted[:DELETED_MAX])
        del self._undeleted[:DELETED_MAX]
        return deleted
