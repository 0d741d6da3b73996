"""Checks at a worker's start that the program fits what its app has stored, and creates the app's internal topics.

The *registry* is a compacted topic with one entry, or *registration*, for each of the app's pipelines.

The check also covers the user's rights, the input and output topics, and flaws. `register` also creates the missing
topics of `.to_table()`, withdraws an earlier pipeline's rows from a table that is computed again, and stores where a
backfill ends.

An *outline* (`task.edits`) is a stored description of a stage's program, by which an edit is noticed even if the state
still fits. The *writers* of a pipeline are its tasks' producer ids, by which its own rows in a table are recognised.

================================== ==========================================================================
topic                              content
================================== ==========================================================================
`_streams.APP.pipelines`           the registry: a `PipelineEntry` for each pipeline
`_streams.APP.STAGE.commits`       the stage's commit log
`_streams.APP.STAGE.repartition`   the stage's results on their way to the tasks of their keys
`_streams.APP.errors`              malformed records. It is not registered, since no result depends on it
================================== ==========================================================================

An entry is written only once the pipeline's topics exist, and has their ids. So a missing topic means a first start if
there is no entry, and a deleted topic if there is one. Making such a topic again would write every result twice.

`check_program` compares each pipeline of the program with its entry, and changes nothing. `register` acts on the
result:

- A new pipeline gets its topics and its entry.
- A pipeline that fits its entry goes on with its state.
- A pipeline that was changed or removed, but has had no effect yet, is *discarded*: its topics are deleted, so that it
  can begin again. That is done only while no worker runs. Its entry is marked first, so the next start finishes a
  deletion that was interrupted.
- Any other change that would misread the state is refused.
- A removed pipeline otherwise keeps its state, unless a new pipeline, its *successor*, writes the same table and
  computes it again from all input.

Several workers may start at once, so each of these steps tolerates that another worker has just done it.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from typing import Any

import msgspec

from zbroker.base.text import command_line, format_count
from zbroker.client.cluster_wait import is_cluster_away
from zbroker.client.lineage import Lineage
from zbroker.client.records import APP_NOTES, GroupDescription
from zbroker.errors import (
    AppFailed,
    Forbidden,
    InvalidApp,
    InvalidRecord,
    TopicExists,
    UnknownGroup,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.formats.row_versions import RESULTS, WINDOWS
from zbroker.protocol import messages
from zbroker.protocol.batch import DECODE_ERRORS, PayloadRecord
from zbroker.shared.topics import MIB, app_errors
from zbroker.streams.tables import check_table, retention_warning, table_topics, topic_command
from zbroker.streams.task import flaws
from zbroker.streams.task.backfill import Ends, plan_backfill, present_ends
from zbroker.streams.task.commit_log import encode_records
from zbroker.streams.task.edits import (
    WAY_TO_KEEP,
    Outline,
    check_borders,
    check_state,
    edit_warning,
    is_edited,
    is_unused,
    outlines,
)
from zbroker.streams.task.former_writers import former_writers
from zbroker.streams.task.partition import RemotePartition, describe
from zbroker.streams.task.progress import FORMAT, StateFormat, marked
from zbroker.streams.task.restored_inputs import carry_offsets, under_all_ids
from zbroker.streams.task.scheduler import TOPIC_GONE, Scheduler
from zbroker.streams.topology import Pipeline, commit_log_topic, internal_topic
from zbroker.streams.worker.former_rows import withdraw_rows
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.lost_input import incomplete_inputs, lost_inputs
from zbroker.streams.worker.own_records import (
    check_new_table,
    read_writers,
    remember_writers,
    task_writers,
)
from zbroker.version import __version__

REGISTRY = "pipelines"
PIPELINES_MAX, REGISTRY_BYTES_MAX = 1000, 4 * MIB
MAX_BATCH = 7 * MIB
_DURABLE = {"fsync": "always", "retention": "forever", "retention_size": "unlimited", "segment_size": "16MiB"}
COMPACTED = {**_DURABLE, "cleanup": "compact", "timestamp": "append", "tombstone_grace": "30m", "min_dirty": 50}
REPARTITION = {**_DURABLE, "cleanup": "delete", "timestamp": "create"}
ERRORS = {**_DURABLE, "cleanup": "delete", "timestamp": "append", "retention_size": "1GiB"}
"""No record expires before it is retried, but a faulty device must not fill the disk."""


class PipelineEntry(msgspec.Struct):
    """A pipeline as of its first start.

    Attributes:
        owner: the worker that has registered the pipeline.
        stages: by each stage's name, its fingerprint, which describes its inputs and its steps with state.
        topics: the id and the number of partitions of each internal topic.
        starts: where the inputs begin, by topic id and partition.
        format, software, outlines: these are as of the latest start. Version 0.1.0 wrote none of them.
        backfill: where the inputs have ended at the start of the last backfill.
        is_discarded: whether the pipeline was unused, and its topics are being deleted.
        is_temporary: whether the pipeline only prints, and is discarded at the next start.
        is_emptying: whether `--afresh` has passed its checks, and has not finished.
        table_id: the id of the topic that `.to_table()` has written since the latest start.
        first_table_id: that topic's oldest id, if it was restored. Every later restore remembers this id.
        has_flaw: whether the program of the latest start had a flaw (`task.flaws`). None before version 0.29.0.
    """

    owner: str
    stages: dict[str, str]
    topics: dict[str, tuple[str, int]]
    starts: dict[str, dict[int, int]]
    format: int = 1
    software: str = ""
    outlines: dict[str, Outline] = {}
    backfill: Ends = {}
    is_discarded: bool = False
    is_temporary: bool = False
    is_emptying: bool = False
    table_id: str = ""
    first_table_id: str = ""
    has_flaw: bool | None = None

    @property
    def table_ids(self) -> tuple[str, str]:
        """The ids by which the table is recognised."""
        return self.table_id, self.first_table_id


def started(entry: PipelineEntry, pipeline: Pipeline) -> PipelineEntry:
    """Returns a registration as it is once this version runs this program. Earlier versions refuse it."""
    return msgspec.structs.replace(
        entry,
        stages={name: marked(fingerprint) for name, fingerprint in entry.stages.items()},
        format=FORMAT,
        software=__version__,
        outlines=outlines(pipeline),
        is_temporary=pipeline.is_temporary,
        is_emptying=False,
        has_flaw=bool(pipeline.flaw),
    )


def check_flaw(pipeline: Pipeline, entry: PipelineEntry | None, topics: Mapping[str, messages.Topic]) -> None:
    """Raises `InvalidApp` for a pipeline with a flaw, unless it has run before and is unchanged.

    A flaw is a chain of steps that would give wrong results. A pipeline counts as having run even if it has not
    processed a record. Otherwise an upgrade would stop an app for a pipeline whose input is rare.
    """
    if entry is None or entry.is_discarded:
        flaws.refuse(pipeline, topics)
    # Outlines do not show a step's options. So a flaw that the last start did not have also counts as an edit.
    elif is_edited(pipeline, entry.outlines) or (pipeline.flaw and entry.has_flaw is False):
        flaws.refuse(pipeline, topics, is_edited=True)


def commit_logs(app: str, entries: Iterable[PipelineEntry]) -> list[str]:
    """Returns the names of the commit logs of some pipelines."""
    return [commit_log_topic(app, stage) for entry in entries for stage in entry.stages]


async def retire_writers(app: str, entry: PipelineEntry, scheduler: Scheduler) -> None:
    """Remembers the producer ids of a pipeline whose state is about to be discarded.

    A later pipeline may then withdraw the rows that these ids have written. If the input has lost records, the ids are
    marked as irreplaceable, and their rows stay.
    """
    logs = commit_logs(app, [entry])
    writers = await task_writers(logs, scheduler)
    try:
        lacks_input = bool(await lost_inputs(logs, entry.starts, scheduler))
    except (AppFailed, Forbidden, InvalidApp):
        lacks_input = True  # nothing shows that the results can be computed again
    await remember_writers(internal_topic(app, REGISTRY), writers, scheduler, are_irreplaceable=lacks_input)


def internal_topics(pipeline: Pipeline, partitions: Mapping[str, int], tasks: int | None) -> dict[str, dict[str, Any]]:
    """The settings of a pipeline's internal topics, given the number of partitions of the topics that exist."""
    found: dict[str, dict[str, Any]] = {}
    for stage in pipeline.stages:
        size = {
            "partitions": partitions.get(stage.commit_log) or stage.task_count(partitions, tasks),
            "max_batch": MAX_BATCH,
        }
        found[stage.commit_log] = COMPACTED | size
        found |= {planned.topic: REPARTITION | size for planned in stage.inputs if planned.sender}
    return found


