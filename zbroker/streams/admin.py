"""Manages stream apps from outside, for `zbroker app list`, `show`, `skip`, `retry` and `reset`.

It needs neither an app's program nor a connection to its workers, since all that it has to know is in the cluster. An
app's *registry*, an internal topic, lists its pipelines and their stages. Each task's commit log has the task's
*progress*: its input positions, its counters and its last error. The app's consumer group shows the workers. A command
that changes a task, such as `skip`, appends a record to the task's commit log, where the task finds it. The lag
comes from the ends of the input topics. Only `retry` needs running workers, since they process the records.

The app's own user can write anything into those topics. So what is read from them is limited in size, and an app that
cannot be read does not keep the others from being listed.

A reset or a deletion removes the app's internal topics, and is refused while workers run. `reset_risks` says beforehand
why the results might then be wrong, for example because an input has expired. It judges by each pipeline's *footprint*:
the topics that it has read and written, and whether it has state.
"""

from __future__ import annotations

import contextlib
import shutil
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice
from typing import TypeVar

import msgspec

from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.records import APP_NOTES, GroupDescription, TopicDescription
from zbroker.errors import (
    ClientClosed,
    InvalidApp,
    KeyRefused,
    UnknownGroup,
    UnknownPartition,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.protocol.unreadable import VOID
from zbroker.streams.reset_risks import Footprint, describe_risks
from zbroker.streams.retrying import POLL_INTERVAL, Retry, StageName, UnusableRecords
from zbroker.streams.skipping import find_skips
from zbroker.streams.task.commit_log import read_progress, read_progress_as
from zbroker.streams.task.partition import RemotePartition, describe, partitions_of
from zbroker.streams.task.progress import Destination, InputOffset, Offsets, ProgressSummary
from zbroker.streams.task.restored_inputs import carry_offsets
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import check_app_name, commit_log_topic, internal_topic, is_app_topic
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.registry import (
    REGISTRY,
    PipelineEntry,
    find_partition,
    read_registry,
    retire_writers,
    write_record,
)
from zbroker.streams.worker.worker import state_folder

MARKERS_MAX = 1000
"""Up to this lag, a repartition topic is read, so that the markers with watermarks do not count as lag."""
POSITIONS_BYTES_MAX, TEXT_MAX = 1 << 20, 8000
"""The most that is decoded of a field of a task's progress: of its positions or outputs, and of any other field."""
INPUTS_MAX, READS_MAX = 1000, 32
"""The most topics that are listed for a task, and the most inputs of a task that may be the same partition."""

DRAIN_TIMEOUT = 10.0
"""Seconds for which a retry waits for later stages, which may never be without a lag."""

T = TypeVar("T")


class TaskDescription(msgspec.Struct, frozen=True):
    """A task as of its last commit.

    Attributes:
        worker: machine and process id; None if no worker has the task.
        lag: input records that are not processed; None if that is not known.
        watermark: ms since the epoch; None before the first record, and for a stage without time.
        error: the latest error; `stopped` says whether it has stopped the task.
        inputs: the topics that the task reads.
        late_topics, error_topics: those to which it writes late and failed records.
        rate: records a second, up to the last commit; 0 without a worker, and None if none is stored.
        window_clocks: each window of the stage, with the clock that it follows: `"key"` or `"shared"`.
        histories: each step that takes records in any order, with the time from which it still takes any record. The
            time is None until the step has used up the app's `history`.
        pipeline: the pipeline to which the stage belongs.
        outputs: the topics that the task writes.
    """

    stage: str
    task: int
    worker: str | None
    lag: int | None
    watermark: int | None
    processed: int
    written: int
    late: int
    failed: int
    state_keys: int
    state_bytes: int
    waiting: str
    error: str
    stopped: bool
    inputs: tuple[str, ...] = ()
    late_topics: tuple[str, ...] = ()
    error_topics: tuple[str, ...] = ()
    rate: int | None = None
    window_clocks: tuple[tuple[str, str], ...] = ()
    histories: tuple[tuple[str, int | None], ...] = ()
    pipeline: str = ""
    outputs: tuple[str, ...] = ()


def app_names(topics: Iterable[TopicDescription]) -> list[str]:
    """Returns the apps whose lists of pipelines are among some topics."""
    names = [topic.name for topic in topics if is_app_topic(topic.name)]
    return [app for name in names if name == internal_topic(app := name.split(".")[1], REGISTRY)]


def rules_of_steps(tasks: Sequence[TaskDescription]) -> Iterator[tuple[str, int]]:
    """Yields for each window and join a sentence on the records that it takes, and since which time, or else 0."""
    for stage in dict.fromkeys(task.stage for task in tasks):
        own = [task for task in tasks if task.stage == stage]
        horizons: dict[str, int] = {}
        for step, since in chain.from_iterable(task.histories for task in own):
            horizons[step] = max(horizons.get(step, 0), since or 0)
        for window, clock in max(task.window_clocks for task in own):
            if window not in horizons:
                clocks = "a clock for each key" if clock == "key" else "one clock for all keys"
                yield f"{stage}: {window} has {clocks}", 0
        for step, since in horizons.items():
            yield f"{stage}: {step} takes any record", since


class _MayBeUnreadable(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """Has the field `error`. As a keyword-only field of a base class, it comes after the fields of subclasses."""

    error: str = ""


class AppSummary(_MayBeUnreadable, frozen=True):
    """An app, as returned by `AppAdmin.apps`. `error` is empty unless its workers or pipelines cannot be read."""

    name: str
    workers: tuple[str, ...]
    pipelines: tuple[str, ...]


class AppDescription(AppSummary, frozen=True):
    """An app with its tasks. Each task is listed before the tasks that it sends records to."""

    tasks: tuple[TaskDescription, ...]


class PipelineRetry(msgspec.Struct, frozen=True):
    """How many records a pipeline has `retried`, and how many of any kind have `failed` or were `late` meanwhile."""

    pipeline: str
    retried: int
    failed: int
    late: int


class RetryResult(msgspec.Struct, frozen=True):
    """What `AppAdmin.retry` has done. `pipelines` are those that were given records."""

    pipelines: tuple[PipelineRetry, ...]
    unusable: tuple[UnusableRecords, ...]


class AppAdmin(StreamsClient):
    """An `Admin` that also manages stream apps.

        with AppAdmin("localhost:5550") as admin:
            print(sum(task.lag or 0 for task in admin.describe_app("spending").tasks))

    Its methods raise `InvalidApp` for an app that has never run.
    """

    def apps(self) -> list[AppSummary]:
        """Returns all apps, sorted by name. An app that cannot be read is listed with its `error`."""
        return [self._summary(name) for name in app_names(self.topics())]

    def _summary(self, name: str) -> AppSummary:
        workers: tuple[str, ...] = ()
        try:
            workers = _workers(self._group(check_app_name(name)))
            return AppSummary(name, workers, tuple(self._registry(name)))
        except (ClientClosed, KeyRefused):
            raise
        except ZBrokerError as error:
            return AppSummary(name, workers, (), error=str(error))

    def describe_app(self, name: str) -> AppDescription:
        """Returns an app's workers and tasks."""
        registry, group = self._registry(name), self._group(name)
        owners = {
            tuple(task): member.client for member in (group.members if group else ()) for task in member.assignment
        }
        stages = _stages(name, registry)
        pipelines = {stage: pipeline for pipeline, entry in registry.items() for stage in entry.stages}
        inputs: dict[str, messages.Topic] = {}

        async def describe_task(scheduler: Scheduler, log: RemotePartition) -> TaskDescription:
            progress, lag = ProgressSummary(), None
            places: list[InputOffset] = []
            outputs: dict[str, Destination] = {}
            late = failed = tuple[str, ...]()
            clocks: tuple[tuple[str, str], ...] = ()
            histories: tuple[tuple[str, int], ...] = ()
            try:
                progress = await read_progress_as(log, ProgressSummary)
                places = [*_decode(log, progress.positions, dict[str, InputOffset], POSITIONS_BYTES_MAX).values()]
                outputs = _decode(log, progress.outputs, dict[str, Destination], POSITIONS_BYTES_MAX)
                late = _decode(log, progress.late_topics, tuple[str, ...], TEXT_MAX)
                failed = _decode(log, progress.error_topics, tuple[str, ...], TEXT_MAX)
                clocks = _decode(log, progress.window_clocks, tuple[tuple[str, str], ...], TEXT_MAX)
                histories = _decode(log, progress.histories, tuple[tuple[str, int], ...], TEXT_MAX)
                lag = await _total_lag(scheduler, log, places, inputs) if places else None
            except ZBrokerError as error:
                progress.waiting = str(error)
            worker = owners.get((log.topic.name, log.number))
            return TaskDescription(
                stages[log.topic.name], log.number, worker, lag,
                progress.watermark if progress.watermark >= 0 else None, **msgspec.structs.asdict(progress.counts),
                waiting=progress.waiting[:TEXT_MAX], error=progress.error[:TEXT_MAX], stopped=progress.stopped,
                inputs=tuple(sorted({place.topic for place in places})[:INPUTS_MAX]),
                late_topics=late, error_topics=failed, rate=progress.rate if worker else 0, window_clocks=clocks,
                histories=tuple((step, since if since > 0 else None) for step, since in histories),
                pipeline=pipelines[stages[log.topic.name]],
                outputs=tuple(sorted({output.topic for output in outputs.values()})[:INPUTS_MAX]),
            )  # fmt: skip

        async def describe_tasks(scheduler: Scheduler) -> list[TaskDescription]:
            logs = await partitions_of(scheduler, list(stages))
            return await scheduler.gather(partial(describe_task, scheduler, log) for log in logs)

        return AppDescription(name, _workers(group), tuple(registry), tuple(ClusterHost(self).call(describe_tasks)))

    def _applied_erasures(self, name: str) -> list[str]:
        """Returns the id of the last erasure that each task has applied in each of its inputs, if there is any."""
        names = list(_stages(name, self._registry(name)))

        async def read(scheduler: Scheduler) -> list[str]:
            tasks = await scheduler.gather(partial(read_progress, log) for log in await partitions_of(scheduler, names))
            return sorted(one.erasure for progress in tasks for one in progress.positions.values() if one.erasure)

        return ClusterHost(self).call(read)

    def skip(self, name: str, *, dry_run: bool = False) -> list[str]:
        """Makes each failed task skip the record that caused its failure, when the task next starts.

        If any task has stopped because its input records were deleted, all tasks skip their deleted input records.
        If a task could not follow an erasure, all tasks keep their present results.

        Returns:
            The error message of each failed task, and a message for each additional range of deleted records that is
                skipped.
        """
        logs = _stages(name, self._registry(name))
        host = ClusterHost(self)
        skips = host.call(partial(find_skips, commit_logs=list(logs)))
        for log, records, _ in skips:
            if dry_run:
                host.call(partial(_check_write_right, log))
                continue
            for key, value in records.items():
                write_record(host, log.topic.name, log.number, key, value)
        return [f"task {logs[log.topic.name]}/{log.number}: {one}" for log, _, reasons in skips for one in reasons]

    def retry(self, name: str, pipeline: str | None = None) -> RetryResult:
        """Gives the records that a running app has set aside to the pipelines in which they failed, and waits for them.

        Each record is processed once, even if the call is repeated or interrupted. A record that fails again is set
        aside again, for the next call.

        Raises:
            WaitTimedOut: a task does not take its records. It processes those that it was given when it runs again.
        """
        registry = self._registry(name)
        _check_pipeline(name, pipeline, registry)
        before = self.describe_app(name)
        if not before.workers:
            raise InvalidApp(f"app {name} is not running; start the corrected program first, without --until-end")
        others = {app.name: self._registry(app.name) for app in self.apps() if app.name != name and not app.error}
        stages = {
            commit_log_topic(app, stage): StageName(app, owner, stage)
            for app, entries in (others | {name: registry}).items()
            for owner, entry in entries.items()
            for stage in entry.stages
        }
        retry = Retry(name, pipeline, stages)
        ClusterHost(self).call(retry.run)
        after = self._drained(name) if retry.given else before
        pipelines = []
        for owner, count in sorted(retry.given.items()):
            own = registry[owner].stages
            pairs = [pair for pair in zip(before.tasks, after.tasks, strict=False) if pair[0].stage in own]
            failed = sum(new.failed - old.failed for old, new in pairs)
            late = sum(new.late - old.late for old, new in pairs)
            pipelines.append(PipelineRetry(owner, count, failed, late))
        return RetryResult(tuple(pipelines), tuple(retry.unusable))

    def _drained(self, name: str) -> AppDescription:
        """Returns an app's description once its later stages have taken what the earlier stages have sent."""
        deadline = time.monotonic() + DRAIN_TIMEOUT
        while True:
            time.sleep(POLL_INTERVAL)  # records leave a task after their commit
            found = self.describe_app(name)
            is_behind = any(task.lag and any(map(is_app_topic, task.inputs)) for task in found.tasks)
            if not is_behind or time.monotonic() >= deadline:
                return found

    def reset_risks(self, name: str, pipeline: str | None = None) -> list[str]:
        """Returns a sentence for each topic that would make the results wrong after `reset_app`."""
        registry = self._registry(name)
        _check_pipeline(name, pipeline, registry)

        async def footprint_of(scheduler: Scheduler, entry: PipelineEntry) -> Footprint:
            footprint = Footprint(writes_table=any(outline.table for outline in entry.outlines.values()))
            logs = await partitions_of(scheduler, [commit_log_topic(name, stage) for stage in entry.stages])
            await scheduler.gather(partial(_add_task, scheduler, footprint, log, entry.starts) for log in logs)
            return footprint

        host = ClusterHost(self)
        footprints = {owner: host.call(partial(footprint_of, entry=entry)) for owner, entry in registry.items()}
        return describe_risks(footprints, pipeline)

    def reset_app(self, name: str, pipeline: str | None = None) -> None:
        """Discards the state and the positions of a stopped app, or of one pipeline.

        Output topics are unchanged. The next start withdraws a table's old rows, if their input is still there.
        """
        topics = self._topics_of_stopped(name)
        if pipeline is None and internal_topic(name, REGISTRY) not in topics:
            self.delete_app(name)
            return
        registry = self._registry(name)
        _check_pipeline(name, pipeline, registry)
        for discarded in [pipeline] if pipeline else registry:
            with contextlib.suppress(ZBrokerError):  # a reset is also the way out of a state that cannot be read
                ClusterHost(self).call(partial(retire_writers, name, registry[discarded]))
        # Registrations go last: an app does not start after a reset that was interrupted.
        for topic in topics:
            if topic in registry[pipeline].topics if pipeline else topic != internal_topic(name, REGISTRY):
                self.delete_topic(topic)
        for discarded in [pipeline] if pipeline else registry:
            write_record(ClusterHost(self), internal_topic(name, REGISTRY), 0, discarded.encode(), None)
        self._forget_lag(name)

    def _forget_lag(self, name: str) -> None:
        """Deletes the offsets that show an app's lag. Its workers report them again when they start."""
        group = self._group(name)
        if group is not None and group.offsets:
            self.delete_offsets(name, sorted({one.topic for one in group.offsets}))

    def delete_app(self, name: str) -> None:
        """Deletes a stopped app's internal topics, its group, and its local state.

        Local state is deleted only on this machine, and only from the default state folder.
        """
        for topic in sorted(self._topics_of_stopped(name), key=lambda topic: topic == internal_topic(name, REGISTRY)):
            self.delete_topic(topic)
        with contextlib.suppress(UnknownGroup):
            self.delete_group(name)
        shutil.rmtree(state_folder(None, self.metadata().cluster_id, name), ignore_errors=True)

    def _topics_of_stopped(self, name: str) -> list[str]:
        group = self._group(check_app_name(name))
        # Topics on which the user has no right are not listed, and would seem to be gone.
        ClusterHost(self).call(partial(describe, names=[internal_topic(name, REGISTRY)], right="manage"))
        topics = [topic.name for topic in self.topics() if topic.name.startswith(internal_topic(name, ""))]
        if not topics and (group is None or any(one.note not in APP_NOTES for one in group.offsets)):
            raise _unknown(name)
        if workers := _workers(group):
            raise InvalidApp(
                f"app {name} is running ({', '.join(workers)}); stop it first, or wait until the session of a killed "
                "worker has ended. If the app runs as a service, `zbroker service stop NAME` stops it on all nodes"
            )
        return topics

    def _registry(self, name: str) -> dict[str, PipelineEntry]:
        try:
            return read_registry(ClusterHost(self), check_app_name(name))
        except UnknownTopic:
            raise _unknown(name) from None

    def _group(self, name: str) -> GroupDescription | None:
        with contextlib.suppress(UnknownGroup):
            return self.describe_group(name)
        return None


def _stages(app: str, registry: dict[str, PipelineEntry]) -> dict[str, str]:
    """The names of an app's stages, by their commit logs."""
    return {commit_log_topic(app, stage): stage for entry in registry.values() for stage in entry.stages}


def _check_pipeline(app: str, pipeline: str | None, registry: dict[str, PipelineEntry]) -> None:
    if pipeline is not None and pipeline not in registry:
        raise InvalidApp(f"app {app} has no pipeline {pipeline!r}; it has: {', '.join(registry) or 'none'}")


def _unknown(name: str) -> InvalidApp:
    return InvalidApp(f"there is no app {name!r}; `zbroker app list` shows those that have run")


def _workers(group: GroupDescription | None) -> tuple[str, ...]:
    return tuple(sorted(member.client for member in group.members)) if group else ()


async def _check_write_right(log: RemotePartition, scheduler: Scheduler) -> None:
    await RemotePartition(scheduler, log.topic, log.number).check_write_right()


def _forged(log: RemotePartition, why: object) -> InvalidApp:
    return InvalidApp(f"{log.name} cannot be read ({why}); only the app may write to it")


def _decode(log: RemotePartition, encoded: msgspec.Raw, kind: type[T], limit: int) -> T:
    if len(encoded) > limit:
        raise _forged(log, f"a field of its progress has {len(encoded):,} bytes, and at most {limit:,} are read")
    try:
        return msgspec.msgpack.decode(encoded, type=kind)
    except DECODE_ERRORS as error:
        raise _forged(log, error) from None


async def _add_task(scheduler: Scheduler, footprint: Footprint, log: RemotePartition, starts: Offsets) -> None:
    """Adds what a task has read and written to the footprint of its pipeline."""
    progress = await read_progress_as(log, ProgressSummary)
    places = _decode(log, progress.positions, dict[str, InputOffset], POSITIONS_BYTES_MAX)
    outputs = _decode(log, progress.outputs, dict[str, Destination], POSITIONS_BYTES_MAX)
    footprint.has_state |= progress.counts.state_keys > 0
    footprint.written.update(output.topic for output in outputs.values())
    for place in islice(places.values(), INPUTS_MAX):
        if is_app_topic(place.topic):
            continue
        footprint.read.add(place.topic)
        partition = await find_partition(scheduler, place.topic, place.partition)
        first_read = _offset_in(partition, starts)
        ends = await partition.offsets()
        if ends.log_start_offset > first_read and ends.removed_until != VOID:
            footprint.expired.add(place.topic)


async def _total_lag(
    scheduler: Scheduler, log: RemotePartition, places: list[InputOffset], topics: dict[str, messages.Topic]
) -> int:
    """Returns the sum of a task's lags at its positions, and adds the topics that it looks up to `topics`.

    The positions may be forged, so they must not cause more than a few requests for each partition that exists.
    """
    if max(Counter((place.topic, place.partition) for place in places).values()) > READS_MAX:
        raise _forged(log, f"it reads one partition more than {READS_MAX} times")
    lag = 0
    for place in places:
        if place.topic not in topics:
            topics[place.topic] = (await find_partition(scheduler, place.topic)).topic
        if not 0 <= place.partition < len(topics[place.topic].partitions):
            raise UnknownPartition(f"topic {place.topic} has no partition {place.partition}")
        lag += await _lag(RemotePartition(scheduler, topics[place.topic], place.partition), place)
    return lag


def _offset_in(partition: RemotePartition, offsets: Offsets) -> int:
    return carry_offsets(offsets, [partition.topic]).get(partition.topic.topic_id, {}).get(partition.number, 0)


async def _lag(partition: RemotePartition, position: InputOffset) -> int:
    ends = await partition.offsets()
    offset = _offset_in(partition, {position.topic_id: {position.partition: position.offset}})
    first = max(offset, ends.log_start_offset)
    if not is_app_topic(position.topic) or ends.offset - first > MARKERS_MAX:
        return max(0, ends.offset - first)
    counts: list[int] = []
    try:
        await partition.scan(first, ends.offset, lambda part: counts.append(sum(row.key is not None for row in part)))
    except InvalidApp:
        # The range is too large to scan, so it cannot consist of markers, and all of it counts as lag.
        return ends.offset - first
    return sum(counts)
