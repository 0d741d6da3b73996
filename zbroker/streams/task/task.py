"""Runs one task of a stage: takes it over from its last owner, and then reads, computes, commits and sends.

A task is one share of a stage's work: task `n` of `N` reads the input partitions `n`, `n + N` and so on, and has
partition `n` of the stage's commit log. Its *owner* is the worker that runs it. A new owner

1. restores the task's state from the commit log, and fences all earlier owners (`commit_log`);
2. opens the inputs at the committed positions, and sends the outputs that are committed but not delivered (`outbox`);
3. applies new erasures of the inputs (`forgetting`);
4. computes transactions (`processor`) and commits them, until it is stopped, is fenced or fails.

A commit puts state changes, input positions and outputs into the task's commit log, as one batch. Outputs are sent only
after that. So a committed result is never computed again, and a task may end at any moment without harm. This is
MillWheel's *strong productions* (Akidau et al., VLDB 2013). The one exception is a last stage without state in an app
without `exactly_once`: it sends its outputs first, and then commits only its positions.

One commit is under way at a time. With a backlog, the task computes the next one meanwhile. Transactions that no result
waits for share a commit (`deferred`). So `Task.progress` may be ahead of the commit log.

A running task is not reconfigured. If one of its topics changes, an erasure arrives or the local store is damaged,
the task raises `TaskMigrated` and closes, and the `TaskManager` opens a new `Task` if it is still assigned.

A task does no I/O: the `Host` sends its requests.

Beside the main loop (`_work`), coroutines fetch the inputs, measure their silence, hold streams back until the tables
that they join are read, and watch for changed topics and misplaced keys. A task that fails commits its error, with a
`Skip` if there is a way past it, so that `zbroker app show` and `zbroker app skip` find both.
"""

from __future__ import annotations

import contextlib
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from math import inf
from typing import Literal
from zlib import crc32

import msgspec

from zbroker.base.text import command_line
from zbroker.errors import AppFailed, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.erasures import last_erasure_id
from zbroker.shared.topics import app_errors
from zbroker.streams.events import END_OF_TIME, NO_TIME
from zbroker.streams.operators.base import Halt
from zbroker.streams.state_store import Changes, LocalStore, LocalStoreDamaged, StateStore
from zbroker.streams.task import erasures
from zbroker.streams.task.clock_names import input_name, parse_clock_name, sender_name
from zbroker.streams.task.commit_log import DELETED, PROGRESS, SKIP, TABLE_IDS, CommitLog, TaskMigrated
from zbroker.streams.task.deferred import Deferred
from zbroker.streams.task.edits import describe_change, table_version
from zbroker.streams.task.flaws import of_output
from zbroker.streams.task.forgetting import Forgetting, OnObstacle
from zbroker.streams.task.grace import added_grace
from zbroker.streams.task.idle_senders import IdleSenders
from zbroker.streams.task.input import Input
from zbroker.streams.task.listening import listen
from zbroker.streams.task.outbox import Outbox, Outputs
from zbroker.streams.task.partition import RemotePartition, describe, max_batch
from zbroker.streams.task.pending_store import PendingStore
from zbroker.streams.task.placement import SEARCH_INTERVAL, Placement, way_to_route
from zbroker.streams.task.processed_inputs import ProcessedInputs
from zbroker.streams.task.processor import Processor
from zbroker.streams.task.progress import (
    FORMAT,
    NO_GOAL,
    Goal,
    IdlePromise,
    InputClock,
    InputOffset,
    Offsets,
    Outcomes,
    Position,
    Progress,
    RateMeter,
    Skip,
    TaskSettings,
    failure,
    marked,
)
from zbroker.streams.task.purge import purge
from zbroker.streams.task.restored_inputs import carry_offsets, carry_position
from zbroker.streams.task.retries import Retries
from zbroker.streams.task.scheduler import TOPIC_GONE, Host, Scheduler
from zbroker.streams.task.sink import Sink
from zbroker.streams.task.table_writers import TableWriter, table_writers
from zbroker.streams.topology import Pipeline, Stage, is_app_topic

TaskState = Literal["restoring", "running", "stopping", "closed", "failed"]
TaskEvent = Literal["restored", "stop", "stopped", "migrated", "error"]

TRANSITIONS: dict[tuple[TaskState, TaskEvent], TaskState] = {
    ("restoring", "restored"): "running",  # earlier owners are fenced, and their last commit is read
    ("restoring", "stop"): "closed",
    ("restoring", "migrated"): "closed",  # another worker has won the race
    ("restoring", "error"): "failed",
    ("running", "stop"): "stopping",  # no more input is taken
    ("running", "migrated"): "closed",  # fenced, a topic has changed, or the local store is damaged
    ("running", "error"): "failed",
    ("stopping", "stop"): "stopping",
    ("stopping", "stopped"): "closed",  # all outputs are delivered and that is committed, or the time is up
    ("stopping", "migrated"): "closed",
    ("stopping", "error"): "failed",
}

