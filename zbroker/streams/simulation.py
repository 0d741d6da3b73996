"""`App.simulate`: the real tasks over topics in memory, with a clock that stands still until the test advances it."""

from __future__ import annotations

import contextlib
import secrets
import weakref
from collections import Counter, deque
from collections.abc import Callable, Coroutine, Mapping, Sequence
from datetime import datetime
from functools import partial
from typing import Any, Self, TypeVar

import msgspec

from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.client.runner import OnReply
from zbroker.client.serializers import checked_headers
from zbroker.errors import InvalidApp, UnknownPartition, UnknownTopic
from zbroker.formats.row_versions import newest_versions, without_row
from zbroker.protocol import messages
from zbroker.protocol.batch import Buffer, encode_batch
from zbroker.streams.arrivals import Arrivals
from zbroker.streams.events import key_bytes
from zbroker.streams.functions import event_time
from zbroker.streams.memory_broker import MemoryBroker, MemoryLog
from zbroker.streams.operators.base import Job
from zbroker.streams.state_store import LocalStore
from zbroker.streams.state_view import StateView, key_text
from zbroker.streams.tables import table_topics
from zbroker.streams.task.edits import check_borders, check_state, is_unused
from zbroker.streams.task.progress import TaskSettings, failure
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.task.sink import to_json
from zbroker.streams.task.task_manager import TaskManager
from zbroker.streams.topology import Pipeline, Stage, is_app_topic
from zbroker.streams.windows import Duration, milliseconds
from zbroker.streams.worker.host import JobRunner, log
from zbroker.streams.worker.registry import PipelineEntry, check_flaw, internal_topics, started
from zbroker.streams.worker.sqlite_store import SqliteStore

START = 1_767_225_600_000
"""The simulated clock's first time: 2026-01-01 00:00 UTC."""
TICKS_IN_FULL = 30
"""So many ticks at the end of `advance` are simulated one by one. The clock jumps over the time before them."""

T = TypeVar("T")


class MemoryHost:
    """A `Host` whose requests wait in a queue until the simulation delivers them."""

    name = "simulation"

    def __init__(self, concurrency: int) -> None:
        self.seconds = 0.0
        self.arrivals = Arrivals(START, self.elapsed_ms)
        self.broker = MemoryBroker(self.arrivals.time_of, self.elapsed_ms)
        self.requests: deque[tuple[messages.Request, Buffer | None, OnReply]] = deque()
        self.warnings: list[str] = []
        self.stores: dict[str, LocalStore] = {}
        self.jobs = JobRunner(concurrency)

    def elapsed_ms(self) -> int:
        return round(self.seconds * 1000)

    def clock(self) -> float:
        return self.seconds

    def wall_time(self) -> int:
        return START + self.elapsed_ms()

    def submit(self, message: messages.Request, body: Buffer | None, on_reply: OnReply) -> None:
        self.requests.append((message, body, on_reply))

    def metadata_version(self) -> int:
        return self.broker.version

    def new_nonce(self) -> bytes:
        return secrets.token_bytes(16)

    def open_store(self, name: str) -> LocalStore:
        self.stores[name] = SqliteStore()
        return self.stores[name]

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        self.jobs.run(jobs)

    def warn(self, sentence: str) -> None:
        self.warnings.append(sentence)
        log.warning("%s", sentence)

    def call(self, function: Callable[[Scheduler], Coroutine[Any, Any, T]]) -> T:
        """Runs a coroutine that waits only for the broker's replies."""
        with contextlib.closing(Scheduler(self, patient=False)) as scheduler:
            results = scheduler.start(function)
            while scheduler.wake_at <= self.seconds:
                scheduler.step()
                while self.requests and scheduler.wake_at > self.seconds:
                    self.broker.handle(*self.requests.popleft())
        return results[0]


