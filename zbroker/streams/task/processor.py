"""Computes one transaction of a task: it takes buffered input records, and gives state changes and encoded outputs.

A transaction here is a unit of work, which the task afterwards commits as a whole. The processor writes nothing itself.
It passes records through the operators in *slices*, which are consecutive records of one input. Tables go first, then
records that are being retried, then the stream with the oldest next record. It then moves the watermark, which closes
windows and fires timers. If the stage ends in a `.key()`, it adds a marker for the next stage, or makes a promise that
replaces further markers (`idle_senders`).

Operators handle many records at once, so an exception can leave their state half changed. An *attempt* that fails is
therefore undone as a whole: the state, the clocks, the counts and the outputs are as before it, and the operators are
made anew. The next attempt knows which events have failed:

==================================== =====================================================================
the attempt                          the next attempt
==================================== =====================================================================
an event raises, with `on_error`     sets the event aside, and ends after it
an event raises, without             ends before the record; the task commits that much, and stops
is too large for one batch           takes fewer records and windows; a single one counts as an exception
==================================== =====================================================================

To *set an event aside* is to write it to a topic for errors in place of processing it. With
`TaskSettings.malformed_to`, a malformed record is set aside even without `on_error`.

For example, the offsets 10 to 19 are buffered, and a function raises at 14. With `on_error`, the next attempt processes
10 to 13, writes 14 to the topic for errors, and ends. The following transaction begins at 15. So the application's
functions may be called several times for a record, but only one call has an effect on state and results. An operator
can avoid the second attempt with `cut`, if the later records have left no trace yet.

The input positions move only when an attempt has succeeded. So the changes and outputs that `compute` returns always
belong to exactly the records by which the positions have moved.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Sequence
from functools import partial
from itertools import chain
from math import inf, nextafter
from operator import attrgetter
from typing import Any, NamedTuple

from zbroker.base.log_limits import LogLimiter
from zbroker.errors import AppFailed, MessageTooLarge, SerializationError
from zbroker.protocol.copies import ALWAYS
from zbroker.streams.codec import Partial
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.operators.base import Halt, Job
from zbroker.streams.operators.join_tally import JoinTally
from zbroker.streams.state_store import Changes, StateStore
from zbroker.streams.task.causes import describe_failure, describe_for_finding, is_malformed
from zbroker.streams.task.clock_names import input_name, sender_name
from zbroker.streams.task.failed_records import InputEvent
from zbroker.streams.task.former_windows import former_rules
from zbroker.streams.task.input import NO_VALUE, Input
from zbroker.streams.task.key_timing import TaskKeyTiming
from zbroker.streams.task.lateness import LateRecords
from zbroker.streams.task.operator_tree import OperatorTree
from zbroker.streams.task.outbox import Outputs
from zbroker.streams.task.placement import Placement
from zbroker.streams.task.planner import plan_stage
from zbroker.streams.task.progress import (
    NO_GOAL,
    IdlePromise,
    Outcomes,
    PartitionEnd,
    Progress,
    Skip,
    TaskSettings,
    failure,
)
from zbroker.streams.task.rejected_keys import Unretried
from zbroker.streams.task.scheduler import Host
from zbroker.streams.task.sink import Sink
from zbroker.streams.task.table_rows import TableReader
from zbroker.streams.task.watermarks import Marker, Watermarks, cap_marks, spare_backfill
from zbroker.streams.topology import SINK, Stage, StageInput

TRANSACTION_SECONDS = 0.2
"""After so long a transaction takes no more input, so that other tasks can run."""
CORRECTIONS_SECONDS = 2.0
"""The longer limit that applies after a withdrawal, while its correction may be the next record.

If the transaction ended between the two, its results would include neither the old nor the new version.
"""
RECORDS_MAX = 100_000
MEMORY_PER_RECORD = 4096
"""Bytes of `memory` for each record or window of a transaction. Time alone would let a fast machine take too many.