LOOK_INTERVAL = 0.25
"""Seconds between two looks at whether a commit is due."""
SILENCE_COMMIT_INTERVAL = 10.0
"""Seconds after which clocks that only silence has moved are committed, if results wait for these clocks.

Otherwise each restart would set the clocks back. In a long silence, the interval grows to a quarter of that silence.
"""
STOP_TIMEOUT = 4.0
"""Seconds that a stopping task has to commit and to deliver its outputs. Then it leaves them to its next owner."""
WARN_INTERVAL = 60.0
"""Seconds between two warnings about the same trouble."""
STALLED_AFTER = 3.0
"""Seconds of waiting for a delivery or a table, after which `Progress.waiting` names the cause."""
STALLED_MAX = 3600.0
"""Seconds without a delivery after which the task is opened again, which checks the age of its outputs."""
BUFFER_MAX = 12 << 20
"""The most bytes that one input fetches ahead."""
FILL_TIMEOUT = 0.1
"""Seconds that a task with state waits for more of a backlog. A key costs once a commit, however often it changes."""
PROGRESS_BYTES = 4096
"""Room in a commit for the `Progress`, besides its entries for each partition."""
ENTRY_BYTES = 1000
"""Room in a commit for one entry of the `Progress`, such as a position, besides its name."""
WAITING_MAX, ERROR_MAX = 500, 2000
"""The most characters of `Progress.waiting` and `Progress.error`, which have to fit into `PROGRESS_BYTES`."""
EARLIER_TOPIC_BYTES = 60
"""Room in a commit for each id that an input had before a restore."""


