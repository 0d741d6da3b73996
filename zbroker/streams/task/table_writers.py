"""Lets a task that joins a stream with a table wait for the pipelines of the same app that fill this table.

For example, one pipeline cleans the topic `raw_prices` into the table `prices`, and another joins `orders` with
`prices`. A user sends a price and then an order. Both pipelines run at once, so the order could be joined before the
price has reached the table. To prevent that, the joining task holds fetched orders back, and calls
`TableWriter.catch_up`. That returns when the writing pipeline has processed all that is in its inputs now, and has
delivered the results.

The writer's tasks may run in other workers. So their progress is read from their commit logs, stage by stage.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.input import FETCH_WAIT_MS
from zbroker.streams.task.partition import RemotePartition, partitions_of
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline, Stage

Ends = dict[tuple[str, int], int]
"""Offsets by topic id and partition."""


def table_writers(pipelines: Sequence[Pipeline], stage: Stage) -> list[Pipeline]:
    """The pipelines whose records reach a stage's tables; writers come before their readers.

    A pipeline that may itself wait for the stage is left out, or the two would wait for each other for ever.
    """
    tables = {planned.topic for planned in stage.inputs if planned.is_table}
    return [
        writer
        for writer in _upstream(pipelines, tables, {stage.pipeline})
        if stage.pipeline not in _upstream(pipelines, {one.topic for one in writer.sources if one.is_table}, {writer})
    ]


def _upstream(pipelines: Sequence[Pipeline], topics: set[str], seen: set[Pipeline]) -> list[Pipeline]:
    found = []
    for writer in pipelines if topics else ():
        if writer not in seen and topics & writer.outputs:
            seen.add(writer)
            found += [*_upstream(pipelines, {source.topic for source in writer.sources}, seen), writer]
    return found


class TableWriter:
    """A pipeline that fills a table."""

    def __init__(self, scheduler: Scheduler, pipeline: Pipeline) -> None:
        self.name = pipeline.name
        self._scheduler, self._pipeline = scheduler, pipeline
        self._reached: Ends | None = None

    async def catch_up(self) -> None:
        """Returns when the records that are in its inputs now are processed, and their results are delivered."""
        ends = await self._ends([source.topic for source in self._pipeline.sources if not source.is_table])
        if ends != self._reached:
            for stage in self._pipeline.stages:
                await self._wait_for_stage(stage)
            self._reached = ends

    async def _ends(self, topics: list[str]) -> Ends:
        partitions = await partitions_of(self._scheduler, sorted(set(topics)))
        ends = await self._scheduler.gather(partition.offsets for partition in partitions)
        return {(one.topic.topic_id, one.number): end.offset for one, end in zip(partitions, ends, strict=True)}

    async def _wait_for_stage(self, stage: Stage) -> None:
        ends = await self._ends([planned.topic for planned in stage.inputs if not planned.is_table])
        logs = await partitions_of(self._scheduler, [stage.commit_log])
        shares = [{at: end for at, end in ends.items() if at[1] % len(logs) == log.number} for log in logs]
        await self._scheduler.gather(partial(_wait_for_task, *task) for task in zip(logs, shares, strict=True))


async def _wait_for_task(log: RemotePartition, ends: Ends) -> None:
    """Waits until a task has committed positions at some ends, and has delivered the results up to that commit."""

    def has_read(progress: Progress) -> bool:
        reached: Ends = {}
        for position in progress.positions.values():  # a stage may read a topic twice
            partition = position.topic_id, position.partition
            reached[partition] = min(position.offset, reached.get(partition, position.offset))
        return all(reached.get(partition, 0) >= end for partition, end in ends.items())

    if queued := _queued(await _commit_where(log, has_read)):
        await _commit_where(log, lambda progress: not queued & _queued(progress))


def _queued(progress: Progress) -> set[int]:
    """The commits whose results are not delivered."""
    return {undelivered.offset for output in progress.outputs.values() for undelivered in output.queue}


async def _commit_where(log: RemotePartition, holds: Callable[[Progress], bool]) -> Progress:
    """Waits until a task's last committed progress fulfils a condition, and returns that progress."""
    while True:
        end = (await log.offsets()).offset
        if holds(progress := await read_progress(log)):
            return progress
        await log.fetch(end, size=1, wait_ms=FETCH_WAIT_MS)
