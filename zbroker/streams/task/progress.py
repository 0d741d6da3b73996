"""Defines the `Progress` of a stream app's task: all that the task stores besides its operators' state.

A task processes some partitions of one stage of a pipeline. It writes its state to its commit log, and every commit
ends with the whole `Progress`: where the task is in each input, the event time, and the results that their topics do
not have yet. After a crash, any worker continues from the last commit, and neither skips nor repeats a record. The
module also has the settings and counters that the parts of a task share, and the check of the stored format.

Between two stages, records pass through a repartition topic. A *sender* is a task that writes to such a topic. Besides
batches of records, which it numbers, it sends *markers* with its watermark.

For example, a task has processed the offsets 0 to 99 of `readings/0`, which has given one batch of results. It commits
its state, that batch, and a `Progress` with a `Position` at offset 100 and an `OutputProgress` with the batch in its
`queue`. Only then does it write the batch to the output topic. If it crashes before the next commit, its successor
sends the batch with the same sequence number, so the topic has it once.

The structs in a `Progress` are stored, and every later version must read them. So a field keeps its name, or its place
in an `array_like` struct, and a new field has a default that is right for the state of earlier versions.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from math import inf
from typing import Literal, NamedTuple

import msgspec

from zbroker.base.log_limits import LogLimiter
from zbroker.client.key_tally import KeyTally
from zbroker.errors import AppFailed
from zbroker.streams.events import NO_TIME
from zbroker.streams.operators.base import Clock, Rule
from zbroker.streams.operators.join_tally import JoinTally
from zbroker.streams.task.rejected_keys import RejectedKeys, Unretried, UnretriedKeys
from zbroker.version import written_by

FORMAT = 7
"""The format of what an app stores. This version reads all earlier formats, and refuses later ones."""

HISTORY = 32 << 20
"""The default of `App(history=)`, in bytes."""

_TICKS_PER_IDLE = 10
"""How often a silent partition is checked within `idle`. More checks measure the silence better, and cost requests."""
_TICK_MIN_S = 0.05
_TICK_MAX_S = 1.0
_FORMAT_OF_0_27 = 7

Offsets = Mapping[str, Mapping[int, int]]
"""Offsets by topic id and partition."""


class TaskSettings(msgspec.Struct, frozen=True):
    """The options of `App` that tasks need. Times are seconds.

    Attributes:
        trusts_clock: whether a long pause between two looks at a partition counts as silence. On a real machine it may
            be an outage, during which producers have held records back.
        commit_interval: the longest delay of a commit that only saves state, and has no results (`deferred`).
        cluster_id: the cluster in which the worker has started.
        clock: the app's `clock=`. None stands for `"key"`, except in windows with a topic for late records.
        malformed_to: the topic for the malformed records of pipelines without `on_error`. None: they stop the task.
        accepts_erasures: whether the app goes on if it cannot remove erased records from its results (`erasures`).
        history: the bytes that each step may keep for records that arrive out of order. None stands for `HISTORY`; the
            rule for late records then also depends on whether the app has a topic for them (`window_rules`).
    """

    idle: float = 5.0
    future: float = 3600.0
    exactly_once: bool = True
    skips_deleted: bool = False
    concurrency: int = 64
    memory: int = 256 << 20
    until_end: bool = False
    trusts_clock: bool = False
    cluster_id: str = ""
    commit_interval: float = 5.0
    clock: Clock | None = None
    malformed_to: str | None = None
    history: int | None = None
    accepts_erasures: bool = False

    @property
    def history_bytes(self) -> int:
        """The budget of each step's history."""
        return HISTORY if self.history is None else self.history

    @property
    def tick(self) -> float:
        """The time between two looks at a silent partition."""
        return min(_TICK_MAX_S, max(_TICK_MIN_S, self.idle / _TICKS_PER_IDLE))

    def silence_of(self, seconds: float) -> float:
        """How much of the time between two looks at a partition counts as silence."""
        return seconds if self.trusts_clock else min(seconds, 2 * self.tick)


class Goal(msgspec.Struct, frozen=True, array_like=True):
    """Where a run with `until_end` ends: a hash of the ids of a pipeline's inputs, and the sum of their end offsets."""

    topics: int = -1
    offsets: int = -1

    def covers(self, other: Goal) -> bool:
        """Whether this goal was set at the same time as the other, or later."""
        return self.topics == other.topics and self.offsets >= other.offsets


NO_GOAL = Goal()


class EarlierTopic(NamedTuple):
    """An input partition as it was before a restore.

    Attributes:
        end: the offset below which the present partition has the same records.
        read: how far the task had read the earlier partition. A newer backup may bring back what lies beyond `end`.
    """

    end: int
    read: int