class AppSimulation:
    """Runs an app in a test, without a node and with a simulated clock. `App.simulate` creates it.

        test = app.simulate()
        test.send("orders", {"user": "ann", "amount": 5})
        test.crash()
        test.advance("2m")
        assert [record.value["spent"] for record in test.read("spent")] == [5]

    Every method that lets the app run raises `AppFailed` if a task stops, as `App.run` would.

    Attributes:
        warnings: the lines that the app has logged.
    """

    def __init__(
        self, pipelines: list[Pipeline], settings: TaskSettings, partitions: int | Mapping[str, int], tasks: int | None
    ) -> None:
        self.pipelines = pipelines
        self.host = MemoryHost(settings.concurrency)
        self.broker, self.warnings = self.host.broker, self.host.warnings
        self._settings = msgspec.structs.replace(settings, trusts_clock=True)
        self._read_to: Counter[tuple[str, int]] = Counter()
        self._unkeyed = 0
        self._wake_at = 0.0
        self._partitions = partitions
        self._tasks = tasks
        self._registry: dict[str, PipelineEntry] = {}
        self._used: set[str] = set()
        """The app's topics so far. One that a test has deleted is not made again."""
        self._resources = contextlib.ExitStack()
        weakref.finalize(self, self._resources.close)
        self.crash()

    @property
    def now(self) -> int:
        """The simulated time, in ms since the epoch. It begins at 2026-01-01 00:00 UTC."""
        return self.host.wall_time()

    def send(
        self, topic: str, value: Any, key: Any = None, *, timestamp: int | datetime | None = None,
        partition: int | None = None, headers: Any = (), run: bool = True,
        arrival: int | datetime | None = None,
    ) -> None:  # fmt: skip
        """Writes a record, and lets the app process it.

        Args:
            value: bytes and text are sent as they are, anything else as JSON. None is a tombstone.
            timestamp: the record's timestamp. Defaults to `now`.
            run: False only writes the record. Use False to build up a backlog, or to run the app one `step` at a time.
            arrival: the broker's time when the record arrives. Defaults to `now`, or to the record's time if that is
                later. Pass `arrival=test.now` with a later `timestamp` to simulate a device whose clock is fast.
        """
        count, key = len(self._logs(topic)), key_bytes(key)
        if partition is None:
            if key is None:
                partition = self._unkeyed % count
                self._unkeyed += 1
            else:
                partition = partition_of(key, count)
        if not 0 <= partition < count:
            raise UnknownPartition(
                f"topic {topic} has no partition {partition}; give it more with simulate(partitions=)"
            )
        at = self.now if timestamp is None else event_time(timestamp)
        record = (0, key, value.encode() if isinstance(value, str) else to_json(value), checked_headers(headers))
        batch = encode_batch([record], base_timestamp=at, max_timestamp=at)
        self.broker.append(topic, partition, batch, None if arrival is None else event_time(arrival))
        if run:
            self.run()

    def read(self, topic: str) -> list[Record]:
        """Returns a topic's new records since the previous `read` of the topic, ordered by partition.

        Keys are text, and values are decoded from JSON. A key or value that cannot be decoded is returned as bytes.
        A window's result occurs again for each correction; `rows` returns only the newest version.
        """
        return list(map(_decoded, self._records(topic, self._read_to)))

    def rows(self, topic: str) -> list[Record]:
        """Returns each present row of a topic once: the topic's records without the results that were replaced.

        It covers the whole topic at every call, and does not affect `read`. Records are ordered and decoded as there.
        """
        return list(map(_decoded, newest_versions(self._records(topic, Counter()))))

    def _records(self, topic: str, positions: Counter[tuple[str, int]]) -> list[Record]:
        """Returns a topic's records from `positions` on, and moves those positions to the end."""
        if self.manager.error is None:
            self.run()
        found = []
        for number, partition in enumerate(self._logs(topic)):
            place = self.broker.topics[topic].topic_id, number
            for batch in partition.batches[partition.index_of(positions[place]) :]:
                for offset, record in zip(*batch.records(0), strict=True):
                    at = batch.header.base_timestamp + record.timestamp_delta
                    found.append(Record(topic, number, offset, at, record.key, record.value, record.headers))
            positions[place] = partition.end
        return found

    def state(self, name: str) -> StateView:
        """Returns a view of the committed state, like `App.state`."""

        def open_stores(stage: Stage) -> contextlib.nullcontext[list[LocalStore]]:
            self.run()
            tasks = range(len(self.broker.logs[stage.commit_log]))
            return contextlib.nullcontext([self.host.stores[f"{stage.name}-{task}"] for task in tasks])

        return StateView(self.pipelines, name, open_stores)

    def advance(self, duration: Duration) -> None:
        """Advances the clock without new records.

        Once the app's `idle` time has passed, event time advances too, so windows close and timers fire.
        """
        end = self.host.seconds + milliseconds("advance", duration) / 1000
        self._repeat(self._step)
        while self.host.seconds < end:
            self.host.seconds = min(end, max(self._wake_at, end - TICKS_IN_FULL * self._settings.tick))
            self._repeat(self._step)

    def finish(self) -> None:
        """Ends the input, as `App.run(until_end=True)` does: all windows close."""
        self._start(msgspec.structs.replace(self._settings, until_end=True))
        self.run()
        while not self.manager.is_done:
            self.host.seconds = self._wake_at
            self.run()
        self.crash()

    def crash(self) -> None:
        """Kills the worker, and starts a new worker with an empty disk. Requests that were sent still arrive."""
        self._start(self._settings)

    def step(self) -> bool:
        """Runs one step: the app sends its next requests, and the simulated broker handles one request.

        Returns False if there is nothing to do.
        """
        return self._step() or self._hurry()

    def _hurry(self) -> bool:
        """Has tasks commit without waiting for `commit_interval`, so that a test sees what its records have caused."""
        hurried = [task.hurry() for task in self.manager.tasks.values()]
        return any(hurried)

    def _step(self) -> bool:
        self._wake_at = self.manager.step()
        if self.manager.is_done and self.manager.error is not None:
            raise self.manager.error
        if self.host.requests:
            self.broker.handle(*self.host.requests.popleft())
            return True
        return self._wake_at <= self.host.seconds

    def run(self) -> None:
        """Runs the app until it has nothing more to do, without advancing the clock."""
        self._repeat(self.step)

    def _repeat(self, step: Callable[[], bool]) -> None:
        while step():
            while self.host.requests:
                self.broker.handle(*self.host.requests.popleft())

    def close(self) -> None:
        """Frees the simulation's files and threads now, instead of at garbage collection."""
        self._resources.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _start(self, settings: TaskSettings) -> None:
        self.close()
        self.host.arrivals.expect(self.pipelines, settings.future)
        self.manager = TaskManager(self.pipelines, self.host, settings, {})
        self._resources.callback(self.host.jobs.close)
        self._resources.callback(self.manager.close)
        try:
            self._register()
        except InvalidApp as error:
            self.manager.error = failure(str(error))
            self.manager.stop()
            return
        logs = [stage.commit_log for pipeline in self.pipelines for stage in pipeline.stages]
        self.manager.assign({(name, task) for name in logs for task in range(len(self.broker.logs[name]))})

    def _register(self) -> None:
        """Refuses an edit of `pipelines` that a real worker refuses, and makes the topics that are new."""
        for pipeline in self.pipelines:
            if (known := self._registry.get(pipeline.name)) is not None:
                self._check_edit(pipeline, known)
            check_flaw(pipeline, self._registry.get(pipeline.name), self.broker.topics)
        tables = table_topics(self.pipelines)
        for name in sorted({name for pipeline in self.pipelines for name in pipeline.topics} - self._used):
            self._used.add(name)
            count = self._partitions if isinstance(self._partitions, int) else self._partitions.get(name, 1)
            self.broker.create_topic(name, partitions=count, **tables.get(name, {}))
        for pipeline in self.pipelines:
            entry = self._registry.get(pipeline.name) or self._create(pipeline)
            self._registry[pipeline.name] = started(entry, pipeline)

    def _check_edit(self, pipeline: Pipeline, known: PipelineEntry) -> None:
        """Raises `InvalidApp` for an edit that does not fit the state, or discards a pipeline that is unused."""
        try:
            check_state(pipeline, known.stages, known.outlines, known.owner)
        except InvalidApp:
            if not self.host.call(partial(is_unused, pipeline.app, pipeline.name, known.stages, known.starts)):
                raise
            del self._registry[pipeline.name]
            for name in known.topics:
                del self.broker.topics[name], self.broker.logs[name]
            return
        if started(known, pipeline) != known:
            self.host.call(partial(check_borders, pipeline, known.outlines))

    def _create(self, pipeline: Pipeline) -> PipelineEntry:
        counts = {name: len(logs) for name, logs in self.broker.logs.items()}
        made = {}
        for name, topic_settings in internal_topics(pipeline, counts, self._tasks).items():
            self.broker.create_topic(name, **topic_settings)
            made[name] = self.broker.topics[name].topic_id, len(self.broker.logs[name])
        return PipelineEntry(self.host.name, pipeline.fingerprints, made, {})

    def _logs(self, topic: str) -> list[MemoryLog]:
        if topic not in self.broker.logs:
            known = ", ".join(name for name in self.broker.logs if not is_app_topic(name))
            raise UnknownTopic(f"the app does not use a topic {topic!r}; it uses: {known}", topic=topic)
        return self.broker.logs[topic]


def _decoded(record: Record) -> Record:
    return msgspec.structs.replace(
        record, key=key_text(record.key), value=_from_json(record.value), headers=without_row(record.headers)
    )


def _from_json(value: bytes | None) -> Any:
    try:
        return value and msgspec.json.decode(value)
    except (msgspec.DecodeError, UnicodeDecodeError):
        return value
