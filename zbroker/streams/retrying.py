"""Implements `zbroker app retry`: gives the records in an app's topics for errors back to the tasks they failed in.

The user runs it after correcting the program. Writing the records to their input topics again would give them to all
other readers too. So they are appended to the commit log of just the one task, in *parcels* of several records.
`retry_routes` decides which task that is.

With its results, the task commits how far it has got in each partition of the topic for errors (`task.retries`). So it
processes each record once, even if the command is interrupted and repeated. The command watches that progress, to send
only a limited amount ahead and to know when all is done. It reads the topics only up to where they ended at its start,
so a record that fails again waits for the next call.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import AsyncIterator, Mapping
from typing import NamedTuple

import msgspec

from zbroker.base.text import command_line
from zbroker.errors import InvalidApp, WaitTimedOut
from zbroker.shared.topics import app_errors
from zbroker.streams.retry_routes import CUT_SHORT, RESET, FailedRecord, InputPlace, KnownTask, Refusal, Route, Router
from zbroker.streams.task.commit_log import encode_records, read_progress
from zbroker.streams.task.failed_records import APP, split_headers
from zbroker.streams.task.partition import CATCH_UP_WAIT_MS, RemotePartition, max_batch, partitions_of
from zbroker.streams.task.retries import Parcel
from zbroker.streams.task.scheduler import Scheduler

PARCEL_BYTES = 256 << 10
"""The size at which a parcel is sent. Larger parcels need fewer requests, but a task decodes each as a whole."""
EVENT_OVERHEAD = 16
"""At least the bytes that an event's offset and framing add in a parcel."""
PARCEL_OVERHEAD = 1024
"""Bytes of a batch that are left for its header, the parcel's key and the name of the partition."""
AHEAD_BYTES = 4 << 20
"""How much may wait in a commit log. Whoever reads a task's progress has to search back through it."""
PATIENCE = 60.0
"""Seconds for which a task may take none of its records."""
POLL_INTERVAL = 0.2


class StageName(NamedTuple):
    """The owner of a commit log."""

    app: str
    pipeline: str
    stage: str


class UnusableRecords(msgspec.Struct, frozen=True):
    """Records that cannot be retried, for one reason.

    Attributes:
        pipeline: empty if it is not known.
        first: the first one's place in the topic for errors, as `TOPIC/PARTITION, offset N`.
    """

    pipeline: str
    reason: str
    count: int
    first: str


class _Postbox:
    """Collects the records for one task into parcels, and appends these to the task's commit log."""

    def __init__(self, scheduler: Scheduler, task: KnownTask, log: RemotePartition) -> None:
        self._scheduler = scheduler
        self._task = task
        self._log = log
        self._parcel = Parcel("", [])
        self._size = 0
        self._ahead = 0
        self._goals: dict[str, int] = {}

    async def add(self, partition: str, offset: int, route: Route) -> bool:
        """Adds an event. Returns False if it is too large for the commit log."""
        size = len(msgspec.msgpack.encode(route.event)) + EVENT_OVERHEAD
        room = max_batch(self._log.topic) - PARCEL_OVERHEAD
        if size > room:
            return False
        if partition != self._parcel.partition or self._size + size > min(room, PARCEL_BYTES):
            await self.send()
            self._parcel.partition = partition
        self._parcel.events.append((offset, route.event))
        self._size += size
        return True

    async def send(self) -> None:
        """Appends the events that were added."""
        parcel = self._parcel
        if not parcel.events:
            return
        if self._ahead > AHEAD_BYTES:
            await self.wait()
        batch = encode_records({parcel.key: msgspec.msgpack.encode(parcel)})
        await self._log.writer().append(batch)
        self._goals[parcel.partition] = parcel.events[-1][0] + 1
        self._ahead += self._size
        self._size = 0
        parcel.events.clear()

    async def wait(self) -> None:
        """Waits until the task has processed all that was sent."""
        clock = self._scheduler.host.clock
        reached: dict[str, int] = {}
        deadline = clock() + PATIENCE
        while any(reached.get(partition, 0) < goal for partition, goal in self._goals.items()):
            if clock() > deadline:
                raise WaitTimedOut(
                    f"task {self._task.stage}/{self._task.number} has taken no record for {PATIENCE:.0f} s; see "
                    f"`{command_line('app show', self._task.app)}`, and repeat this command once the task runs"
                )
            await self._scheduler.sleep(POLL_INTERVAL)
            retried = (await read_progress(self._log)).retried
            if retried != reached:
                reached = retried
                deadline = clock() + PATIENCE
        self._ahead = 0