class Position(msgspec.Struct, array_like=True):
    """The next offset to process in an input partition, and the leader epoch of the record before it.

    Attributes:
        serials: in a repartition topic, the serial number and the offset of each sender's last batch.
        first: the offset at which the task began; 0 if that is not known.
        earlier: by the ids that the topic had before restores.
        excused_below: a task stops if compaction has removed tombstones that it has not read, since it would keep
            deleted keys. That is no error below this offset. Compaction had removed them before the task's first
            record, or `zbroker app skip` has given them up. -1: the next fetch sets it.
        erasure: the id of the topic's last erasure that the task has applied; empty if it has stored none.
        times: the oldest and the newest timestamp of the processed records. None if an earlier version has run.
        has_deletions: whether the task has taken a tombstone of a compacted topic since it last asked for compaction.
        compact_at: an erasure may force a compaction of the input, to remove an erased key's values. This is the offset
            at which that ends. Once the task has read so far, it has its own topics compacted too if it
            `has_deletions`, and sets this to 0.
        last_loss: the id of the last applied erasure that concerns apps. The results may lack the erased records.
    """

    topic: str
    topic_id: str
    partition: int
    offset: int
    epoch: int = -1
    serials: dict[int, tuple[int, int]] = {}
    first: int = 0
    earlier: dict[str, EarlierTopic] = {}
    excused_below: int = 0
    erasure: str = ""
    times: tuple[int, int] | None = None
    has_deletions: bool = False
    compact_at: int = 0
    last_loss: str = ""

    @property
    def needs_compaction(self) -> bool:
        """Whether the task's own topics need compaction too, since it may have copied an erased key's tombstone."""
        return self.has_deletions and 0 < self.compact_at <= self.offset

    def is_before(self, start: InputOffset) -> bool:
        """Returns whether the next record is gone from a partition that begins at `start`."""
        return self.topic_id != start.topic_id or self.offset < start.offset


class InputClock(msgspec.Struct, array_like=True):
    """The event time of an input partition, or of a task that sends to a repartition topic (`watermarks`).

    Attributes:
        highest: the partition's highest event time, or the sender's watermark.
        silence: seconds for which the partition is known to have had no new record.
        lifted_to: while this input is idle, its clock is at least this time, which the other inputs have reached.
        offered: the newest time that the task knew at a sender's last idle marker. Its next one makes this `lifted_to`.
        ended: the goal that a sender has reached with `until_end`.
        gained: ms that an earlier silence has added to `highest`.
        promise_held: for how many seconds since its last marker a sender is known to have been idle.
        present: the broker's time up to which the partition is read; `NO_TIME` if that is not known.
        ahead_since: the arrival of the partition's first record from the future, if the task has had no other since.
    """

    highest: int = NO_TIME
    silence: float = 0.0
    idle: bool = False
    lifted_to: int = NO_TIME
    offered: int = NO_TIME
    ended: Goal = NO_GOAL
    gained: int = 0
    promise_held: float = 0.0
    present: int = NO_TIME
    ahead_since: int = NO_TIME


class PartitionEnd(NamedTuple):
    """Where a partition has ended, while its topic had so many `partitions`."""

    topic: str
    topic_id: str
    partitions: int
    partition: int
    offset: int


class IdlePromise(msgspec.Struct, frozen=True, array_like=True):
    """An idle sender's promise to send nothing before some event time.

    With it, the receivers advance the sender's clock themselves, so an idle app need not keep writing markers. The
    promise holds for as long as the partitions that feed the sender still end at `ends`.

    Attributes:
        serial: the number of its last batch before the marker that came with the promise.
        time: its watermark, which goes on at the wall clock's pace up to `until`.
        due: when the sender's own next result is due. `delay`: how far its watermark is behind its input.
    """

    serial: int
    time: int
    until: int
    due: int
    ends: list[PartitionEnd]
    delay: int = 0


class Undelivered(msgspec.Struct, array_like=True):
    """The batches of one commit for one output partition.

    Attributes:
        key: their key in the commit log. `offset`: they are not before this offset of it.
        delivered: how many of them the partition has.
    """

    key: bytes
    offset: int
    delivered: int = 0


class OutputProgress(msgspec.Struct, array_like=True):
    """How far an output partition is written.

    Attributes:
        epoch, sequence: the producer epoch and the sequence of the first batch that is not delivered.
        offset: no undelivered batch can be before this offset of the partition.
    """

    topic: str
    topic_id: str
    partition: int
    epoch: int = 0
    sequence: int = 0
    offset: int = -1
    queue: list[Undelivered] = []