async def find_partition(scheduler: Scheduler, name: str, number: int = 0) -> RemotePartition:
    """A partition of a topic. Raises `UnknownTopic`."""
    topics = await describe(scheduler, [name])
    if name not in topics:
        raise UnknownTopic(f"there is no topic {name!r}", topic=name)
    return RemotePartition(scheduler, topics[name], number)


def write_record(host: ClusterHost, topic: str, partition: int, key: bytes, value: bytes | None) -> None:
    """Appends one record to a compacted internal topic."""

    async def write(scheduler: Scheduler) -> None:
        batch = encode_records({key: value})
        await (await find_partition(scheduler, topic, partition)).writer().append(batch)

    host.call(write)


def read_registry(host: ClusterHost, app: str) -> dict[str, PipelineEntry]:
    """An app's pipelines by name.

    Raises:
        UnknownTopic: the app has never run.
        AppFailed: a newer version of zbroker has registered a pipeline.
        InvalidApp: the topic has something else than registrations, or too much.
    """
    latest: dict[bytes, bytes] = {}

    def on_records(records: list[PayloadRecord]) -> None:
        for record in records:
            if record.key and record.value:
                latest[record.key] = record.value
            elif record.key:
                latest.pop(record.key, None)
        if len(latest) > PIPELINES_MAX or sum(map(len, (*latest, *latest.values()))) > REGISTRY_BYTES_MAX:
            raise InvalidApp(f"there are more than {PIPELINES_MAX} pipelines, or {REGISTRY_BYTES_MAX // MIB} MiB")

    async def read(scheduler: Scheduler) -> None:
        partition = await find_partition(scheduler, internal_topic(app, REGISTRY))
        ends = await partition.offsets()
        await partition.scan(ends.log_start_offset, ends.offset, on_records)

    try:
        host.call(read)
        for value in latest.values():
            msgspec.json.decode(value, type=StateFormat).check(f"the registration of app {app}")
        return {key.decode(): msgspec.json.decode(value, type=PipelineEntry) for key, value in latest.items()}
    except (InvalidApp, InvalidRecord, *DECODE_ERRORS) as error:
        raise InvalidApp(
            f"the list of pipelines of app {app} cannot be read ({error}); only the app may write to "
            f"{internal_topic(app, REGISTRY)}; run `{command_line('app delete', app)}` to begin again"
        ) from None