A window that closes needs about 2 KiB until the commit, so a full transaction adds half of `memory` to the process.
"""
SLICE_MAX = 2000
"""The most records that pass through the operators at a time. More would not fit into the processor's cache."""
ASYNC_ROUNDS = 8
"""With async functions, a slice has at most about this many times `concurrency` records.

Such a slice is kept short, because it cannot end early once the calls for its later records have begun.
"""
ASYNC_LIMIT_MIN = 256
"""That limit is never lower than this. With a low `concurrency`, the fixed cost of a slice would weigh too much."""
DUE_MIN = 16
"""Slow windows and timers lower the number of them that a transaction takes, but not below this."""
PEEK_MIN = 100
"""So many records are decoded at a time even if slices are shorter, since decoding has a fixed cost too."""
MARKER_INTERVAL_TICKS = 0.8
"""The ticks between two markers to all receivers. After a whole tick, receivers take a sender for silent."""
CHANGE_OVERHEAD = 13
"""The bytes that a record counts in a commit besides its key and value."""
ATTEMPTS_MAX = 20
"""After so many failed attempts, an event that has failed is not tried again, so that a transaction surely ends."""


class Transaction(NamedTuple):
    """The result of `Processor.compute`."""

    changes: Changes
    outputs: Outputs


class BatchSizer:
    """How many items to take at a time, so that they take about a given time even if a function is slow."""

    def __init__(self, seconds: float, least: int, most: int) -> None:
        self.size = self._least = least
        self._seconds, self._most = seconds, most

    def measured(self, count: int, seconds: float) -> None:
        """Adjusts `size`, given that `count` items have taken `seconds`."""
        if seconds > self._seconds and count:
            self.size = max(self._least, int(count * self._seconds / seconds))
        elif seconds < self._seconds / 2:
            self.size = max(self.size, min(self._most, count * 2))