class Skip(msgspec.Struct, frozen=True):
    """What `zbroker app skip` gives up.

    ========= ===================== ==================================================================
    kind      name                  effect
    ========= ===================== ==================================================================
    input     an input partition    reading goes on at the offset `at`
    event     its origin            a result or a timer that raises an exception is dropped
    output    an output partition   the batch with the sequence `at` is dropped
    sequences                       outputs that the commit log has forgotten may be written again
    ========= ===================== ==================================================================
    """

    kind: Literal["input", "event", "output", "sequences"]
    name: str = ""
    at: int = 0


class Unfollowed(NamedTuple):
    """A topic's last erasure that a task could not apply to its state and its results.

    Attributes:
        sentence: why not, and what the user can do.
        is_wrong: False if the results are right, and the erased key only stays on a disk.
        has_stopped: whether the task has stopped in front of the erasure, and so meets it again when it next opens.
    """

    erasure: str
    sentence: str
    is_wrong: bool
    has_stopped: bool = False


class Counts(msgspec.Struct, array_like=True):
    """Records since the task's first start, and the present size of its state."""

    processed: int = 0
    written: int = 0
    late: int = 0
    failed: int = 0
    state_keys: int = 0
    state_bytes: int = 0


class Outcomes(msgspec.Struct):
    """The records of one pipeline since its worker has started. They are reported as `messages.PartOutcomes`."""

    taken: int = 0
    malformed: int = 0
    raised: int = 0
    retried: int = 0
    error: str = ""
    flaw: str = ""
    keys: RejectedKeys = msgspec.field(default_factory=RejectedKeys)
    unretried: UnretriedKeys = msgspec.field(default_factory=UnretriedKeys)
    tally: KeyTally = msgspec.field(default_factory=KeyTally)
    warnings: LogLimiter = msgspec.field(default_factory=LogLimiter)


class RateMeter:
    """Measures `Progress.rate` between commits that are at least a second apart."""

    def __init__(self) -> None:
        self._measured_at = -inf
        self._processed = 0
        self._rate = 0

    def measure(self, now: float, processed: int) -> int:
        """Returns the records a second, given how many have been processed in all."""
        if now >= self._measured_at + 1.0:
            self._rate = round((processed - self._processed) / (now - self._measured_at))
            self._measured_at = now
            self._processed = processed
        return self._rate