def register(
    host: ClusterHost, pipelines: list[Pipeline], *, start: Any, tasks: int | None, backfill: bool = False
) -> dict[str, PipelineEntry]:
    """Calls `check_program`, makes the topics of new pipelines, and begins a `backfill`. Workers may race here.

    Returns:
        The registration of each pipeline.
    """
    app = pipelines[0].app
    registry = internal_topic(app, REGISTRY)
    while (known := check_program(host, pipelines, start)) is None:
        with contextlib.suppress(TopicExists):
            host.client.create_topic(registry, 1, None, **COMPACTED)
    backfills = plan_backfills(host, pipelines, known) if backfill else {}
    existing = _topics(host)
    successors = _successors(pipelines, known, existing)
    _create_tables(host, pipelines)
    for name, entry in known.items():
        if entry.is_discarded:
            _discard(host, app, name, entry)
            if all(pipeline.name != name for pipeline in pipelines):
                write_record(host, registry, 0, name.encode(), None)
    entries = {}
    for pipeline in pipelines:
        stored = known.get(pipeline.name)
        if stored is None or stored.is_discarded:
            entry = started(_create(host, pipeline, start, tasks, stored), pipeline)
            if pipeline.table and pipeline.output in existing:
                replaced = {name: known[name] for name, successor in successors.items() if successor is pipeline}
                _take_over_table(host, pipeline, entry, replaced)
        else:
            entry = started(stored, pipeline)
        entry.backfill = backfills.get(pipeline.name, entry.backfill)
        table = _topics(host).get(str(pipeline.output)) if pipeline.table else None
        entry.first_table_id = _ids_of(table)[0] if table and table.restored_from else ""
        entry.table_id = table.topic_id if table else ""
        if entry != stored:
            write_record(host, registry, 0, pipeline.name.encode(), msgspec.json.encode(entry))
        entries[pipeline.name] = entry
    return entries