class Processor:
    """The computing part of a task, and the `Context` of its operators.

    A *clock* is the event time of one input partition or, after a `.key()`, of one sender. The task's watermark follows
    the slowest of its clocks. A sender whose inputs are silent and which holds no results says so in an *idle marker*.

    Attributes:
        error: why the task must stop once the last transaction is committed.
        late: describes the late records.
        has_dropped_late: whether a late record has gone to no topic since `LagReporter` last looked.
        clock_moved: whether silence has moved a clock since the last transaction.
        idle_at: for each clock, a moment at which its input is known to have been idle.
        announced_at: when the last idle marker was delivered; infinite while it is on its way.
        heard_at: for each sender's clock, when its last marker was processed.
        sent_watermark: the watermark of the last marker for all tasks of the next stage.
        promises: by a sender's clock, the promise of each idle sender that was last found to hold (`idle_senders`).
        retry: events that have failed before, and come before the streams' records.
    """

    def __init__(
        self, stage: Stage, task: int, host: Host, settings: TaskSettings, *, progress: Progress, inputs: list[Input],
        store: StateStore, sink: Sink, commit_bytes: int, placement: Placement, halt: Halt, outcomes: Outcomes,
        senders_mix: bool, tasks: int, table_version: str,
    ) -> None:  # fmt: skip
        self.store = store
        self.history = settings.history_bytes
        self._warnings = LogLimiter()
        self._outcomes = outcomes
        self.watermarks = Watermarks(progress.clocks, settings)
        self.error: AppFailed | None = None
        self.clock_moved = True
        self.idle_at: dict[str, float] = {}
        self.announced_at = inf
        self.halt = halt
        self.heard_at = dict.fromkeys(progress.clocks, host.clock())
        self.promises: dict[str, IdlePromise] = {}
        self.retry: Input | None = None
        self._moved_at = self._taken_at = host.clock()
        self._placement = placement
        self._in_slice = Events()
        """The records that are passing through the operators. A cut leaves those before it."""
        self._given: tuple[Input, Events] | None = None
        """The same records before any cut, and their input."""
        self._indexes: dict[int, int] = {}
        """Their indexes by the identity of their origins, once one of them has failed."""
        self._stage, self._task, self._host, self._settings = stage, task, host, settings
        self._progress, self._inputs, self._sink, self._commit_bytes = progress, inputs, sink, commit_bytes
        self._timed = stage.timed
        self._tables = [source for source in inputs if source.planned.is_table]
        self._streams = [source for source in inputs if not source.planned.is_table]
        streams = [planned for planned in stage.inputs if not planned.is_table]
        self.mixes_partitions = len(progress.clocks) > 1 and (len(streams) > 1 or streams[0].sender is not None)
        self.mixes_partitions |= senders_mix
        self._update_backfilling()
        self.mixes_partitions |= bool(self.watermarks.backfilling)  # files in any order are like partitions
        self.timing = TaskKeyTiming(progress, self._streams, settings, tasks)
        former = former_rules(stage, progress, store)
        compacted = {one.planned.topic for one in inputs if one.partition.topic.settings["cleanup"] != "delete"}
        self.plan = plan_stage(
            stage, task, settings, progress, former, keys_kept=self.timing.keys_kept, table_version=table_version,
            compacted=compacted,
        )  # fmt: skip
        for sentence in self.plan.warnings:
            self.warn(sentence)
        for sentence in self.plan.flaws:
            self.report_flaw(sentence)
        for source in self._streams:
            reader = TableReader(
                stage, source.planned, source.name, self, progress, counts_updates=self.plan.counts_updates,
                is_compacted=source.planned.topic in compacted,
            )  # fmt: skip
            source.convert = reader.convert if reader.is_needed else None
        self.tree = self._new_tree()
        self._is_async = any(planned.step.is_async for planned in stage.steps)
        least = settings.concurrency if self._is_async else 1
        most = min(SLICE_MAX, max(ASYNC_LIMIT_MIN, least * ASYNC_ROUNDS)) if self._is_async else SLICE_MAX
        self._slice = BatchSizer(TRANSACTION_SECONDS / 2, least, most)
        self._due = BatchSizer(TRANSACTION_SECONDS * 2, max(least, DUE_MIN), RECORDS_MAX)
        self._limit = self._limit_max = min(RECORDS_MAX, settings.memory // MEMORY_PER_RECORD)
        """The most records, and the most windows, of one transaction."""
        self._errors: dict[Origin, Exception] = {}
        """The events that could not be decoded or have raised in this transaction. The next attempt leaves them out."""
        self._set_aside: dict[Origin, Exception] = {}
        """The events that the present attempt has set aside or skipped."""
        self._malformed: set[Origin] = set()
        """Those of `_set_aside` that could not be decoded, or that go to the app's own topic."""
        if progress.unretried is not None:
            outcomes.unretried.on_set_aside(progress.unretried)
        self._from_sources = 0
        """The records that this attempt has taken from the application's topics."""
        self._decoded: list[list[Origin]] = []
        """Those of them that have reached the operators, without the records of tables."""
        self._from_tables = 0
        self._has_set_aside = False
        self._attempts = 0
        self._ends_here = False
        self.late = LateRecords()
        self._late_reports: list[Callable[[], None]] = []
        """The calls that tell `late` of this attempt's records. An attempt that is undone must not count."""
        self.has_dropped_late = False
        self._last_origin: Origin | None = None
        self._idle_marker_at: dict[str, float] = {}
        self.sent_watermark, self._sent_at = NO_TIME, -inf

    def _new_tree(self) -> OperatorTree:
        return OperatorTree(self._stage, self.plan, self, self._sink.write, self._progress, self._placement)

    def has_work(self) -> bool:
        """Whether `compute` would do something now."""
        return (
            self.clock_moved
            or self.tree.is_behind
            or bool(self._readable())
            or any(source.has_moved for source in self._inputs)
        )

    def compute(self) -> Transaction:
        """Processes buffered records, and moves the progress behind them. Raises `AppFailed` if nothing can be done."""
        progress, was_behind = self._progress, self.tree.is_behind
        while True:
            clocks = {name: copy.copy(clock) for name, clock in progress.clocks.items()}
            saved = (
                copy.copy(progress.counts),
                progress.watermark,
                self.sent_watermark,
                self._sent_at,
                self.announced_at,
            )
            promise = progress.rest
            capped = progress.capped
            joins = {prefix: copy.copy(tally) for prefix, tally in progress.joins.items()}
            try:
                if transaction := self._attempt(reads=not was_behind):
                    return transaction
            except EventsFailed as failed:
                self._learn(failed.errors)
            progress.clocks.update(clocks)
            progress.joins = joins
            progress.capped = capped
            progress.counts, progress.watermark, self.sent_watermark, self._sent_at, self.announced_at = saved
            progress.rest, self._in_slice = promise, Events()
            self._given = None
            self._undo()

    def _learn(self, errors: dict[Origin, Exception]) -> None:
        """Remembers the events that have failed, for the next attempt."""
        # These events were already known to fail, so the attempt has failed while it tried to set them aside.
        if errors.keys() <= self._errors.keys():
            origin, error = errors.popitem()
            raise self._failure(origin, error) from error
        self._attempts += 1
        # Failed events that the attempt has not reached get another chance, since their failure may have been caused by
        # an earlier event that is now left out.
        if self._attempts <= ATTEMPTS_MAX:
            self._errors = {origin: error for origin, error in self._errors.items() if origin in self._set_aside}
        self._errors |= errors

    def _undo(self) -> None:
        self.error = None
        self.store.rollback()
        self._late_reports.clear()
        self._sink.clear()
        self._set_aside.clear()
        self._malformed.clear()
        self._idle_marker_at.clear()
        for source in self._all_inputs():
            source.rewind()
        self.tree = self._new_tree()

    def _attempt(self, *, reads: bool) -> Transaction | None:
        """Tries to compute a transaction. Returns None if it was too large. Raises `EventsFailed` if events fail."""
        self._ends_here = False
        self._from_sources = self._from_tables = 0
        self._decoded.clear()
        taken = self._read() if reads else 0
        record = self._last_origin
        closed, finished = self._advance(0 if taken == self._limit == 1 else min(self._limit, self._due.size))
        self._progress.counts.written += self._sink.written
        outputs, items = self._sink.take(), max(taken, closed)
        try:
            changes = self.store.changes()
            self._check_size(changes, outputs, items)
        except (SerializationError, MessageTooLarge) as error:
            culprit = record if taken else self._last_origin
            # A single record or window cannot be divided further, so it counts as having failed.
            if taken + closed == 1 and culprit is not None:
                raise EventsFailed({culprit: error}) from error
            if not items:
                raise
            self._limit = max(1, items // 2)
            return None
        if self._attempts:  # failures tend to come together, and each undoes a whole transaction
            self._limit = max(1, items // 2)
        self._accept(changes, taken, finished)
        return Transaction(changes, outputs)

    def _check_size(self, changes: Changes, outputs: Outputs, items: int) -> None:
        size = sum(map(len, changes)) + sum(map(len, filter(None, changes.values()))) + CHANGE_OVERHEAD * len(changes)
        size += sum(len(batch) + CHANGE_OVERHEAD for batches in outputs.values() for batch in batches)
        if size > self._commit_bytes:
            raise MessageTooLarge(f"its results and state have {size} bytes, and one commit takes {self._commit_bytes}")
        if size < self._commit_bytes // 3:
            self._limit = min(self._limit_max, max(self._limit, items * 2))

    def _accept(self, changes: Changes, taken: int, finished: bool) -> None:
        """Updates the progress and the input positions after an attempt has succeeded."""
        progress, counts = self._progress, self._progress.counts
        keys, size = self.store.growth(changes)
        counts.state_keys, counts.state_bytes = counts.state_keys + keys, counts.state_bytes + size
        counts.processed += taken
        progress.from_tables += self._from_tables
        progress.is_behind = self.tree.is_behind
        progress.operator_watermarks, progress.finished = self.tree.watermarks(), finished
        progress.histories = self.tree.histories()
        self._count_outcomes()
        for report in self._late_reports:
            report()
        self._late_reports.clear()
        if self._set_aside:
            progress.skipped = [name for name in progress.skipped if name not in map(str, self._set_aside)]
            progress.error = describe_failure(*self._set_aside.popitem())
            self._has_set_aside = True
        elif self.retry is not None and self.retry.has_moved and not self._has_set_aside:
            progress.error = ""  # this program takes the records that an earlier one has set aside
        self._errors, self._set_aside, self._attempts = {}, {}, 0
        self.clock_moved = False
        if self.retry is not None:
            self._outcomes.retried += self.retry.offset - self.retry.position.offset
        for source in self._all_inputs():
            source.accept()

    def _all_inputs(self) -> list[Input]:
        return self._inputs if self.retry is None else [*self._inputs, self.retry]

    def _count_outcomes(self) -> None:
        """Adds the transaction's processed and failed records to the `Outcomes`, from which the nodes make findings."""
        outcomes = self._outcomes
        raised = [origin for origin in self._set_aside if origin not in self._malformed]
        if self._set_aside:
            origin = raised[-1] if raised else next(reversed(self._set_aside))
            outcomes.error = describe_for_finding(origin, self._set_aside[origin])
        for origin, error in self._set_aside.items():
            has_raised = origin not in self._malformed
            if not has_raised:
                self._progress.unretried = Unretried.of(origin)
                outcomes.unretried.on_set_aside(self._progress.unretried)
            is_to_blame = not has_raised or is_malformed(origin, error)
            outcomes.tally.on_failed(origin.key if is_to_blame else None, has_raised=has_raised)
        outcomes.tally.on_processed(map(attrgetter("key"), chain.from_iterable(self._decoded)))
        if (stored := self._progress.unretried) and self._decoded:
            is_kept = outcomes.unretried.is_worth_storing(stored, self._decoded[-1][-1].append_time)
            self._progress.unretried = stored if is_kept else None
        self._decoded.clear()
        outcomes.taken += self._from_sources
        outcomes.malformed += len(self._malformed)
        outcomes.raised += len(raised)
        self._malformed.clear()

    # Records ---

    def _readable(self) -> list[Input]:
        """The inputs from which the next record may come. Tables go first."""
        if any(table.is_starved for table in self._tables):
            return []
        if tables := [table for table in self._tables if table.is_ready]:
            return tables
        if self.retry is not None and self.retry.is_ready:
            return [self.retry]
        # Streams are taken in the order of time. If one of them may have records that are not fetched yet, all wait,
        # since those records may be the oldest.
        if any(stream.is_starved and stream.planned.source for stream in self._streams):
            return []
        return [stream for stream in self._streams if stream.is_ready]

    def _read(self) -> int:
        clock, taken = self._host.clock, 0
        began = now = clock()
        while readable := self._readable():
            source, events = self._oldest(readable, min(self._slice.size, self._limit - taken))
            count = self._process(source, events)
            self._given = None
            taken += count
            if source.planned.source is not None:
                self._from_sources += count
            if source.planned.is_table:
                self._from_tables += count
            before, now = now, clock()
            self._slice.measured(count, now - before)
            if count and not source.planned.is_table:
                self._taken_at = now
            is_full = taken >= self._limit or self._sink.size > self._commit_bytes // 2
            seconds = CORRECTIONS_SECONDS if self.tree.awaits_corrections else TRANSACTION_SECONDS
            if is_full or self._ends_here or self.halt.is_set or now - began > seconds:
                break
        return taken

    def _oldest(self, readable: list[Input], most: int) -> tuple[Input, Events]:
        """The input with the oldest next record, and its records up to the next one of another input."""
        heads = []
        for number, stream in enumerate(readable):
            events, first = stream.peek(max(most, min(self._limit, PEEK_MIN)), self._errors)
            heads.append((_order(stream, events)(first) if first < len(events) else NO_TIME, number, events, first))
        (_, number, events, first), *others = sorted(heads)
        end = min(len(events), first + most)
        # A repartition topic is not in the order of time anyway, and async calls overlap only within a slice.
        planned = readable[number].planned
        if others and planned.source and (planned.is_table or not self._is_async):
            order = _order(readable[number], events)
            end = next((index for index in range(first, end) if order(index) > others[0][0]), end)
        return readable[number], events.slice(first, end)

    def _process(self, source: Input, events: Events) -> int:
        """Passes records to the operators, and returns how many it has taken."""
        errors = self._errors
        events, target = _for_one_step(source.planned, events)
        self._given = (source, events)
        self._indexes = {}
        count = self.tree.count_alike(events) if source.may_have_updates else len(events)
        if errors:
            count = next((index for index, origin in enumerate(events.origins[:count]) if origin in errors), count)
        if events.values and not count:
            origin = events.origins[0]
            taken = self._pass_failed(source, origin, decoded=events.values[0] is not NO_VALUE)
            if taken and origin.is_update and events.keys[0] is not None:
                self.tree.withdraw_earlier(target, events.slice(0, 1))
            return taken
        self._in_slice = events = events.slice(0, count)
        clock = self._progress.clocks.get(source.name) if self._timed else None
        last_origin = self._last_origin
        if present := self._stamped(source, events):
            self._last_origin = present.origins[-1]
            if source.planned.source is not None:
                self._outcomes.keys.on_wellformed(present.origins)
                if not source.planned.is_table:
                    self._decoded.append(present.origins)
            if source is self.retry:
                self._outcomes.unretried.on_retried(present.origins)
            self.tree.take_input(target, source.planned.side, present)
        kept, self._in_slice = self._in_slice, Events()
        source.take(len(kept))
        if len(kept) == count:
            return count
        if clock is not None:  # the records behind the cut have not come yet
            self._progress.clocks[source.name] = clock
            self._stamped(source, kept)
        self._ends_here, self._last_origin = True, kept.origins[-1] if kept else last_origin
        origin = events.origins[len(kept)]
        return len(kept) + (self._pass_failed(source, origin, decoded=True) if origin in self._errors else 0)

    def _stamped(self, source: Input, events: Events) -> Events:
        """Returns the events that have a value, and moves their partition's clock by their times."""
        if source.has_gaps:
            events = events.take([index for index, value in enumerate(events.values) if value is not NO_VALUE])
        has_clock = self._timed and source.name in self._progress.clocks
        if events.values and has_clock and self.watermarks.on_events(source.name, events):
            source.active_at = self._host.clock()
            spare_backfill(events, source.backfill_end)
            if self.plan.is_capped:
                cap_marks(events)
        return events

    def _pass_failed(self, source: Input, origin: Origin, *, decoded: bool) -> int:
        """Sets the next record aside, or stops before it. Returns how many records it has taken."""
        if self.set_aside(origin, None, self._errors[origin]):
            source.take(1)
            self._ends_here = decoded
            if not decoded:
                self._malformed.add(origin)
                self._outcomes.keys.on_malformed(origin)
            return 1
        self.error = self._failure(origin, self._errors[origin], Skip("input", source.name, source.offset + 1))
        self._ends_here = True
        return 0

    def _failure(self, origin: Origin, error: Exception, skip: Skip | None = None) -> AppFailed:
        advice = '; correct the program, or have it set such records aside with on_error="TOPIC"'
        advice = "" if self._stage.pipeline.on_error else advice
        place = {"topic": origin.topic, "partition": origin.partition, "offset": origin.offset}
        return failure(describe_failure(origin, error) + advice, skip, error, **place)

    # Time ---

    def _advance(self, limit: int) -> tuple[int, bool]:
        """Moves the watermark. Returns how many windows and timers were due, and whether the task has finished."""
        progress, now = self._progress, self._host.clock()
        for stream in self._streams:
            for marker in stream.markers():
                name = sender_name(stream.name, marker.task)
                self.watermarks.on_marker(stream.name, marker, stream.known_time)
                self.heard_at[name] = now
                self.promises.pop(name, None)
                if marker.idle:  # the sender has looked at its input after its previous marker
                    self.idle_at[name], self._idle_marker_at[name] = self._idle_marker_at.get(name, -inf), now
                else:
                    self.idle_at[name] = self._idle_marker_at[name] = -inf
        self._update_backfilling()
        if self.watermarks.follow_fast_clocks(has_timers=self.plan.has_timers):
            progress.rest = None  # its promise has the former time
        ended = self._ended()
        flush = self._settings.until_end and len(ended) == len(progress.clocks)
        progress.watermark = max(progress.watermark, self.watermarks.least(ended))
        is_idle = self._has_been_idle(nextafter(self._taken_at, inf))
        self.timing.read_until = self.watermarks.present(ended)
        progress.capped = max(progress.capped, min(progress.watermark, self.timing.read_until))
        closed = self.tree.advance(progress.watermark, progress.capped, limit, flush=flush, is_idle=is_idle)
        self._due.measured(closed, self._host.clock() - now)
        finished = flush and not self.tree.is_behind
        if self._stage.repartitions:
            self._write_marker(finished, now)
        return closed, finished

    def _update_backfilling(self) -> None:
        """Finds the partitions that have records left for a backfill.

        An idle partition does not count. It may have lost its last records, and would then never reach that end.
        """
        unread = {stream.name for stream in self._streams if stream.offset < stream.backfill_end}
        self.watermarks.backfilling = unread - self.idle_at.keys()

    def _ended(self) -> set[str]:
        """With `until_end`: the clocks whose inputs have reached the goal."""
        if not self._settings.until_end:
            return set()
        senders = {name for name, clock in self._progress.clocks.items() if clock.ended.covers(self._progress.goal)}
        return senders | {stream.name for stream in self._streams if stream.offset >= stream.limit}

    def _write_marker(self, finished: bool, now: float) -> None:
        """Drops an outdated promise, makes a new one if the task may, and writes a marker if one is due."""
        progress = self._progress
        if self._sink.written or any(stream.has_moved for stream in self._streams):
            progress.rest, self._moved_at = None, now
        elif progress.rest is not None and (progress.rest.due, progress.rest.delay) != (self.tree.due, self.tree.delay):
            progress.rest = None
        to_all = self.marker_due() <= now or finished > progress.finished
        if to_all and self._may_promise():
            progress.rest = self._new_promise()
        if to_all or self._stage.sends_watermarks:
            idle = to_all and self._is_idle()
            marker = Marker(self._task, self.tree.output_watermark, idle, self._progress.goal if finished else NO_GOAL)
            self._sink.write_marker(marker, to_all=to_all)
            if to_all:
                self.sent_watermark, self._sent_at = marker.watermark, now
            if idle:
                self.announced_at = inf

    def marker_due(self) -> float:
        """Returns when the next marker for all tasks of the next stage is due; infinite if none is needed."""
        if not self._stage.sends_watermarks or self._progress.rest is not None:
            return inf
        has_news = self.tree.output_watermark > self.sent_watermark or self._is_idle() or self._may_promise()
        return self._sent_at + self._settings.tick * MARKER_INTERVAL_TICKS if has_news else inf

    def _may_promise(self) -> bool:
        """Returns whether the task may make a promise: all its inputs are idle and read, and no work is due.

        It first waits two ticks after its last record or result, since receivers need a tick to follow a promise.
        """
        clocks = self._progress.clocks
        direct = {stream.name for stream in self._streams}
        return (
            self._host.clock() >= self._moved_at + 2 * self._settings.tick
            and all(clock.idle if name in direct else name in self.promises for name, clock in clocks.items())
            and all(stream.offset >= stream.end >= 0 for stream in self._streams)
            and not (self.tree.is_behind or self._settings.until_end)
        )

    def _new_promise(self) -> IdlePromise:
        """Returns the task's promise, which includes the conditions and limits of its own senders' promises."""
        ends = {end for promise in self.promises.values() for end in promise.ends}
        for stream in self._streams:
            if stream.planned.source is not None:
                topic, number = stream.partition.topic, stream.partition.number
                ends.add(PartitionEnd(topic.name, topic.topic_id, len(topic.partitions), number, stream.offset))
        due, delay = self.tree.due, self.tree.delay
        until = min([due - 1, *(promise.until for promise in self.promises.values())]) - delay
        # Receivers move this time on, so it must not be ahead of the present.
        time = min(self.watermarks.newest(), self.watermarks.present(self._progress.clocks))
        return IdlePromise(self._progress.serial, max(NO_TIME, time - delay), until, due, sorted(ends), delay)

    def on_promise_kept(self, name: str, promise: IdlePromise, seconds: float, newest: int, asked: float) -> None:
        """Moves the clock of an idle sender whose promise has held for further seconds, up to the time `asked`."""
        self.watermarks.on_promise_kept(name, promise, seconds, newest)
        self.promises[name], self.clock_moved = promise, True
        if promise.until > END_OF_TIME // 2:  # no limit, apart from the delay: the sender has no results to come
            self.idle_at[name] = asked

    def _is_idle(self) -> bool:
        """Whether the task has had nothing to send at some time after its last idle marker was delivered."""
        return self._has_been_idle(self.announced_at) and not self.tree.holds_results

    def _has_been_idle(self, earliest: float) -> bool:
        """Whether each input was found idle at a moment or later, and has no record left."""
        were_idle = all(self.idle_at.get(name, -inf) >= earliest for name in self._progress.clocks)
        return were_idle and all(stream.offset >= stream.end for stream in self._streams)

    # The operators' context ---

    def report_late(self, events: Events, topic: str | None, why: str | None = None) -> None:
        if not events.values:
            return
        self._progress.counts.late += len(events)
        self._late_reports.append(partial(self.late.add, events, self._progress.watermark, why))
        topic = topic or self._stage.pipeline.late
        if topic and topic in self._stage.outputs and not events.origins[0].withdraws:
            # Partial aggregates are from a program without such a topic. They no longer have their records.
            records = [index for index, value in enumerate(events.values) if type(value) is not Partial]
            self._sink.write_late(topic, events.take(records))
            self.has_dropped_late |= len(records) < len(events)
        else:
            self.has_dropped_late = True
            self._late_reports.append(partial(self.late.add_dropped, events, self._progress.watermark, why))

    def on_new_key(self) -> None:
        self._progress.keeps_keys = False
        self._progress.stops = self._progress.stops and ALWAYS

    def join_tally(self, prefix: bytes) -> JoinTally:
        # Versions before 0.8.0 kept no tally, and a task that has written results may have had matches.
        return self._progress.joins.setdefault(prefix, JoinTally(has_matched=self._progress.counts.written > 0))

    def clock(self) -> float:
        return self._host.clock()

    def wall_time(self) -> int:
        return self._host.wall_time()

    def cut(self, origin: Origin, error: Exception | None = None) -> bool:
        if origin.is_update:  # the earlier versions of the whole slice are withdrawn by now
            return False
        origins = self._in_slice.origins
        index = next((index for index, other in enumerate(origins) if other is origin), None)
        if index is None or not self._set_aside.keys().isdisjoint(origins[index:]):
            return False
        self._in_slice = self._in_slice.slice(0, index)
        if error is not None:
            self._errors[origin] = error
        return True

    def before_cut(self, events: Events) -> Events:
        if self._given is None:
            return events
        put_back = set(map(id, self._given[1].origins[len(self._in_slice) :]))
        return events.where(lambda origin: id(origin) not in put_back) if put_back else events

    def warn(self, sentence: str) -> None:
        if self._warnings.admits(sentence):
            self._host.warn(f"task {self._stage.name}/{self._task}: {sentence}")

    def warn_for_pipeline(self, sentence: str) -> None:
        if self._outcomes.warnings.admits(sentence):
            self._host.warn(f"pipeline {self._stage.pipeline.name}: {sentence}")

    def report_flaw(self, sentence: str) -> None:
        self.warn_for_pipeline(sentence)
        if self._stage.pipeline.must_be_right:
            self._outcomes.flaw = self._outcomes.flaw or sentence

    def admit(self, origin: Origin, value: Any) -> bool:
        self._last_origin = origin
        if not self._errors or origin not in self._errors:
            return True
        if not self._write_failed(origin, value, self._errors[origin], self._held_event(origin)):
            if str(origin) not in self._progress.skipped:
                raise self._failure(origin, self._errors[origin], Skip("event", str(origin)))
            self._set_aside[origin] = self._errors[origin]
        return False

    def set_aside(self, origin: Origin, value: Any, error: Exception) -> bool:
        return self._write_failed(origin, value, error, self._given_event(origin) or self._held_event(origin))

    def _given_event(self, origin: Origin) -> InputEvent | None:
        """Returns what a retry needs of a record in the present slice, or None if the record cannot be retried.

        That is so for a table's record and for a version of a result, since a later version may have replaced it.
        """
        if self._given is None:
            return None
        source, events = self._given
        self._indexes = self._indexes or {id(one): index for index, one in enumerate(events.origins)}
        index = self._indexes.get(id(origin))
        if index is None or source.planned.is_table or origin.result or origin.row:
            return None
        return InputEvent(source.name, events.keys[index], events.times[index], origin)

    def _held_event(self, origin: Origin) -> InputEvent | None:
        """Returns what a retry needs of a record that has failed after waiting in the first step's state, or None.

        Only such a record can be retried from the state, because it has had no effect on any other step.
        """
        planned, *others = self._stage.inputs
        if others or planned.source is None or planned.source.encoding != "json" or planned.target == SINK:
            return None
        if not origin.packed or origin.offset < 0 or self._stage.steps[planned.target].step.state in ("", "rows"):
            return None
        return InputEvent(input_name(f"{origin.topic}/{origin.partition}", 0), origin.key, origin.timestamp, origin)

    def _write_failed(self, origin: Origin, value: Any, error: Exception, event: InputEvent | None) -> bool:
        topic = self._stage.pipeline.on_error
        if topic is None:
            topic = self._settings.malformed_to
            if topic is None or not is_malformed(origin, error):
                return False
            self._malformed.add(origin)
        self._set_aside[origin] = error
        self._progress.counts.failed += 1
        self._sink.write_failed(topic, origin, value, error, event)
        return True

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        self._host.run_jobs(jobs)


def _for_one_step(planned: StageInput, events: Events) -> tuple[Events, int]:
    """Returns the first events that go to the same step, and its index. Partial aggregates go only to their window."""
    if planned.window is None or Partial not in map(type, events.values):
        return events, planned.target
    are_partial = type(events.values[0]) is Partial
    others = (index for index, value in enumerate(events.values) if (type(value) is Partial) != are_partial)
    return events.slice(0, next(others, len(events))), planned.window if are_partial else planned.target


def _order(source: Input, events: Events) -> Callable[[int], int]:
    """Returns the function that gives the time by which an input's records are merged with those of other inputs.

    For a table that is the time of arrival, since its newest value is the last to arrive.
    """
    return (lambda index: events.origins[index].append_time) if source.planned.is_table else events.times.__getitem__