class Progress(msgspec.Struct):
    """A task as of one commit.

    Attributes:
        fingerprint: describes the stage that the state belongs to, so that an edit of the program is noticed.
        operator_watermarks: by the operator's prefix, with which its keys in the store begin.
        serial: the number of the last batch that the task has sent to a repartition topic.
        skipped: the names of events that `zbroker app skip` has given up, until they occur again.
        finished: whether the task has reached its goal, and has closed all windows.
        waiting: what holds the task up, for people.
        error: the latest error until it is corrected, and `stopped` whether it has stopped the task.
        first_format: `FORMAT` when the task began. The `planner` keeps that format's behaviour.
        rest: the task's promise while it is an idle sender.
        strays: by the operator's prefix, some keys that have reached it although their hash names another task.
        late_topics, error_topics: where the program writes late and failed records, for people.
        rate: the records that the task has lately processed in a second, for people. None before version 0.5.0.
        life: a random name that the task keeps until it is reset, by which a retry recognises the records that this
            task has set aside. Empty until a version with this field has run.
        unmarked_failed: how many records the versions before that have set aside, without naming their task.
        retried: by partition of a topic for errors, the offset after the last record that was retried (`retries`).
        is_behind: whether windows or timers are due that did not fit into the commit.
        from_tables: how many of the processed records were those of tables.
        joins: whether each join has ever found a match, by the operator's prefix.
        capped: the watermark, but no later than the broker's time (`operators.key_clocks`).
        listened: for how many ms in all the task has found its inputs read to their ends.
        window_clocks: each window of the stage and the clock that it follows.
        unretried: the last malformed record, so that its finding outlasts a reboot.
        window_rules: the rule for late records that each step has followed, by the operator's prefix.
        histories: the steps that take records in any order, each with `Operator.takes_any_since`.
        read_as_records, read_as_rows: the topics of which an aggregate has taken plain records, and rows of a table.
            Rows that follow plain records are a flaw for a sum, say, since they cannot replace those (`table_rows`).
        absent: the positions in partitions that a restored input lacks. A newer backup may bring these back.
        may_count_versions: whether an aggregate may take a compacted topic's records, as in tasks from before 0.26.
        stops_at_flaws: whether the task stops if its first records show that the pipeline would give wrong results.
            Tasks that began before 0.29 only warn.
        keeps_keys: whether all state and results so far have their records' keys. None if an earlier version has run.
        stops: which erasures would stop the task, as in `messages.Followed`.
        unfollowed: by topic, the erasure that could not be applied, until the user accepts the results.
        has_erased_traces: whether the commit log has yet to be compacted for a key that the task is forgetting.
    """

    fingerprint: str = ""
    owner: str = ""
    positions: dict[str, Position] = {}
    clocks: dict[str, InputClock] = {}
    watermark: int = NO_TIME
    operator_watermarks: dict[bytes, int] = {}
    outputs: dict[str, OutputProgress] = {}
    counts: Counts = msgspec.field(default_factory=Counts)
    serial: int = 0
    skipped: list[str] = []
    goal: Goal = NO_GOAL
    finished: bool = False
    waiting: str = ""
    error: str = ""
    stopped: bool = False
    skip: Skip | None = None
    format: int = FORMAT
    first_format: int = 1
    rest: IdlePromise | None = None
    strays: dict[bytes, list[bytes]] = {}
    late_topics: tuple[str, ...] = ()
    error_topics: tuple[str, ...] = ()
    rate: int | None = None
    life: str = ""
    unmarked_failed: int = 0
    retried: dict[str, int] = {}
    is_behind: bool = False
    from_tables: int = 0
    joins: dict[bytes, JoinTally] = {}
    capped: int = NO_TIME
    listened: int = 0
    window_clocks: tuple[tuple[str, Clock], ...] = ()
    unretried: Unretried | None = None
    window_rules: dict[bytes, Rule] = {}
    histories: tuple[tuple[str, int], ...] = ()
    read_as_records: tuple[str, ...] = ()
    read_as_rows: tuple[str, ...] = ()
    absent: dict[str, Position] = {}
    may_count_versions: bool = True
    stops_at_flaws: bool = False
    keeps_keys: bool | None = None
    stops: str = ""
    unfollowed: dict[str, Unfollowed] = {}
    has_erased_traces: bool = False

    @property
    def began_before_0_27(self) -> bool:
        """Whether the state was begun with the earlier rules for `last` and `distinct`, which it then keeps."""
        return self.first_format < _FORMAT_OF_0_27


class InputOffset(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """An offset in an input partition. The fields are the first four of a `Position`, which decodes as this type."""

    topic: str
    topic_id: str
    partition: int
    offset: int


class Destination(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The beginning of an `OutputProgress`."""

    topic: str


class ProgressSummary(msgspec.Struct):
    """What people are shown of a `Progress`. An app's user can write anything there, so collections stay encoded."""

    positions: msgspec.Raw = msgspec.Raw(b"\x80")
    watermark: int = NO_TIME
    counts: Counts = msgspec.field(default_factory=Counts)
    waiting: str = ""
    error: str = ""
    stopped: bool = False
    late_topics: msgspec.Raw = msgspec.Raw(b"\x90")
    error_topics: msgspec.Raw = msgspec.Raw(b"\x90")
    window_clocks: msgspec.Raw = msgspec.Raw(b"\x90")
    histories: msgspec.Raw = msgspec.Raw(b"\x90")
    outputs: msgspec.Raw = msgspec.Raw(b"\x80")
    rate: int | None = None


class StateFormat(msgspec.Struct):
    """What a `Progress` and a pipeline's registration have in every format. The first one did not say its number."""

    format: int = 1
    software: str = ""

    def check(self, place: str) -> None:
        """Raises `AppFailed` if a newer version of zbroker wrote the state."""
        if self.format > FORMAT:
            raise failure(
                f"{place} has format {self.format}, and this zbroker knows up to {FORMAT}; "
                f"use {written_by(self.software)}"
            )


def marked(fingerprint: str) -> str:
    """Returns a fingerprint as it is stored, with a prefix that protects the state from version 0.1.0.

    That version checks no format, and would overwrite the state. But it refuses an unknown fingerprint.
    """
    return f"format 6: {unmarked(fingerprint)}"


def unmarked(stored: str) -> str:
    """Returns a stored fingerprint without its prefix."""
    return re.sub(r"^format \d+: ", "", stored)


def failure(
    sentence: str, skip: Skip | None = None, cause: BaseException | None = None, **details: object
) -> AppFailed:
    """Returns the error that stops a task. `skip` is what `zbroker app skip` gives up to let the task go on."""
    error = AppFailed(sentence)
    error.details = {**details, "skip": skip}
    error.__cause__ = cause
    return error