def _successors(
    pipelines: list[Pipeline], known: Mapping[str, PipelineEntry], topics: Mapping[str, messages.Topic]
) -> dict[str, Pipeline]:
    """Returns the new pipelines that write the tables of removed pipelines, by the names of the removed pipelines."""
    stored = {name: entry for name, entry in known.items() if not entry.is_discarded}
    new = [pipeline for pipeline in pipelines if pipeline.table and pipeline.name not in stored]
    tables = [(topics[str(pipeline.output)], pipeline) for pipeline in new if pipeline.output in topics]
    by_table = {topic_id: pipeline for topic, pipeline in tables for topic_id in _ids_of(topic)}
    removed = stored.keys() - {pipeline.name for pipeline in pipelines}
    return {name: by_table[one] for name in removed for one in stored[name].table_ids if one in by_table}


def _ids_of(topic: messages.Topic) -> list[str]:
    """Returns a topic's ids from before any restores, the oldest first, and then its present id."""
    return list(Lineage(topic, 0).shared_ends)


def _check_successor(host: ClusterHost, successor: Pipeline, name: str, entry: PipelineEntry) -> None:
    """Raises `InvalidApp` if a new pipeline cannot compute the table of the pipeline that it replaces."""
    lost = host.call(partial(lost_inputs, commit_logs(successor.app, [entry]), entry.starts))
    if lost := lost or host.call(partial(incomplete_inputs, successor)):
        raise InvalidApp(
            f"the oldest records of {min(lost)} are gone, so pipeline {successor.name} cannot replace the rows that "
            f"pipeline {name} has written to the table {successor.output}; {WAY_TO_KEEP}"
        )


def _reads_all_input(host: ClusterHost, pipeline: Pipeline, entry: PipelineEntry) -> bool:
    """Returns whether a new pipeline gets all records that its inputs have ever had."""
    if any(any(offsets.values()) for offsets in entry.starts.values()):
        return False
    topics = _topics(host)
    streams = [topics[source.topic] for source in pipeline.sources if not source.is_table]
    if pipeline.table in (WINDOWS, RESULTS) and any(topic.settings["cleanup"] != "delete" for topic in streams):
        return False  # compaction keeps each key, but not the records of its old windows
    return not host.call(partial(incomplete_inputs, pipeline))


def _take_over_table(
    host: ClusterHost, pipeline: Pipeline, entry: PipelineEntry, replaced: Mapping[str, PipelineEntry]
) -> None:
    """Withdraws the app's earlier rows from a new pipeline's table, if the pipeline reads all input again.

    The state of the `replaced` pipelines is discarded with their rows, which that state would not write again.
    """
    app = pipeline.app
    registry = internal_topic(app, REGISTRY)
    reads_all = _reads_all_input(host, pipeline, entry)
    for name, earlier in replaced.items() if reads_all else ():
        with contextlib.suppress(*TOPIC_GONE):  # another worker was faster
            host.call(partial(retire_writers, app, earlier))
        _discard(host, app, name, msgspec.structs.replace(earlier, is_discarded=True))
        write_record(host, registry, 0, name.encode(), None)
    former = host.call(partial(former_writers, registry))
    writers = set(former.ids) - former.irreplaceable if reads_all else set()
    try:
        remaining = host.call(partial(withdraw_rows, pipeline, writers))
    except Forbidden:  # an app needs no right to read its output
        if former.ids:
            host.warn(
                f"app {app} may not read the table {pipeline.output}, so any rows of an earlier pipeline stay there; "
                "to see only new rows, name a new topic"
            )
        return
    if remaining:
        host.warn(
            f"the table {pipeline.output} keeps {format_count(remaining, 'earlier row')}, since nothing shows that "
            f"pipeline {pipeline.name} reads the same input again, as after expired input or a restore; to see only "
            "new rows, name a new topic"
        )


def _create_tables(host: ClusterHost, pipelines: list[Pipeline]) -> None:
    """Creates the missing topics of `.to_table()`, and warns of those that lose rows."""
    for name, settings in table_topics(pipelines).items():
        if topic := _topics(host).get(name):
            if warning := retention_warning(topic, settings):
                host.warn(f"app {pipelines[0].app}: {warning}")
            continue
        try:
            with contextlib.suppress(TopicExists):
                host.client.create_topic(name, 1, None, **settings)  # `KeyValueTable` needs one partition
        except Forbidden as error:
            command = topic_command("create", name, settings)
            sentence = (
                f"the table {name} does not exist, and the app may not create it; an administrator can run `{command}`"
            )
            raise Forbidden(sentence, **error.details) from None


