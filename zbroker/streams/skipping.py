"""Finds what `zbroker app skip` has to give up so that a stopped app can go on. It only reads.

A task stops rather than lose anything silently. It commits the reason, and stops again at each start until the cause is
corrected or the user decides to give something up. This module returns for each task the records that the command
appends to the task's commit log, as that decision. There are three reasons:

- A record has raised an exception. The task skips that record.
- Input was deleted before the task had processed it. An app ends with the first task that fails, but such input is
  usually gone from all partitions of a topic, and each would stop the app in turn. So if it has stopped one task, all
  tasks skip what is deleted by now.
- Records were erased from an input, and the task could not remove them from its state or results. All tasks then accept
  their results as they are, for the erasures that any task could not follow.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

import msgspec

from zbroker.errors import Forbidden
from zbroker.protocol import messages
from zbroker.streams.task.commit_log import ACCEPTED, DELETED, SKIP, read_progress
from zbroker.streams.task.partition import RemotePartition, describe, partitions_of
from zbroker.streams.task.progress import InputOffset, Position, Progress
from zbroker.streams.task.restored_inputs import carry_position
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import is_app_topic


class TaskSkip(NamedTuple):
    """What one task gives up: the records for its commit log, and a sentence for each loss."""

    log: RemotePartition
    records: dict[bytes, bytes]
    reasons: list[str]


async def find_skips(scheduler: Scheduler, commit_logs: list[str]) -> list[TaskSkip]:
    """Returns the tasks of an app that have something to give up."""
    tasks = [(log, await read_progress(log)) for log in await partitions_of(scheduler, commit_logs)]
    inputs = _Inputs(scheduler)
    has_lost_input = any([await inputs.has_stopped(progress) for _, progress in tasks])
    accepted = sorted({one.erasure for _, progress in tasks for one in progress.unfollowed.values()})
    skips = []
    for log, progress in tasks:
        deleted = await inputs.find_deleted(progress.positions) if has_lost_input else {}
        skip = TaskSkip(log, {}, [])
        if accepted:
            skip.records[ACCEPTED] = msgspec.msgpack.encode(accepted)
            skip.reasons.extend(one.sentence for one in progress.unfollowed.values())
        if deleted:
            skip.records[DELETED] = msgspec.msgpack.encode(deleted)
        if progress.skip is not None:
            skip.records[SKIP] = msgspec.msgpack.encode(progress.skip)
            skip.reasons.append(progress.error)
            deleted.pop(progress.skip.name, None)
        skip.reasons.extend(inputs.describe_loss(progress.positions[name], start) for name, start in deleted.items())
        if skip.records:
            skips.append(skip)
    return skips


class _Inputs:
    """Where an app's input partitions begin now. Each partition is asked once."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._topics: dict[str, messages.Topic | None] = {}
        self._starts: dict[tuple[str, int], InputOffset] = {}

    async def has_stopped(self, progress: Progress) -> bool:
        """Returns whether deleted input has stopped a task."""
        skip = progress.skip
        if skip is None or skip.kind != "input" or skip.name not in progress.positions:
            return False
        return bool(await self.find_deleted({skip.name: progress.positions[skip.name]}))

    async def find_deleted(self, positions: Mapping[str, Position]) -> dict[str, InputOffset]:
        """Returns the partition's start for each position whose next record is gone."""
        deleted = {}
        for name, position in positions.items():
            start = await self._start_of(position.topic, position.partition)
            topic = self._topics[position.topic]
            if start is not None and topic is not None and carry_position(position, topic).is_before(start):
                deleted[name] = start
        return deleted

    def describe_loss(self, position: Position, start: InputOffset) -> str:
        """Returns a sentence about a result of `find_deleted`."""
        topic = self._topics[start.topic]
        assert topic is not None
        position = carry_position(position, topic)
        partition = f"{start.topic}/{start.partition}"
        if position.topic_id != start.topic_id:
            return f"the topic of {partition} was {'restored' if topic.restored_from else 'deleted and created again'}"
        return f"offsets {position.offset} to {start.offset - 1} of {partition} were deleted"

    async def _start_of(self, name: str, number: int) -> InputOffset | None:
        if name not in self._topics:
            self._topics[name] = await self._find_topic(name)
        topic = self._topics[name]
        if topic is None or not 0 <= number < len(topic.partitions):
            return None
        if (name, number) not in self._starts:
            ends = await RemotePartition(self._scheduler, topic, number).offsets()
            self._starts[name, number] = InputOffset(name, topic.topic_id, number, ends.log_start_offset)
        return self._starts[name, number]

    async def _find_topic(self, name: str) -> messages.Topic | None:
        if is_app_topic(name):  # the app itself deletes what it has processed
            return None
        try:
            topic = (await describe(self._scheduler, [name])).get(name)
        except Forbidden:  # a user with rights on the app alone can still skip what has stopped it
            return None
        return None if topic is None or topic.restoring else topic
