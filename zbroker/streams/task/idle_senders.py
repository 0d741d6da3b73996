"""Event time behind a `.key()` while no records come, without a write.

A sender whose inputs have all fallen silent commits a `Rest` with one last marker. It promises to send nothing before
some event time, for as long as the application's partitions that feed it end where they do. Its receivers look at these
partitions in each tick, and move its clock as it would itself. That also holds while the sender is dead: there is
nothing for it to do.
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
from zbroker.streams.task.progress import PartitionEnd, Rest, TaskSettings
from zbroker.streams.task.scheduler import TOPIC_GONE, Scheduler


class RestingSenders:
    """Moves the clocks of those senders to a repartition topic that rest. `logs` is the senders' commit log."""

    def __init__(self, scheduler: Scheduler, processor: Processor, source: Input, logs: messages.Topic) -> None:
        self._scheduler, self._processor, self._source = scheduler, processor, source
        self._logs = {
            sender_name(source.name, task): RemotePartition(scheduler, logs, task)
            for task in range(len(logs.partitions))
        }
        self._rests: dict[str, tuple[int, Rest | None]] = {}
        """For each sender, the serial number of its last batch and the promise that came with it."""
        self._topics: dict[str, messages.Topic] = {}
        self._described: tuple[int, set[str]] = (-1, set())

    async def run(self, settings: TaskSettings) -> None:
        """Looks in each tick whether the senders that have said nothing still have nothing to do."""
        processor, clock = self._processor, self._scheduler.host.clock
        asked = clock()
        counted_to = dict.fromkeys(self._logs, asked)
        while True:
            newest = processor.watermarks.newest()
            await self._scheduler.sleep_until(asked + settings.tick)
            asked = clock()
            quiet = [name for name in self._logs if processor.heard_at[name] + settings.tick <= asked]
            if not quiet:
                continue
            await self._scheduler.gather(partial(self._load, name) for name in quiet)
            rests = {name: rest for name in quiet if (rest := self._rests[name][1]) is not None}
            unmoved = await self._unmoved({end for rest in rests.values() for end in rest.ends})
            for name, rest in rests.items():
                if not unmoved.issuperset(rest.ends):
                    self._rests[name] = self._rests[name][0], None
                    processor.rests.pop(name, None)
                elif self._rests[name][0] == self._serial(name):
                    seconds = asked - max(counted_to[name], processor.heard_at[name])
                    counted_to[name] = asked
                    processor.on_rest(name, rest, settings.silence_of(seconds), newest, asked)

    def _serial(self, name: str) -> int:
        return self._source.position.serials.get(self._logs[name].number, (-1, -1))[0]

    async def _load(self, name: str) -> None:
        """Reads a sender's promise once after each of its batches. It counts when its marker has been processed."""
        serial = self._serial(name)
        if name not in self._rests or self._rests[name][0] != serial:
            rest = (await read_progress(self._logs[name])).rest
            self._rests[name] = serial, rest if rest is not None and rest.serial < serial else None

    async def _unmoved(self, ends: Collection[PartitionEnd]) -> set[PartitionEnd]:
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