def provide_error_topic(host: ClusterHost, app: str) -> str | None:
    """Returns the name of a registered app's topic for malformed records, or None if the cluster refuses to make it."""
    name = app_errors(app)
    try:
        if name not in _topics(host):
            with contextlib.suppress(TopicExists):
                host.client.create_topic(name, 1, None, **ERRORS, max_batch=_batch_limit(host))
    except ZBrokerError as error:
        if is_cluster_away(error):
            raise
        host.warn(f"app {app} will stop at a malformed record, because it cannot create the topic {name}: {error}")
        return None
    return name


def _batch_limit(host: ClusterHost) -> int:
    """Returns `max_batch` for internal topics. An eighth of the largest frame is left for all else in a message."""
    return min(MAX_BATCH, host.client.frame_max() * 7 // 8)


def plan_backfills(
    host: ClusterHost, pipelines: list[Pipeline], known: Mapping[str, PipelineEntry], *, is_trial: bool = False
) -> dict[str, Ends]:
    """Returns where the backfill of each pipeline ends. Raises `InvalidApp` if one of them cannot be backfilled."""
    workers = [] if is_trial else _workers(host, pipelines[0].app)
    backfills = {}
    for pipeline in pipelines:
        entry = known.get(pipeline.name)
        if entry is None or entry.is_discarded:
            backfills[pipeline.name] = host.call(partial(present_ends, pipeline))
        else:
            backfills[pipeline.name] = host.call(partial(plan_backfill, pipeline, entry.backfill, workers))
    return backfills


def check_program(
    host: ClusterHost, pipelines: list[Pipeline], start: Any = None, *, is_trial: bool = False
) -> dict[str, PipelineEntry] | None:
    """Checks that the program fits the cluster. Changes nothing, so workers may be running.

    Args:
        start: the app's `start`, if it is known.
        is_trial: whether the workers that are running will be stopped before the program starts.

    Returns:
        The registered pipelines, or None if the app has never run. Those that are to be discarded are marked so.

    Raises:
        UnknownTopic: an input or output is missing.
        InvalidApp: an internal topic is missing, or the stored state or a table's topic is that of another program,
            or a pipeline has a flaw.
    """
    app = pipelines[0].app
    topics = check_topics(host, pipelines)
    if internal_topic(app, REGISTRY) not in topics and _is_first_start(host, app):
        _check_flaws(pipelines, topics, {})
        _check_new_tables(host, pipelines, topics, {})
        return None
    known = read_registry(host, app)
    while True:
        try:
            entries = _check_entries(host, pipelines, known, start, is_trial=is_trial)
            _check_flaws(pipelines, topics, entries)
            _check_new_tables(host, pipelines, topics, known)
        except (InvalidApp, *TOPIC_GONE):
            # Another worker of this program may have passed the check meanwhile, and have begun its work.
            checked, known = known, read_registry(host, app)
            if known == checked:
                raise
        else:
            return entries


def _check_flaws(
    pipelines: list[Pipeline], topics: Mapping[str, messages.Topic], known: Mapping[str, PipelineEntry]
) -> None:
    for pipeline in pipelines:
        check_flaw(pipeline, known.get(pipeline.name), topics)


def _check_new_tables(
    host: ClusterHost,
    pipelines: list[Pipeline],
    topics: Mapping[str, messages.Topic],
    known: Mapping[str, PipelineEntry],
) -> None:
    """Checks the uncompacted topics in which tables begin. Once a table has begun, no foreign record stops its app."""
    app = pipelines[0].app
    begun = {topic_id for entry in known.values() for topic_id in entry.table_ids}
    logs = commit_logs(app, known.values())
    for pipeline in pipelines:
        topic = topics.get(str(pipeline.output)) if pipeline.table else None
        if topic and topic.settings["cleanup"] == "delete" and begun.isdisjoint(_ids_of(topic)):
            writers = host.call(partial(read_writers, internal_topic(app, REGISTRY), logs))
            host.call(partial(check_new_table, pipeline, set(writers)))


def check_topics(host: ClusterHost, pipelines: list[Pipeline]) -> dict[str, messages.Topic]:
    """Checks that the program may use its inputs and outputs, whatever its stored state. Returns all topics."""
    app, topics = pipelines[0].app, _topics(host)
    _check_rights(host, pipelines)
    used = {name for pipeline in pipelines for name in pipeline.topics}
    if missing := sorted(used - topics.keys() - table_topics(pipelines).keys()):
        advice = f"run `{command_line('topic create', missing[0])}`"
        if len(missing) > 1:
            advice += ", and the same for the others"
        if not all(any(name in pipeline.outputs for pipeline in pipelines) for name in missing):
            advice = f"start any view that the app reads, which creates its own topic; otherwise {advice}"
        raise UnknownTopic(f"app {app} uses topics that do not exist: {', '.join(missing)}; {advice}", topic=missing[0])
    for pipeline in pipelines:
        if pipeline.table and pipeline.output in topics:
            check_table(pipeline, topics[pipeline.output])
    return topics


def _check_entries(
    host: ClusterHost, pipelines: list[Pipeline], known: Mapping[str, PipelineEntry], start: Any, *, is_trial: bool
) -> dict[str, PipelineEntry]:
    """Returns the registrations, and marks those of unused pipelines that the program has changed or removed."""
    app = pipelines[0].app
    workers = _workers(host, app)
    may_discard = is_trial or not workers
    by_name = {pipeline.name: pipeline for pipeline in pipelines}
    successors = _successors(pipelines, known, _topics(host))
    checked = dict(known)
    for name, entry in sorted(known.items()):
        if entry.is_discarded:
            continue
        is_untouched = partial(host.call, partial(is_unused, app, name, entry.stages, entry.starts))
        # An untouched pipeline may be that of another worker, which is starting too.
        if entry.is_temporary and may_discard and (name not in by_name or not is_untouched()):
            discards = True
        elif name not in by_name:
            # A pipeline that did not begin at the earliest records has a position to lose.
            discards = may_discard and not entry.starts and not _lost_topic(host, entry) and is_untouched()
            if name in successors and not may_discard:
                raise _still_running(app, workers, name)
            if name in successors and not discards:
                _check_successor(host, successors[name], name, entry)
            elif not discards:
                host.warn(
                    f"app {app} has the state of a pipeline {name}, which this program lacks; it is kept until you "
                    f"run `{command_line('app reset', app, pipeline=name)}`"
                )
        elif _fits(host, by_name[name], entry, workers, is_untouched):
            # The program now asks for all records, and the pipeline was registered with a later start but has done
            # nothing yet. It begins again, so that the new `start` takes effect.
            discards = may_discard and start == "earliest" and bool(entry.starts) and is_untouched()
            if (warning := edit_warning(by_name[name], entry.outlines)) and not is_untouched():
                host.warn(warning)
        elif may_discard:
            discards = True
        else:
            raise _still_running(app, workers, name)
        checked[name] = msgspec.structs.replace(entry, is_discarded=discards)
    return checked


def _still_running(app: str, workers: list[str], pipeline: str) -> InvalidApp:
    return InvalidApp(
        f"app {app} is running ({', '.join(workers)}) with another pipeline {pipeline}; stop it first, or wait until "
        "the session of a killed worker has ended"
    )


def _check_rights(host: ClusterHost, pipelines: list[Pipeline]) -> None:
    """Raises `Forbidden` if the user lacks a right on a topic, which would otherwise look as if it were missing."""
    app = pipelines[0].app
    try:
        host.call(partial(describe, names=[internal_topic(app, REGISTRY)]))
    except Forbidden as error:
        user = error.details["user"]
        command = command_line("user allow", user, app=app)
        sentence = f"user {user} may not run app {app}; an administrator can run `{command}`"
        raise Forbidden(sentence, **error.details) from None
    for pipeline in pipelines:
        host.call(partial(describe, names=[source.topic for source in pipeline.sources]))
        host.call(partial(describe, names=sorted(pipeline.outputs), right="write"))


def _topics(host: ClusterHost) -> dict[str, messages.Topic]:
    return {topic.name: topic for topic in host.client.metadata().topics}


def _is_first_start(host: ClusterHost, app: str) -> bool:
    """Returns whether the registry is missing. Raises `InvalidApp` if the app's name is in use all the same."""
    group = None
    with contextlib.suppress(UnknownGroup):
        group = host.client.describe_group(app)
    name, topics = internal_topic(app, REGISTRY), _topics(host)  # after the group, which another worker makes last
    if name in topics:
        return False
    reset = command_line("app reset", app)
    if any(topic.startswith(internal_topic(app, "")) for topic in topics):
        raise InvalidApp(f"the internal topic {name} was deleted; run `{reset}` to begin again")
    if group is not None and not _is_only_restored(group):
        raise InvalidApp(
            f"there is a consumer group {app} already; give the app another name, or, if the group is left from this "
            f"app, run `{reset}` to begin again"
        )
    return True


def _is_only_restored(group: GroupDescription) -> bool:
    """Whether an app's group came out of a backup without the app: it has the app's offsets, and never had members."""
    return group.epoch == 0 and bool(group.offsets) and all(one.note in APP_NOTES for one in group.offsets)


def _workers(host: ClusterHost, app: str) -> list[str]:
    with contextlib.suppress(UnknownGroup):
        return [member.client for member in host.client.describe_group(app).members]
    return []


def _lost_topic(host: ClusterHost, known: PipelineEntry) -> str:
    """Returns the name of an internal topic that is not as it was made; nothing if all are."""
    present = {name: (topic.topic_id, len(topic.partitions)) for name, topic in _topics(host).items()}
    return next((name for name, made in known.topics.items() if present.get(name) != made), "")


def _fits(
    host: ClusterHost, pipeline: Pipeline, known: PipelineEntry, workers: list[str], is_untouched: Callable[[], bool]
) -> bool:
    """Returns whether a pipeline can keep its state. Raises `InvalidApp` if it can neither keep nor discard it."""
    try:
        check_state(pipeline, known.stages, known.outlines, ", ".join(workers) or known.owner)
    except InvalidApp:
        if is_untouched() and not _lost_topic(host, known):  # a lost commit log looks untouched
            return False
        raise
    if name := _lost_topic(host, known):
        reset = command_line("app reset", pipeline.app, pipeline=pipeline.name)
        raise InvalidApp(
            f"the internal topic {name} was deleted, altered or restored from a backup, so the app cannot know "
            f"which results it has written; run `{reset}` to begin again"
        )
    host.call(partial(check_borders, pipeline, known.outlines))
    return True


def _discard(host: ClusterHost, app: str, pipeline: str, entry: PipelineEntry) -> None:
    """Deletes a pipeline's internal topics. The marked registration goes first, so that the next start can go on."""

    async def delete(scheduler: Scheduler) -> None:
        for name, (topic_id, _) in entry.topics.items():
            with contextlib.suppress(*TOPIC_GONE):  # another worker may have deleted it, and have made the new topic
                await scheduler.request(messages.DeleteTopic(name=name, topic_id=topic_id))

    write_record(host, internal_topic(app, REGISTRY), 0, pipeline.encode(), msgspec.json.encode(entry))
    host.call(delete)


def _create(
    host: ClusterHost, pipeline: Pipeline, start: Any, tasks: int | None, discarded: PipelineEntry | None
) -> PipelineEntry:
    """Makes a pipeline's internal topics. It gets the records and the backfill that a `discarded` one has not taken."""
    client, topics = host.client, _topics(host)
    starts = {
        topics[source.topic].topic_id: client.offsets(source.topic, start, isolation="committed")
        for source in pipeline.sources
        if start != "earliest"
    }
    for topic_id, offsets in carry_offsets(discarded.starts, topics.values()).items() if discarded else ():
        if topic_id in starts:
            starts[topic_id] = {number: min(at, offsets.get(number, 0)) for number, at in starts[topic_id].items()}
    starts = under_all_ids(starts, topics.values())
    wanted = internal_topics(pipeline, {name: len(topic.partitions) for name, topic in topics.items()}, tasks)
    for name, settings in wanted.items():
        with contextlib.suppress(TopicExists):
            client.create_topic(name, **settings | {"max_batch": _batch_limit(host)})
    topics = _topics(host)
    made = {name: (topics[name].topic_id, len(topics[name].partitions)) for name in wanted}
    return PipelineEntry(
        host.name, pipeline.fingerprints, made, starts, backfill=discarded.backfill if discarded else {}
    )
