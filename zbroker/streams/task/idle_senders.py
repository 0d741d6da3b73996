"""Keeps event time moving in the stage behind a `.key()` while the app gets no records, without any write.

At a `.key()`, the tasks of one stage (the *senders*) pass records to those of the next stage (the *receivers*) through
a repartition topic. A receiver keeps a clock for each sender, which is the sender's watermark from its last marker. The
receiver closes a window when all these clocks have passed the window's end. Event time also goes on while the input is
idle, so that the last windows close. If only markers moved the clocks, an idle app would have to write markers for
ever.

Instead, a sender whose inputs are all idle sends one last marker, and stores a *promise* in the same commit
(`Progress.rest`). The promise says: "As long as the input partitions that feed me still end at the offsets `ends`, my
watermark goes on from `time` at the pace of the wall clock, up to `until`." `until` is just before the sender's own
next result, such as that of an open window.

This module is the receiver's side. Once a tick (`TaskSettings.tick`, at most a second), it takes the senders that have
sent no marker for a tick. It reads their promises from their commit logs, and asks the leaders of the input partitions
whether those still end at `ends`. If so, it moves the sender's clock. This also works while the sender's process is
dead, since the sender would have nothing to do.

For example, the topic `orders` has one partition, and its last record has the offset 41. Some seconds later, the sender
promises `time` 12:00:55 and the end offset 42. The receiver has a window that ends at 12:01:00. It finds in each tick
that `orders` still ends at 42, so after five seconds the clock is at 12:01:00, and the window closes. If `orders` ends
at 43 instead, the promise is void, and the clock stands still until the sender's next marker.

These rules keep a record that is still on its way from becoming late:

- A promise counts only after the receiver has processed the marker that came with it, and so all of the sender's
  earlier records.
- A promise moves a clock only after the leaders have confirmed all `ends`, and never beyond `until`.
- A promise is void once one of its partitions has a new record, or its topic is gone or has another id or number of
  partitions. It stays void. The sender's commit log is read again only after the sender's next batch.
"""

from __future__ import annotations

import contextlib
from collections.abc import Collection
from functools import partial

from zbroker.protocol import messages
from zbroker.streams.task.clock_names import sender_name
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.input import Input
from zbroker.streams.task.partition import RemotePartition, describe
from zbroker.streams.task.processor import Processor
from zbroker.streams.task.progress import IdlePromise, PartitionEnd, TaskSettings
from zbroker.streams.task.scheduler import TOPIC_GONE, Scheduler


class IdleSenders:
    """Moves the clocks of the idle senders to one partition of a repartition topic.

    Args:
        source: that partition, as an input of the receiving task.
        logs: the topic with the senders' commit logs. It has one partition for each sender.
    """

    def __init__(self, scheduler: Scheduler, processor: Processor, source: Input, logs: messages.Topic) -> None:
        self._scheduler, self._processor, self._source = scheduler, processor, source
        self._logs = {
            sender_name(source.name, task): RemotePartition(scheduler, logs, task)
            for task in range(len(logs.partitions))
        }
        self._promises: dict[str, tuple[int, IdlePromise | None]] = {}
        """By a sender's clock: the serial number of its last processed batch, and its valid promise, if it has one."""
        self._topics: dict[str, messages.Topic] = {}
        self._described: tuple[int, set[str]] = (-1, set())

    async def run(self, settings: TaskSettings) -> None:
        """Checks the promises of the silent senders in each tick, and moves the clocks of those that still hold."""
        processor, clock = self._processor, self._scheduler.host.clock
        asked = clock()
        counted_to = dict.fromkeys(self._logs, asked)
        while True:
            # An idle sender's clock may follow the other inputs, but only to a time that they had reached before the
            # leaders were asked. Records with later times may be arriving at the sender just now.
            newest = processor.watermarks.newest()
            await self._scheduler.sleep_until(asked + settings.tick)
            asked = clock()
            quiet = [name for name in self._logs if processor.heard_at[name] + settings.tick <= asked]
            if not quiet:
                continue
            await self._scheduler.gather(partial(self._load, name) for name in quiet)
            promises = {name: promise for name in quiet if (promise := self._promises[name][1]) is not None}
            unmoved = await self._unmoved({end for promise in promises.values() for end in promise.ends})
            for name, promise in promises.items():
                if not unmoved.issuperset(promise.ends):
                    self._promises[name] = self._promises[name][0], None
                    processor.promises.pop(name, None)
                elif self._promises[name][0] == self._serial(name):
                    seconds = asked - max(counted_to[name], processor.heard_at[name])
                    counted_to[name] = asked
                    processor.on_promise_kept(name, promise, settings.silence_of(seconds), newest, asked)

    def _serial(self, name: str) -> int:
        """Returns the serial number of the last batch that this task has processed from a sender, or -1."""
        return self._source.position.serials.get(self._logs[name].number, (-1, -1))[0]

    async def _load(self, name: str) -> None:
        """Reads a sender's promise from its commit log, unless that was already done since the sender's last batch.

        A promise has the serial number of the batch before its marker. So the marker is processed if the receiver has
        got beyond that number.
        """
        serial = self._serial(name)
        if name not in self._promises or self._promises[name][0] != serial:
            promise = (await read_progress(self._logs[name])).rest
            self._promises[name] = serial, promise if promise is not None and promise.serial < serial else None

    async def _unmoved(self, ends: Collection[PartitionEnd]) -> set[PartitionEnd]:
        """Returns those of some promised ends at which their partitions still end."""
        version, names = self._scheduler.host.metadata_version(), {end.topic for end in ends}
        if names and (version, names) != self._described:
            self._topics, self._described = await describe(self._scheduler, sorted(names)), (version, names)
        unmoved: set[PartitionEnd] = set()

        async def ask(end: PartitionEnd) -> None:
            topic = self._topics.get(end.topic)
            if topic is not None and (topic.topic_id, len(topic.partitions)) == (end.topic_id, end.partitions):
                with contextlib.suppress(*TOPIC_GONE):
                    if (await RemotePartition(self._scheduler, topic, end.partition).offsets()).offset == end.offset:
                        unmoved.add(end)

        await self._scheduler.gather(partial(ask, end) for end in sorted(ends))
        return unmoved
