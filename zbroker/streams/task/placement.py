"""Stops a task if one of its keys also reaches another task, since each would have only a part of the key's state.

A window or a join keeps state by key, and is right only if all records of a key reach one task. Without `.key()`, the
producers decide that, by the partition that they choose. They may disagree: Kafka's clients hash keys differently from
zbroker's, and a key moves when its topic gets more partitions. The results would then be wrong without any error.

A key's *home* is the task that zbroker's hash gives it. A key that reaches state in another task is *misplaced*. That
alone need not be a fault:

============================================ =================================================================
the operator's inputs                        a misplaced key
============================================ =================================================================
come partly through `.key()`                 stops the task, since `.key()` sends the key's other records home
are all read directly                        is right if its producers agree, as Kafka's clients do with their
                                             own hash. It stops the task once it is found in a partition of
                                             another task, among the oldest or the newest records there
============================================ =================================================================

For example, the key `a` has its home in task 0, and task 1 gets it from partition 1. Task 1 then reads samples of
partition 0. If `a` is there too, the task stops. If not, it goes on, and searches again later.

The search reads only samples, so it can miss a fault, but it reports none without having seen the key in both places. A
few misplaced keys are stored (`Progress.strays`), so that the task's next owner goes on searching.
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
"""Seconds between two searches while the task has misplaced keys."""
SAMPLE_RECORDS, SAMPLE_BYTES = 2000, 256 << 10
"""How much is read at each end of a partition."""
TASKS_A_SEARCH = 8
"""The most other tasks whose partitions one search reads."""
MISPLACED_MAX = 10_000
"""With more misplaced keys than this in memory, an operator forgets them and collects new ones."""
STORED_MAX, STORED_KEY_MAX = 8, 80
"""How many misplaced keys of an operator are stored, and their greatest length in bytes."""


class Placement:
    """The misplaced keys of one task.

    Attributes:
        is_due: whether the next commit should wait for a `search`. That is so at the first misplaced key, and whenever
            their number has grown by a quarter, so that searches become rare if all keys are placed by another hash.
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
        self._misplaced = {step: set(self._stored.get(stage.steps[step].prefix, ())) for step in self._inputs}
        self._count = self._searched_at = self._searches = 0
        self._searched: dict[tuple[int, str], tuple[int, int]] = {}
        """For each operator and partition, its end and the count of misplaced keys at the last search there."""
        self.is_due = self.has_misplaced_keys

    @property
    def has_misplaced_keys(self) -> bool:
        """Whether there is something to search for."""
        return any(self._misplaced.values())

    def on_events(self, step: int, events: Events) -> None:
        """Checks the keys that reach a step. Raises `AppFailed` for one that is surely at the wrong task."""
        if step not in self._inputs:
            return
        known, task, tasks = self._misplaced[step], self._task, self._tasks
        new = [key for key in set(events.keys) - known if key is not None and crc32(key) % tasks != task]
        if not new:
            return
        new.sort()
        if any(planned.sender for planned in self._inputs[step]):
            origin = events.origins[events.keys.index(new[0])]
            found = f"key {new[0]!r} at {origin} is not in the partition where .key() sends the records that it meets"
            raise self._failure(step, found)
        if len(known) > MISPLACED_MAX:
            known.clear()
        known.update(new)
        stored = self._stored.setdefault(self._stage.steps[step].prefix, [])
        stored += [key for key in new if len(key) <= STORED_KEY_MAX and key not in stored][: STORED_MAX - len(stored)]
        self._count += len(new)
        self.is_due |= self._count > self._searched_at * 5 // 4

    async def search(self, scheduler: Scheduler) -> None:
        """Raises `AppFailed` if a misplaced key is found in the input of another task."""
        self.is_due, self._searched_at, self._searches = False, self._count, self._searches + 1
        await scheduler.gather(
            partial(self._search_in, step, RemotePartition(scheduler, self._topics[name], number))
            for step, keys in self._misplaced.items()
            if keys
            for task in self._other_tasks(keys)
            for name in sorted({planned.topic for planned in self._inputs[step]})
            for number in range(task, len(self._topics[name].partitions), self._tasks)
        )

    def _other_tasks(self, keys: set[bytes]) -> list[int]:
        """Returns the tasks to search: the homes of some misplaced keys, and others that change with each search."""
        homes = [crc32(key) % self._tasks for key in sorted(keys)[: TASKS_A_SEARCH // 2]]
        others = [(self._searches * TASKS_A_SEARCH // 2 + step) % self._tasks for step in range(2 * TASKS_A_SEARCH)]
        return [task for task in dict.fromkeys(homes + others) if task != self._task][:TASKS_A_SEARCH]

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
        if both := self._misplaced[step] & keys:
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