class Retry:
    """One run of the command.

    Args:
        pipeline: the only pipeline whose records are retried; None for all.
        stages: those of all apps, by their commit logs.

    Attributes:
        given: how many records each pipeline has been given.
    """

    def __init__(self, app: str, pipeline: str | None, stages: Mapping[str, StageName]) -> None:
        self.given: Counter[str] = Counter()
        self._app = app
        self._pipeline = pipeline
        self._stages = stages
        self._refusals: dict[Refusal, UnusableRecords] = {}
        self._postboxes: dict[tuple[str, int], _Postbox] = {}

    @property
    def unusable(self) -> list[UnusableRecords]:
        """The records that cannot be retried."""
        return list(self._refusals.values())

    async def run(self, scheduler: Scheduler) -> None:
        """Gives the records to their tasks, and waits until these have processed them."""
        own = await self._read_tasks(scheduler, own=True)
        if any(task.progress.counts.failed and not task.progress.life for task, _ in own):
            raise InvalidApp(f"app {self._app} runs with an earlier version of zbroker; start it with this version")
        self._postboxes = {(task.stage, task.number): _Postbox(scheduler, task, log) for task, log in own}
        tasks = [task for task, _ in own]
        has_unmarked = any(task.unmarked_failed for task in tasks)
        if has_unmarked:
            tasks += [task for task, _ in await self._read_tasks(scheduler, own=False)]
        topics = sorted({topic for task, _ in own for topic in task.progress.error_topics})
        # All ends come first, since a record that fails again is appended to these topics.
        ends = {part: (await part.offsets()).offset for part in await partitions_of(scheduler, topics)}
        for topic in topics:
            parts = {part: end for part, end in ends.items() if part.topic.name == topic}
            router = Router(self._app, topic, tasks, await _count_copies(parts) if has_unmarked else Counter())
            for part, end in parts.items():
                await self._give(part, end, router)
        for postbox in self._postboxes.values():
            await postbox.send()
        for postbox in self._postboxes.values():
            await postbox.wait()

    async def _read_tasks(self, scheduler: Scheduler, *, own: bool) -> list[tuple[KnownTask, RemotePartition]]:
        names = [name for name, stage in self._stages.items() if (stage.app == self._app) == own]
        logs = await partitions_of(scheduler, names) if names else []
        return [(KnownTask(*self._stages[log.topic.name], log.number, await read_progress(log)), log) for log in logs]

    async def _give(self, part: RemotePartition, end: int, router: Router) -> None:
        # A restore keeps the offsets, and gives the topic another id.
        first_id = part.topic.ancestors[0].topic_id if part.topic.ancestors else part.topic.topic_id
        name = f"{first_id}/{part.number}"
        async for offset, record in _failed_records(part, end):
            found = router.route(record)
            if isinstance(found, Refusal):
                self._refuse(found, part, offset)
            elif found is not None and self._is_wanted(found.task, name, offset):
                if await self._postboxes[found.task.stage, found.task.number].add(name, offset, found):
                    self.given[found.task.pipeline] += 1
                else:
                    self._refuse(Refusal(found.task.pipeline, CUT_SHORT), part, offset)

    def _is_wanted(self, task: KnownTask, partition: str, offset: int) -> bool:
        return self._pipeline in (None, task.pipeline) and offset >= task.progress.retried.get(partition, 0)

    def _refuse(self, refusal: Refusal, part: RemotePartition, offset: int) -> None:
        if refusal.reason == RESET and part.topic.name == app_errors(self._app):
            return  # the pipeline has begun again, and this record would fail each retry, since it never expires
        if self._pipeline is None or refusal.pipeline in ("", self._pipeline):
            known = self._refusals.get(refusal) or UnusableRecords(*refusal, 0, f"{part.name}, offset {offset}")
            self._refusals[refusal] = msgspec.structs.replace(known, count=known.count + 1)


async def _count_copies(ends: Mapping[RemotePartition, int]) -> Counter[InputPlace]:
    copies: Counter[InputPlace] = Counter()
    for part, end in ends.items():
        async for _, record in _failed_records(part, end):
            if record.headers.place is not None and APP not in record.headers.added:
                copies[record.headers.place] += 1
    return copies


async def _failed_records(part: RemotePartition, end: int) -> AsyncIterator[tuple[int, FailedRecord]]:
    """Yields the records that apps have set aside in a partition, with their offsets."""
    # Not `RemotePartition.read`, whose function cannot wait, as the caller does for the tasks.
    first = (await part.offsets()).log_start_offset
    while first < end:
        reply, batches = await part.fetch(first, wait_ms=CATCH_UP_WAIT_MS)
        for batch in batches:
            header = batch.header
            for offset, record in zip(*batch.records(first), strict=True):
                if offset < end and (headers := split_headers(record.headers)):
                    timestamp = header.base_timestamp + record.timestamp_delta
                    yield offset, FailedRecord(record.key, record.value, timestamp, header.append_time, headers)
        first = reply.next_offset
