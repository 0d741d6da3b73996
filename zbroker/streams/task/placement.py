"""Notices keys that reach two tasks, each of which would have a part of their state.

A key's *home* is the task that zbroker's hash gives it. A key that reaches state elsewhere is a *stray*:

============================================ =================================================================
the operator's inputs                        a stray
============================================ =================================================================
come partly through `.key()`                 stops the task: that sends each key to its home
are all read directly                        is right if its producers agree, as Kafka's clients do with their
                                             own hash. It stops the task once it is found in a partition of
                                             another task, among the oldest or the newest records there
============================================ =================================================================
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from functools import partial

from zbroker.client.producer.partitioner import crc32
from zbroker.errors import AppFailed, DataDamaged, InvalidRecord, OffsetOutOfRange
from zbroker.protocol import messages
from zbroker.streams.events import Events
from zbroker.streams.task.partition import RemotePartition
from zbroker.streams.task.progress import Offsets, Progress, failure
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import SINK, Stage, StageInput

SEARCH_INTERVAL = 15.0
SAMPLE_RECORDS, SAMPLE_BYTES = 2000, 256 << 10
"""How much is read at each end of a partition."""
TASKS_A_SEARCH = 8
STRAYS_MAX = 10_000
STORED_MAX, STORED_KEY_MAX = 8, 80
"""The number and the length of the strays that an operator's next owner hears of."""


class Placement:
    """The strays of one task.

    Attributes:
        is_due: whether there are so many new strays that the next commit should wait for a `search`.
    """

    def __init__(
        self,
        stage: Stage,
        log: RemotePartition,
        topics: Mapping[str, messages.Topic],
        starts: Offsets,
        progress: Progress,
    ) -> None:
        self._stage, self._topics, self._starts, self._stored = stage, topics, starts, progress.strays
        self._task, self._tasks = log.number, len(log.topic.partitions)
        self._inputs = {
            step: inputs
            for step, inputs in _keyed_inputs(stage).items()
            if self._tasks > 1 and any(planned.source for planned in inputs)
        }
        self._strays = {step: set(self._stored.get(stage.steps[step].prefix, ())) for step in self._inputs}
        self._count = self._searched_at = self._searches = 0
        self._searched: dict[tuple[int, str], tuple[int, int]] = {}
        """For each operator and partition, its end and the count of strays at the last search there."""
        self.is_due = self.has_strays

    @property
    def has_strays(self) -> bool:
        """Whether there is something to search for."""
        return any(self._strays.values())

    def on_events(self, step: int, events: Events) -> None:
        """Notes the keys that reach a step. Raises `AppFailed` for one that is surely at the wrong task."""
        if step not in self._inputs:
            return
        known, task, tasks = self._strays[step], self._task, self._tasks
        new = [key for key in set(events.keys) - known if key is not None and crc32(key) % tasks != task]
        if not new:
            return
        new.sort()
        if any(planned.sender for planned in self._inputs[step]):
            origin = events.origins[events.keys.index(new[0])]
            found = f"key {new[0]!r} at {origin} is not in the partition where .key() sends the records that it meets"
            raise self._failure(step, found)
        if len(known) > STRAYS_MAX:
            known.clear()
        known.update(new)
        stored = self._stored.setdefault(self._stage.steps[step].prefix, [])
        stored += [key for key in new if len(key) <= STORED_KEY_MAX and key not in stored][: STORED_MAX - len(stored)]
        self._count += len(new)
        self.is_due |= self._count > self._searched_at * 5 // 4

    async def search(self, scheduler: Scheduler) -> None:
        """Raises `AppFailed` if a stray is found in the input of another task."""
        self.is_due, self._searched_at, self._searches = False, self._count, self._searches + 1
        await scheduler.gather(
            partial(self._search_in, step, RemotePartition(scheduler, self._topics[name], number))
            for step, strays in self._strays.items()
            if strays
            for task in self._other_tasks(strays)
            for name in sorted({planned.topic for planned in self._inputs[step]})
            for number in range(task, len(self._topics[name].partitions), self._tasks)
        )

    def _other_tasks(self, strays: set[bytes]) -> list[int]:
        """The homes of some strays, and other tasks in turn."""
        homes = [crc32(key) % self._tasks for key in sorted(strays)[: TASKS_A_SEARCH // 2]]
        turn = [(self._searches * TASKS_A_SEARCH // 2 + step) % self._tasks for step in range(2 * TASKS_A_SEARCH)]
        return [task for task in dict.fromkeys(homes + turn) if task != self._task][:TASKS_A_SEARCH]

    async def _search_in(self, step: int, partition: RemotePartition) -> None:
        ends = await partition.offsets()
        if self._searched.get((step, partition.name)) == (ends.offset, self._count):
            return
        self._searched[step, partition.name] = ends.offset, self._count
        start = max(ends.log_start_offset, self._starts.get(partition.topic.topic_id, {}).get(partition.number, 0))
        keys: set[bytes | None] = set()
        for first in sorted({start, max(start, ends.offset - SAMPLE_RECORDS)} - {ends.offset}):
            with contextlib.suppress(OffsetOutOfRange, DataDamaged, InvalidRecord):  # for its own task to report
                for batch in (await partition.fetch(first, size=SAMPLE_BYTES))[1]:
                    keys.update(record.key for record in batch.records(first)[1])
        if both := self._strays[step] & keys:
            found = f"key {min(both)!r} comes to this task, and through {partition.name} also to task"
            raise self._failure(step, f"{found} {partition.number % self._tasks}")

    def _failure(self, step: int, found: str) -> AppFailed:
        changes = dict.fromkeys(way_to_route(planned) for planned in self._inputs[step] if planned.source)
        return failure(
            f"{found}, so its results would be wrong. That happens when a topic has got more partitions, or when "
            f"producers place keys in different ways, as Kafka's clients and zbroker's do; {', '.join(changes)}, and "
            "run the app with --afresh"
        )


def way_to_route(planned: StageInput) -> str:
    """Returns the change after which each of an input's keys reaches only the right task."""
    if planned.source and planned.source.is_rows:
        return f"write the present rows of {planned.topic} to a new topic with one kind of producer, read that topic"
    if planned.is_table or (planned.source and planned.source.was_table):
        return f'add broadcast=True to app.table("{planned.topic}")'
    return f'add .key() after app.stream("{planned.topic}")'


def _keyed_inputs(stage: Stage) -> dict[int, list[StageInput]]:
    """For each step that keeps state by key, the inputs that lead to it."""
    found: dict[int, list[StageInput]] = {}
    for planned in stage.inputs:
        step = SINK if planned.is_broadcast else planned.target
        while step != SINK:
            if stage.steps[step].step.is_keyed:
                found.setdefault(step, []).append(planned)
            step = stage.steps[step].target
    return found