class Task:
    """One owner's run of a task. A task that is closed is never opened again: a new `Task` takes its place.

    Attributes:
        error: why the task has failed.
        memory: bytes that its cache and buffers may take.
        followed: how far each of the application's partitions has followed erasures, as of this owner's last commit.
        ends: with `until_end`, where the pipeline's inputs end. The task waits until they are set.
    """

    def __init__(
        self,
        stage: Stage,
        number: int,
        host: Host,
        settings: TaskSettings,
        starts: Offsets,
        app: Sequence[Pipeline],
        halt: Halt,
        processed: ProcessedInputs,
        outcomes: Outcomes,
        backfill: Offsets,
    ) -> None:
        """Starts to take the task over.

        Args:
            starts: where a new task begins; other partitions begin at their first record.
            backfill: where the pipeline's backfill ends; empty if it has none.
        """
        self.stage, self.number = stage, number
        self.name = f"{stage.name}/{number}"
        self.state: TaskState = "restoring"
        self.error: AppFailed | None = None
        self.memory = settings.memory
        self.ends: Offsets | None = None
        self.progress = Progress()
        self.inputs: list[Input] = []
        self.followed: dict[str, messages.Followed] = {}
        self.scheduler = Scheduler(host)
        self._host, self._settings, self._starts = host, settings, starts
        self._local: LocalStore | None = None
        self._commits_outputs = settings.exactly_once or stage.has_state or stage.repartitions
        """Whether outputs go through the commit log. Otherwise they are sent first, and a crash may repeat them."""
        self._committed, self._committed_at = b"", -inf
        """The `_summary` of the last commit's progress, and when that commit began."""
        self._committed_offsets: dict[str, int] = {}
        self._news_at = -inf
        """When a commit last had more to say than that the clocks have moved."""
        # `_has_leapt`: since the last commit, one transaction has moved the watermark of a task with state by more than
        # `SILENCE_COMMIT_INTERVAL`, which a restart should not undo. `_is_writing`: a commit, or a send of uncommitted
        # outputs, is under way.
        self._has_leapt = self._is_writing = False
        self._deferred = Deferred(stage)
        self._is_hurried = False
        self._has_new_erasure = False
        self._on_obstacle: OnObstacle = (
            "accept" if settings.accepts_erasures else "report" if erasures.has_alarm(app) else "stop"
        )
        self._rate = RateMeter()
        self._side_error: ZBrokerError | None = None
        """The error of a background coroutine, which the main loop raises."""
        self._halt = halt
        self._processed = processed
        self._outcomes = outcomes
        self._backfill = backfill
        self._errors_to = stage.pipeline.on_error or settings.malformed_to
        self._outputs = list(dict.fromkeys(filter(None, (*stage.outputs, self._errors_to))))
        self._table_writers = [TableWriter(self.scheduler, writer) for writer in table_writers(app, stage)]
        self._awaited_writer = "", inf
        self._fills_table = any(stage.pipeline in table_writers(app, other) for one in app for other in one.stages)
        """Whether other tasks wait for this one's progress, so that it is committed at once."""
        self.scheduler.spawn(self._run())

    def step(self) -> None:
        """Does what is due; `scheduler.wake_at` says when to call again."""
        try:
            self.scheduler.step()
        except (TaskMigrated, *TOPIC_GONE):
            self._on("migrated")
        except LocalStoreDamaged as error:
            self._host.warn(f"task {self.name}: {error}; its state is restored from the commit log")
            self._on("migrated")
        except ZBrokerError as error:
            self.error = self._named(error)
            self._on("error")
        except _Stopped:
            self._on("stopped")

    def stop(self) -> None:
        """Ends the task in order, within `STOP_TIMEOUT`."""
        if self.state == "running":
            self.scheduler.spawn(self._give_up_later())
        self._on("stop")

    def close(self) -> None:
        """Ends the task at once, as a crash would."""
        self.scheduler.close()
        self._processed.add(self.inputs)
        if self._local is not None:
            self._local.close()
            self._local = None

    def hurry(self) -> bool:
        """Has deferred transactions committed now. Returns False if there are none, or this was asked for before."""
        if self._is_hurried or not self._deferred.progress:
            return False
        self._is_hurried = True
        self.scheduler.wake()
        return True

    def look_for_erasures(self, topics: Mapping[str, messages.Topic]) -> None:
        """Has a running task commit its work and open again, if one of some topics has a new erasure for it."""
        if self.state == "running" and erasures.is_behind(self.progress, topics):
            self._has_new_erasure = True
            self.scheduler.wake()

    def committed_places(self) -> dict[str, InputOffset]:
        """Returns the positions of the inputs as of this owner's last commit; none before its first commit."""
        positions = self.progress.positions
        return {
            name: InputOffset(positions[name].topic, positions[name].topic_id, positions[name].partition, offset)
            for name, offset in self._committed_offsets.items()
        }

    def _on(self, event: TaskEvent) -> None:
        self.state = TRANSITIONS[self.state, event]
        if self.state in ("closed", "failed"):
            self.close()

    async def _give_up_later(self) -> None:
        await self.scheduler.sleep(STOP_TIMEOUT)
        self._host.warn(f"task {self.name} stops before the cluster has answered; its next owner finishes the work")
        raise _Stopped

    def _named(self, error: ZBrokerError) -> AppFailed:
        app = self.stage.pipeline.app
        skip = command_line("app skip", app)
        advice = f"; to skip that and continue, run `{skip}`" if error.details.get("skip") else ""
        named = AppFailed(f"app {app}, task {self.name}: {error}{advice}")
        named.details = {name: value for name, value in error.details.items() if name != "skip"}
        named.__cause__ = error.__cause__ if isinstance(error, AppFailed) else error
        return named

    # Taking over ---

    async def _run(self) -> None:
        stage, version = self.stage, self._host.metadata_version()
        senders = [planned.sender.commit_log for planned in stage.inputs if planned.sender]
        table = [str(stage.pipeline.output)] if stage.pipeline.table and stage.repartitions else []
        topics = await self._find_topics(
            [stage.commit_log, *senders, *table, *(planned.topic for planned in stage.inputs), *self._outputs]
        )
        earlier = await _describe_earlier_inputs(self.scheduler, stage)
        for warning in self._processed.take_losses(topics):
            self._host.warn(warning)
        self._local = self._host.open_store(f"{stage.name}-{self.number}")
        self._log = CommitLog(
            self.scheduler, RemotePartition(self.scheduler, topics[stage.commit_log], self.number), self._local
        )
        await self._log.catch_up()
        self._load_progress()  # a program with another fingerprint must not fence the right one
        await self._log.take_over()
        self._load_progress()
        try:
            await self._open(topics, earlier)
            await self._follow_erasures(topics)
            self._on("restored")
            self.scheduler.spawn(self._watch_topics(earlier | topics, version))
            await self._work(topics)
        except TOPIC_GONE:
            raise
        except ZBrokerError as error:
            with contextlib.suppress(ZBrokerError):  # the first error tells more
                await self._commit_deferred()
            await self.scheduler.until(lambda: not self._is_writing)
            if self._log.is_current:
                await self._commit_error(error)
            raise
        raise _Stopped

    async def _find_topics(self, names: list[str]) -> dict[str, messages.Topic]:
        while True:
            topics = await describe(self.scheduler, names)
            missing = next((name for name in names if name not in topics or topics[name].restoring), None)
            if missing is None:
                self.progress.waiting = ""
                return topics
            cluster = (await self.scheduler.request(messages.Metadata(topics=[]))).cluster_id
            if missing in topics:
                waiting = f"topic {missing}, which is being restored"
            elif self._settings.cluster_id not in ("", cluster):
                waiting = "`zbroker restore`, because the cluster is not the one on which the app started"
            elif missing == app_errors(self.stage.pipeline.app):
                raise failure(f"the topic {missing} was deleted; start the app again, which creates it")
            elif is_app_topic(missing):
                reset = command_line("app reset", self.stage.pipeline.app)
                raise failure(f"the internal topic {missing} was deleted; run `{reset}`")
            else:
                waiting = f"topic {missing}, which was deleted"
            if not self.progress.waiting:
                self._host.warn(f"task {self.name} waits for {waiting}")
            self.progress.waiting = waiting
            await self.scheduler.sleep(1.0)

    def _stored_progress(self) -> Progress:
        progress = self._log.get(PROGRESS, Progress) or Progress(
            self.stage.fingerprint, first_format=FORMAT, may_count_versions=False, stops_at_flaws=True
        )
        # Earlier versions would misread what this one stores.
        progress.format = FORMAT
        progress.fingerprint = marked(progress.fingerprint)
        return progress

    def _load_progress(self) -> None:
        """Reads the committed progress. Raises `AppFailed` if the program does not fit the stored state."""
        self.progress = self._stored_progress()
        if added_grace(self.stage, self.progress.fingerprint) is None:
            raise failure(describe_change(self.stage, self.progress.fingerprint, self.progress.owner))
        self.progress.owner = self._host.name

    async def _open(self, topics: dict[str, messages.Topic], earlier: Mapping[str, messages.Topic]) -> None:
        """Opens the inputs and the outbox at their committed positions, applies any `Skip`, and commits."""
        progress, skip = self.progress, self._log.get(SKIP, Skip)
        self._starts = carry_offsets(self._starts, topics.values())
        self._backfill = carry_offsets(self._backfill, {**earlier, **topics}.values())
        restored = self._follow_restores(topics)
        if skip is not None and skip.kind == "input" and skip.name in restored:
            skip = None  # the restore may have brought the records back, or have given their offsets to new records
        await self._open_inputs(topics, skip)
        # The task's first run, or its first with a version that stores `life`.
        if not progress.life:
            progress.life = self._host.new_nonce()[:6].hex()
            progress.unmarked_failed = progress.counts.failed
        self._retries = Retries(self._log, progress, self.inputs, self.stage.pipeline.decoders())
        former = [
            output.topic for output in progress.outputs.values() if output.queue and output.topic not in self._outputs
        ]
        outputs = {name: topics[name] for name in self._outputs} | (await self._find_topics(former) if former else {})
        self.outbox = Outbox(self.scheduler, self._log, progress.outputs)
        await self.outbox.open(self.stage.pipeline.app, outputs, skip)
        if skip is not None and skip.kind == "event":
            progress.skipped.append(skip.name)
        elif skip is not None and skip.kind == "sequences":
            progress.serial += 1 << 32  # beyond the lost commits, or the next stage would take new batches for repeats
        # A commit is one batch, and always has the progress. Its largest size is reserved, and a transaction may fill
        # the remainder.
        positions = progress.positions | progress.absent
        entries = (*progress.skipped, *progress.outputs, *positions, *progress.clocks, *self._outputs)
        reserved = PROGRESS_BYTES + 2 * len(progress.fingerprint)
        reserved += sum(ENTRY_BYTES + 2 * len(name) for name in entries)
        reserved += sum(len(position.earlier) for position in positions.values()) * EARLIER_TOPIC_BYTES
        reserved += len({planned.topic for planned in self.stage.inputs}) * ENTRY_BYTES  # `unfollowed`
        reserved += sum(planned.step.is_keyed for planned in self.stage.steps) * ENTRY_BYTES
        reserved += sum(planned.step.is_join for planned in self.stage.steps) * ENTRY_BYTES
        self._pending = PendingStore(self._log.local)
        commit_bytes = max_batch(self._log.partition.topic) - reserved
        joinable = max_batch(outputs[str(self.stage.output)]) // 2 if self.stage.repartitions else commit_bytes
        state = self._deferred.open(self._pending, min(commit_bytes, joinable))
        self._placement = Placement(self.stage, self._log.partition, topics, self._starts, progress)
        self.processor = Processor(
            self.stage, self.number, self._host, self._settings, progress=progress, inputs=self.inputs,
            store=StateStore(state, self.memory // 2), commit_bytes=commit_bytes,
            sink=Sink(self.stage, self.number, outputs, progress), placement=self._placement, halt=self._halt,
            outcomes=self._outcomes, senders_mix=_senders_mix(self.stage, earlier, self._backfill),
            tasks=len(self._log.partition.topic.partitions),
            table_version=table_version(self.stage.pipeline, topics, self._log.get(TABLE_IDS, dict[str, str])),
        )  # fmt: skip
        if flaw := of_output(self.stage.pipeline, outputs):
            self.processor.report_flaw(flaw)
        progress.window_clocks = self.processor.plan.window_clocks
        progress.window_rules = self.processor.plan.rules
        if progress.stopped or not progress.counts.failed:
            progress.error = ""  # it comes again unless it is corrected
        progress.stopped, progress.skip, progress.waiting = False, None, ""
        pipeline = self.stage.pipeline
        late = (planned.step.late or pipeline.late for planned in self.stage.steps if planned.step.timed)
        progress.late_topics = tuple(dict.fromkeys(filter(None, late)))
        progress.error_topics = _error_topics(pipeline.app, self._errors_to, progress)
        if not (progress.counts.processed and erasures.keeps_keys(self.stage)):
            progress.keeps_keys = erasures.keeps_keys(self.stage)
        stops = erasures.stopping_erasures(self.stage, progress, self.outbox.unreadable)
        progress.stops = stops if self._on_obstacle == "stop" else ""
        if not self._settings.until_end:
            progress.goal, progress.finished = NO_GOAL, False
        await self._commit(dict.fromkeys(self._log.local.get_many([SKIP, DELETED])), {})
        await self._until_written()

    async def _follow_erasures(self, topics: Mapping[str, messages.Topic]) -> None:
        async def commit(changes: Changes, outputs: Outputs) -> None:
            await self._commit(changes, outputs)
            await self._until_written()
            outbox = self.outbox
            await self.scheduler.until(lambda: outbox.is_empty or outbox.needs_commit or outbox.error)
            if outbox.error is not None:
                raise outbox.error
            if outbox.needs_commit:
                await commit({}, {})

        forgetting = Forgetting(
            self.stage, self.scheduler, self._log, self.progress, commit, topics=topics, has_ids=self._commits_outputs,
            on_obstacle=self._on_obstacle,
        )  # fmt: skip
        await forgetting.follow(self.inputs)
        if forgetting.has_changed_state:
            raise TaskMigrated

    def _follow_restores(self, topics: Mapping[str, messages.Topic]) -> set[str]:
        """Moves the positions into restored topics, and returns the names of these inputs."""
        restored = set()
        positions = self.progress.absent | self.progress.positions
        self.progress.absent = {}
        for name, old in positions.items():
            if old.topic not in topics or is_app_topic(old.topic):
                continue
            topic = topics[old.topic]
            new = carry_position(old, topic)
            if new.partition < len(topic.partitions):
                self.progress.positions[name] = new
            elif new.topic_id == topic.topic_id:
                self.progress.absent[name] = new
            if new.topic_id != old.topic_id:
                restored.add(name)
            if new.offset < old.offset:
                self._host.warn(
                    f"{old.topic}/{old.partition} was restored from a backup without offsets {new.offset} to "
                    f"{old.offset - 1}, which task {self.name} had passed. The task continues at offset {new.offset}, "
                    "and keeps its totals; to count only what the topic has now, start the app with --afresh"
                )
        return restored

    async def _open_inputs(self, topics: Mapping[str, messages.Topic], skip: Skip | None) -> None:
        tasks, clocks = len(self._log.partition.topic.partitions), []
        for index, planned in enumerate(self.stage.inputs):
            topic = topics[planned.topic]
            if self.stage.is_keyed and not planned.is_broadcast and len(topic.partitions) % tasks:
                name = f"the restored topic {topic.name}" if topic.restored_from else f"topic {topic.name}"
                raise failure(
                    f"{name} has {len(topic.partitions)} partitions now, so keys no longer reach the tasks "
                    f"that have their state, and their old records are in other partitions than their new ones; "
                    f"{way_to_route(planned)} and run with --afresh, and in future give such a topic a multiple of the "
                    f"number of tasks ({tasks})"
                )
            numbers = range(len(topic.partitions))
            for number in numbers if planned.is_broadcast else numbers[self.number :: tasks]:
                partition = RemotePartition(self.scheduler, topic, number)
                name = input_name(partition.name, index)
                position = await self._find_position(name, partition, skip, {} if planned.from_start else self._starts)
                position = carry_position(position, topic)  # a new position learns the topic's earlier ids
                source = Input(name, planned, partition, position, self.stage.pipeline.decoders())
                source.backfill_end = self._backfill.get(topic.topic_id, {}).get(number, 0)
                self.inputs.append(source)
                if planned.sender is not None:
                    senders = range(len(topics[planned.sender.commit_log].partitions))
                    clocks += [sender_name(name, sender) for sender in senders]
                elif not planned.is_table:
                    clocks.append(name)
        positions = {source.name: source.position for source in self.inputs}
        if self._settings.until_end or positions != self.progress.positions or not _fits(self.progress.rest, topics):
            self.progress.rest = None
        self.progress.positions = positions
        self.progress.clocks = {name: self.progress.clocks.get(name) or InputClock() for name in clocks}

    async def _find_position(
        self, name: str, partition: RemotePartition, skip: Skip | None, starts: Offsets
    ) -> Position:
        """Returns where an input goes on: after a skip, at its committed position, or at its start if it is new.

        Raises `AppFailed` if the position belongs to a topic that was replaced, unless the app skips deleted records.
        """
        topic, position = partition.topic, self.progress.positions.get(name)
        at = partial(
            Position, topic.name, topic.topic_id, partition.number, erasure=last_erasure_id(topic.erasures),
            times=(END_OF_TIME, NO_TIME), last_loss=erasures.last_loss(topic),
        )  # fmt: skip
        start = (self._log.get(DELETED, dict[str, InputOffset]) or {}).get(name)
        if start is not None and start.topic_id == topic.topic_id and position and position.is_before(start):
            skip = Skip("input", name, start.offset)
        if skip is not None and (skip.kind, skip.name) == ("input", name):
            self._host.warn(f"task {self.name} skips to offset {skip.at} of {partition.name}")
            if position is not None and position.topic_id == topic.topic_id:
                return msgspec.structs.replace(position, offset=skip.at, epoch=-1, excused_below=-1)
            return at(skip.at, serials=position.serials if position else {}, first=skip.at)
        if position is not None and position.topic_id == topic.topic_id:
            return position
        earliest = (await partition.offsets()).log_start_offset
        if position is not None:
            sentence = f"topic {topic.name} was deleted and created again, perhaps with records that were not processed"
            if topic.restored_from:
                sentence = f"topic {topic.name} was restored, and nothing shows which of its records were processed"
            if not self._settings.skips_deleted:
                advice = (
                    "to count only the new topic, start the app with --afresh, which also empties its outputs. "
                    "A skip keeps the old topic's totals"
                )
                raise failure(f"{sentence}; {advice}", Skip("input", name, earliest))
            self._host.warn(f"{sentence}; reading the new topic from its start")
        first = max(earliest, starts.get(topic.topic_id, {}).get(partition.number, 0))
        return at(first, first=first)

    # Working ---

    async def _work(self, topics: Mapping[str, messages.Topic]) -> None:
        """Computes and commits transactions until the task stops, fails or meets an erasure, and commits once more."""
        scheduler, processor, outbox = self.scheduler, self.processor, self.outbox
        deferred = self._deferred
        await self._start_reading(topics)
        while self.state == "running" and not (self._blocking_error() or self._has_new_erasure):
            if processor.announced_at == inf and outbox.is_empty and not (self._is_writing or deferred.has_outputs):
                processor.announced_at = max(outbox.delivered_at, self._opened_at)
            self._share_memory()
            processor.retry = self._retries.next_input()
            if self._may_compute() and (processor.has_work() or processor.marker_due() <= self._host.clock()):
                await self._transact()
            elif not self._is_writing and (outbox.needs_commit or self._retries.needs_commit or self._has_news()):
                await self._commit_all()
            if self._is_writing:
                await scheduler.until(lambda: not self._is_writing or self._is_called_for())
                continue
            deadline = min(self._host.clock() + LOOK_INTERVAL, processor.marker_due() if self._may_compute() else inf)
            await scheduler.until(self._is_called_for, deadline)
        await self._commit_deferred()
        await self._until_written()
        await scheduler.until(lambda: outbox.is_empty or outbox.error, self._host.clock() + STOP_TIMEOUT / 2)
        await self._commit({}, {})
        await self._until_written()
        if error := self._blocking_error():
            raise error
        if self.state == "running":
            raise TaskMigrated  # for the erasure
        if not outbox.is_empty:
            self._host.warn(f"task {self.name} stops with results that are not delivered; its next owner sends them")

    def _is_called_for(self) -> bool:
        """Returns whether the main loop has something to do."""
        outbox = self.outbox
        needs_commit = outbox.needs_commit or (self._fills_table and outbox.is_empty and outbox.has_news)
        return (
            (self._may_compute() and self.processor.has_work())
            or ((needs_commit or self._is_hurried) and not self._is_writing)
            or self.state != "running"
            or self._has_new_erasure
            or bool(self._blocking_error())
        )

    def _may_compute(self) -> bool:
        """Returns whether a transaction may begin.

        Without a backlog, records wait for the commit that is under way, so that the next commit has them all.
        """
        return (self._has_backlog() or not self._is_writing) and self._has_room() and not self._halt.is_set

    def _has_backlog(self) -> bool:
        return self.processor.tree.is_behind or any(source.has_backlog for source in self.inputs)

    def _has_room(self) -> bool:
        return self.outbox.has_room(self.memory // 4)

    def _blocking_error(self) -> ZBrokerError | None:
        unreadable = (
            source.error for source in self.inputs if source.error and source.position.offset >= source.fetched
        )
        return self._side_error or self.processor.error or self.outbox.error or next(unreadable, None)

    def _share_memory(self) -> None:
        """Gives half to the cache, and a quarter each to the inputs and the outbox."""
        self.processor.store.cache_limit = self.memory // 2
        self.processor.store.evict()
        for source in self.inputs:
            source.buffer_limit = max(1, min(BUFFER_MAX, self.memory // 4 // len(self.inputs)))

    async def _start_reading(self, topics: Mapping[str, messages.Topic]) -> None:
        scheduler, progress = self.scheduler, self.progress
        self._opened_at = self._host.clock()
        if self._settings.until_end:
            await scheduler.until(lambda: self.ends is not None or self.state != "running")
            if self.ends is None:
                return
            if progress.goal != goal_of(self.ends):
                progress.goal, progress.finished = goal_of(self.ends), False
            ends = carry_offsets(self.ends, topics.values())
            for source in self.inputs:
                if source.planned.source is not None:
                    source.limit = source.required = ends.get(source.position.topic_id, {}).get(
                        source.position.partition, 0
                    )
        elif tables := [source for source in self.inputs if source.planned.is_table]:
            scheduler.spawn(self._read_tables_first(tables))
        for source in self.inputs:
            skips_deleted = self._settings.skips_deleted and source.planned.source is not None
            scheduler.spawn(source.run(scheduler, progress, skips_deleted=skips_deleted))
            if source.planned.sender is not None:
                committed = partial(self._committed_offsets.__getitem__, source.name)
                scheduler.spawn(purge(scheduler, source.partition, committed))
            needs_end = source.name in progress.clocks or (source.planned.sender is not None and len(self.inputs) > 1)
            if self.stage.timed and needs_end and not self._settings.until_end:
                scheduler.spawn(self._confirm_end(source))
            elif self.stage.listens and not (source.planned.is_table or self._settings.until_end):
                scheduler.spawn(listen(scheduler, self._host.clock, self.processor, source, self._settings))
            if self.stage.timed and source.planned.sender is not None and not self._settings.until_end:
                senders = IdleSenders(scheduler, self.processor, source, topics[source.planned.sender.commit_log])
                scheduler.spawn(senders.run(self._settings))
        scheduler.spawn(self._watch_placement())
        scheduler.spawn(self._retries.watch(scheduler))
        scheduler.spawn(self._warn_of_dropped(progress.counts.late, progress.counts.failed))

    async def _transact(self) -> None:
        if (self.stage.has_state or self.stage.combines) and self._is_filling():
            await self.scheduler.until(lambda: not self._is_filling(), self._host.clock() + FILL_TIMEOUT)
        watermark = self.progress.watermark
        had_backlog = self._has_backlog()
        changes, outputs = self.processor.compute()
        spent_parcels = self._retries.settle()
        has_leapt = self.progress.watermark > watermark + SILENCE_COMMIT_INTERVAL * 1000
        self._has_leapt |= has_leapt and self.progress.counts.state_keys > 0
        # A key that also reaches another task should stop this one before its wrong results are committed.
        if self._placement.is_due or (self.progress.finished and self._placement.has_misplaced_keys):
            await self._placement.search(self.scheduler)
        if outputs and not self._commits_outputs:
            await self._until_written()
            self._write(partial(self.outbox.send_uncommitted, outputs))
            outputs = {}
        is_urgent = had_backlog or self._fills_table or bool(spent_parcels)
        await self._commit_or_defer(changes | spent_parcels if spent_parcels else changes, outputs, is_urgent=is_urgent)
        self.processor.store.commit(changes)
        self._has_new_erasure |= any(source.position.needs_compaction for source in self.inputs)

    async def _commit_or_defer(self, changes: Changes, outputs: Outputs, *, is_urgent: bool) -> None:
        deferred = self._deferred
        if changes or outputs:
            if is_urgent or not deferred.has_room(changes, outputs):
                await self._commit_deferred()
                await self._commit(changes, outputs)
                return
            deferred.add(changes, outputs, self.progress)
        if deferred.is_awaited(self.processor.tree.output_watermark) or self.outbox.needs_commit or self._has_news():
            await self._commit_all()

    def _is_filling(self) -> bool:
        return any(source.is_filling for source in self.inputs)

    def _has_news(self) -> bool:
        """Whether it is time for a commit that no result waits for.

        Such a commit saves positions, counts or clocks. If only the clocks have moved, it waits for at least
        `SILENCE_COMMIT_INTERVAL`, and is made only if results wait for them. So an idle app writes little. A watermark
        that has leapt, and a `Progress.rate` that is not yet 0, are saved after `commit_interval`.
        """
        since = self._host.clock() - self._committed_at
        is_urgent = self.progress.finished or self._fills_table or self._is_hurried
        if since < self._settings.commit_interval and not is_urgent:
            return False
        self.progress.waiting = self._waiting_for()
        patience = max(SILENCE_COMMIT_INTERVAL, (self._committed_at - self._news_at) / 4)
        saves_time = self._has_leapt or (since >= patience and self.processor.tree.holds_results)
        is_outdated = bool(self._deferred.progress or (self.progress.rate and since >= self._settings.commit_interval))
        return saves_time or is_outdated or _summary(self.progress) != self._committed

    def _waiting_for(self) -> str:
        """Returns what holds the task up, for people; empty if nothing does."""
        stalled = 0.0 if self.outbox.is_empty else self._host.clock() - max(self.outbox.delivered_at, self._opened_at)
        if stalled > STALLED_MAX and not self._settings.trusts_clock:
            raise TaskMigrated
        if self.scheduler.problems:
            return next(iter(self.scheduler.problems.values()))[:WAITING_MAX]
        if stalled > STALLED_AFTER:
            return next(
                f"partition {name} to store results" for name, output in self.progress.outputs.items() if output.queue
            )
        if self._host.clock() > self._awaited_writer[1] + STALLED_AFTER:
            return f"pipeline {self._awaited_writer[0]} to fill the table"
        if backfilling := self.processor.watermarks.backfilling:
            return f"the end of the backfill in {parse_clock_name(min(backfilling))[0]}"
        if not (slowest := self.processor.watermarks.slowest()):
            return ""
        partition, index, sender = parse_clock_name(slowest)
        if self.progress.clocks[slowest].idle and (sender is None or slowest in self.processor.promises):
            return ""  # it catches up in the next tick
        if sender is not None and (stage := self.stage.inputs[index].sender):
            return f"the watermark of task {stage.name}/{sender}"
        return f"newer times in {partition}"

    async def _commit_all(self) -> None:
        """Begins a commit of the deferred transactions and the present progress."""
        await self._commit(*self._deferred.take(self.processor.sent_watermark))

    async def _commit_deferred(self) -> None:
        """Begins a commit of the deferred transactions, if there are any, without the work that has followed them."""
        if self._deferred.progress:
            progress = msgspec.msgpack.decode(self._deferred.progress, type=Progress)
            progress.outputs = self.progress.outputs  # deliveries have gone on
            await self._commit(*self._deferred.take(NO_TIME), progress)

    async def _commit(self, changes: Changes, outputs: Outputs, progress: Progress | None = None) -> None:
        """Begins a commit, once the one before it is done. `progress` is the present one if left out."""
        await self._until_written()
        progress = progress or self.progress
        if self.state == "running":
            progress.waiting = self._waiting_for()
        progress.rate = self.progress.rate = self._rate.measure(self._host.clock(), self.progress.counts.processed)
        records = changes | self.outbox.stage(outputs)
        records[PROGRESS] = msgspec.msgpack.encode(progress)
        summary, self._committed_at = _summary(progress), self._host.clock()
        if summary != self._committed:
            self._committed, self._news_at = summary, self._committed_at
        offsets = {name: position.offset for name, position in progress.positions.items()}
        followed = {
            source.name: erasures.followed_at(self.stage.pipeline.app, progress, progress.positions[source.name])
            for source in self.inputs
            if source.planned.source is not None
        }
        self._pending.write(changes)
        self._has_leapt = self._is_hurried = False

        async def append() -> None:
            await self._log.commit(records)
            self._pending.clear()
            self._committed_offsets.update(offsets)
            self.followed = followed
            self.outbox.release()

        self._write(append)

    def _write(self, write: Callable[[], Awaitable[None]]) -> None:
        """Starts a write in the background. `_until_written` waits for it, and raises its error."""

        async def run() -> None:
            try:
                await write()
            except ZBrokerError as error:
                self._side_error = error
            self._is_writing = False

        self._is_writing = True
        self.scheduler.spawn(run())

    async def _until_written(self) -> None:
        if self._is_writing:
            await self.scheduler.until(lambda: not self._is_writing)
        if self._side_error is not None:
            raise self._side_error

    async def _commit_error(self, error: ZBrokerError) -> None:
        """Adds an error to the last committed progress. A former owner learns here that it is fenced."""
        progress = self._stored_progress()
        progress.owner, progress.error, progress.stopped = self._host.name, str(error)[:ERROR_MAX], True
        progress.skip = error.details.get("skip")
        with contextlib.suppress(ZBrokerError):  # the first error tells more
            await self._log.commit({PROGRESS: msgspec.msgpack.encode(progress)})

    # Background coroutines ---

    async def _confirm_end(self, one: Input) -> None:
        """Asks an input's leader in each tick where it ends, and counts the silence once all of it is processed."""
        processor, settings, clock = self.processor, self._settings, self._host.clock
        asked = clock()
        while True:
            before, newest = asked, processor.watermarks.newest()
            present = processor.watermarks.latest_present()
            await self.scheduler.sleep_until(before + settings.tick)
            asked = clock()
            end = (await one.partition.offsets()).offset
            await self.scheduler.until(partial(one.has_reached, end))
            one.known_time = newest
            processor.timing.on_read_to_end(one.name, settings.silence_of(asked - before))
            processor.clock_moved |= processor.tree.next_wake <= processor.timing.listened
            if one.planned.sender is None and one.active_at < asked:
                processor.watermarks.on_silence(
                    one.name, settings.silence_of(asked - max(before, one.active_at)), newest, present
                )
                if self.progress.clocks[one.name].idle:
                    processor.clock_moved, processor.idle_at[one.name] = True, asked

    async def _read_tables_first(self, tables: list[Input]) -> None:
        """Holds fetched records back until the tables' ends are known. So a record sees all earlier updates.

        For example, a price is written to a table, and then an order to the stream. Both are fetched independently, so
        the order may arrive first. The task then asks where the table ends, and reads it up to there before the order.
        """
        streams = [source for source in self.inputs if source not in tables]
        fetched = [stream.fetched for stream in streams]
        while True:
            for stream, offset in zip(streams, fetched, strict=True):
                stream.limit = offset
            await self.scheduler.until(lambda: any(stream.fetched > stream.limit for stream in streams))
            fetched = [stream.fetched for stream in streams]
            for writer in self._table_writers:
                self._awaited_writer = writer.name, self._host.clock()
                await writer.catch_up()
            self._awaited_writer = "", inf
            ends = await self.scheduler.gather(table.partition.offsets for table in tables)
            for table, end in zip(tables, ends, strict=True):
                table.required = end.offset

    async def _watch_placement(self) -> None:
        """Searches other tasks' inputs for misplaced keys from time to time, since a key may arrive there later."""
        while True:
            await self.scheduler.until(lambda: self._placement.has_misplaced_keys)
            await self.scheduler.sleep(SEARCH_INTERVAL)
            try:
                await self._placement.search(self.scheduler)
            except AppFailed as error:
                self._side_error = error

    async def _watch_topics(self, topics: dict[str, messages.Topic], version: int) -> None:
        """Has the task opened again when a topic gets another id, more partitions, other settings or another schema.

        An erasure in an input has the same effect.
        """

        def has_changed() -> bool:
            return self._host.metadata_version() != version

        while True:
            await self.scheduler.until(has_changed)
            version = self._host.metadata_version()
            found = await describe(self.scheduler, list(topics))
            for name, old in topics.items():
                if name not in found or (found[name].topic_id, found[name].settings) != (old.topic_id, old.settings):
                    raise TaskMigrated
                if found[name].schema != old.schema:
                    raise TaskMigrated
            self.look_for_erasures(found)

    async def _warn_of_dropped(self, late: int, failed: int) -> None:
        """Logs late and failed records at once, and then once a minute."""

        def has_more() -> bool:
            return (self.progress.counts.late, self.progress.counts.failed) != (late, failed)

        while True:
            await self.scheduler.until(has_more)
            counts = self.progress.counts
            if counts.late > late:
                description = self.processor.late.take_description()
                self._host.warn(f"task {self.name}: late records: {counts.late - late}; {description}")
            if counts.failed > failed:
                self._host.warn(
                    f"task {self.name}: records set aside in {self._errors_to}: {counts.failed - failed}; "
                    f"the last one raised {self.progress.error}"
                )
            late, failed = counts.late, counts.failed
            await self.scheduler.until(
                lambda: self.state != "running" and has_more(), self._host.clock() + WARN_INTERVAL
            )


class _Stopped(Exception):
    """Ends all coroutines of a task that was asked to stop."""


def _summary(progress: Progress) -> bytes:
    """Returns the encoded progress without the clocks, which move all the time in silence and so are no news."""
    still = msgspec.structs.replace(progress, clocks={}, watermark=0, operator_watermarks={}, capped=0, listened=0)
    return msgspec.msgpack.encode(still)


async def _describe_earlier_inputs(scheduler: Scheduler, stage: Stage) -> dict[str, messages.Topic]:
    """Returns the topics in front of a `.key()`, if the order of their records matters. Some may be deleted."""
    names = sorted({planned.topic for planned in stage.earlier_inputs})
    return await describe(scheduler, names) if names and stage.timed else {}


def _senders_mix(stage: Stage, earlier: Mapping[str, messages.Topic], backfill: Offsets) -> bool:
    """Returns whether a key's records may reach a stage behind `.key()` in an order that is a matter of chance.

    That is so if the earlier stages read several partitions, even in one task, or a backfill.
    """
    sources = [planned for planned in stage.earlier_inputs if planned.source]
    return len(sources) > 1 or any(len(one.partitions) > 1 or one.topic_id in backfill for one in earlier.values())


def _fits(promise: IdlePromise | None, topics: Mapping[str, messages.Topic]) -> bool:
    """Returns whether the task's stored promise (`idle_senders`) is about the topics as they are now."""
    return promise is None or all(
        (topics[end.topic].topic_id, len(topics[end.topic].partitions)) == (end.topic_id, end.partitions)
        for end in promise.ends
        if end.topic in topics
    )


def goal_of(ends: Offsets) -> Goal:
    """The `Progress.goal` for the end offsets of a pipeline's inputs."""
    return Goal(crc32("".join(sorted(ends)).encode()), sum(sum(offsets.values()) for offsets in ends.values()))


def _error_topics(app: str, errors_to: str | None, progress: Progress) -> tuple[str, ...]:
    """Returns the topics that a retry reads. The app's own topic may have records from an earlier run."""
    topics = [errors_to] if errors_to else []
    own = app_errors(app)
    if own not in topics and own in progress.error_topics and progress.counts.failed:
        topics.append(own)
    return tuple(topics)
