"""Defines the base classes of all operators, and what an operator gets from the task that runs it.

A stage is a tree of operators, with the inputs as its leaves. The task makes each operator with a `StepPlan`, which has
all decisions about its behaviour, and then calls `open` with a `Context`. Operators do no I/O of their own.

Each transaction has two phases:

1. The task passes slices of events to `process`. An operator hands its results to the next operator with `emit`.
2. The task calls `advance` of each operator, from the leaves to the root, so that windows close and timers fire.

`advance` does only a limited amount of work, because all of it has to fit into one commit. If `is_behind` then says
that work is left, the task goes on with that work in the next transaction, before it reads more input.

If a function of the application fails, the operator usually raises `EventsFailed`. The task then rolls the whole
transaction back, and repeats it with new operators. That calls the application's functions again, so there are two
cheaper ways. An event that has changed nothing can be *set aside* at once. And while the records of a slice have
changed no state, the slice can be *cut*: the records from some place on go back into their input, for the next
transaction. A cut also lets a worker stop in the middle of a slice of slow calls.

For example, a slice has the offsets 10 to 19, and the worker is told to stop while a slow `map` is at 14. The operator
cuts the slice there. The results of 10 to 13 go on and are committed, and 14 to 19 are left for the task's next owner.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from itertools import repeat
from typing import Any, Final, Literal, NamedTuple, Protocol

import msgspec

from zbroker.errors import InvalidRecord
from zbroker.streams.codec import unpack
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, EventsFailed, Origin
from zbroker.streams.malformed import blame_record
from zbroker.streams.operators.history import NO_BUDGET, Budget
from zbroker.streams.operators.join_tally import JoinTally
from zbroker.streams.operators.key_rows import KeyRows
from zbroker.streams.state_store import LocalStore, StateStore, TimeIndex
from zbroker.streams.values import key_bytes

Clock = Literal["key", "shared"]
Rule = Literal["history", "key", "shared"]
"""What makes a record late for a window or a join (`task.window_rules`).

"history": the step no longer has the state for it. "shared": the watermark has passed it. "key": its own key's clock
has passed it too.
"""
Emit = Callable[[Events], None]
Job = Callable[[], Awaitable[None]]
HALT_AFTER = 0.2
"""Seconds that a function may spend on one slice before a worker that is to stop ends the slice early."""


class Halt:
    """Tells functions that run that the worker is to stop. Any thread may set it, and so may a signal handler.

    Attributes:
        async_calls: how many async calls have begun, by which the worker knows that it is not stuck.
    """

    def __init__(self) -> None:
        self.is_set = False
        self.async_calls = 0


class KeyTiming(Protocol):
    """The clocks and settings with which operators measure the silence of single keys."""

    reads_sources: bool
    """Whether all streams come straight from the application's topics. Else `listened` may stand still."""

    listens: bool
    """Whether `listened` moves in this run. It does not with `until_end`."""

    idle: int
    """The app's `idle`, in ms."""

    future: int
    """The app's `future`, in ms."""

    tick: int
    """The ms between two moves of `listened`."""

    keys_kept: int
    """For how many keys the task may remember a clock: its share of `key_clocks.KEYS_KEPT`."""

    read_until: int
    """The broker's time up to which all inputs are read."""

    @property
    def listened(self) -> int:
        """The ms for which the task has found its inputs read to their ends, since its first start."""

    @property
    def processed(self) -> int:
        """The number of records that the task has processed before this transaction."""


class Context(Protocol):
    """What a task offers its operators."""

    store: StateStore
    mixes_partitions: bool
    """Whether the records of one key may come from several partitions, in an order that is a matter of chance."""

    history: int
    """The bytes that each step may keep for records that arrive out of order."""

    halt: Halt

    @property
    def timing(self) -> KeyTiming:
        """What the clocks of keys need."""

    def clock(self) -> float:
        """Monotonic seconds."""

    def wall_time(self) -> int:
        """Returns the time in ms since the epoch."""

    def cut(self, origin: Origin, error: Exception | None = None) -> bool:
        """Ends the slice before a record, which may have failed. False if work for later records cannot be dropped."""

    def before_cut(self, events: Events) -> Events:
        """Returns those events of the slice whose records `cut` has not put back."""

    def warn(self, sentence: str) -> None:
        """Logs a sentence, unless the task has done so before."""

    def warn_for_pipeline(self, sentence: str) -> None:
        """Logs a sentence, unless any of the pipeline's tasks in this worker has done so before."""

    def report_flaw(self, sentence: str) -> None:
        """Logs why the pipeline's results may be wrong, as `warn_for_pipeline` does, and has it shown as a finding."""

    def report_late(self, events: Events, topic: str | None, why: str | None = None) -> None:
        """Counts late events, and writes them to a topic if one is set."""

    def on_new_key(self) -> None:
        """Tells the task that a function has given a result another key than its record has."""

    def join_tally(self, prefix: bytes) -> JoinTally:
        """Returns the tally of a join. The task commits changes to it with the state."""

    def admit(self, origin: Origin, value: Any) -> bool:
        """Returns whether to process an event that an operator has made, or has taken from its state.

        False means that the event has failed in an earlier attempt at this transaction, and has now been set aside or
        skipped.
        """

    def set_aside(self, origin: Origin, value: Any, error: Exception) -> bool:
        """Writes a failed event to the topic for errors. False if the pipeline has none."""

    def run_jobs(self, jobs: Sequence[Job]) -> None:
        """Runs async functions side by side, until all have ended."""


class StepPlan(msgspec.Struct, frozen=True, kw_only=True):
    """What `task.planner` has decided for a step in a task.

    Attributes:
        name: the step's name in the ids of its rows (`row_ids`).
        place: 8 bytes that identify this operator and this task in the pipeline. They make names of results unique.
        follows_window: whether a window comes before, in this stage or an earlier one.
        gets_results: whether it may get results that are withdrawn later: of a window, or of a left or as-of join.
        is_shown: whether its results are written to a topic one by one. A withdrawal does not reach that topic, so
            only a further result can replace an earlier one there.
        may_cut: whether the records that come here have changed no state yet, so that they can be put back.
        null_key: the key for a null. Records without a key stay spread over the tasks, unless a later step groups them.
        decoders: `Pipeline.decoders`. A record that no step has changed waits as the bytes that were sent.
        rule: what makes a record late, if the step is a window or a join of streams.
        timer_clock: as `App(clock=)`, for the step's timers.
        is_merged: whether a window's chain has merged streams, which are in no common order.
        grace: ms for which the operator waits for records that are out of order, as when its state began.
        held_back: ms of a grace that was added since, by which its watermark is held back (`task.grace`).
        delay: the ms by which the times of future results may be behind its watermark.
        lag: the ms by which the times of its input may be behind those of the task's input.
        lateness: ms for which it keeps its state longer, for corrections.
        budget: the size of the history with its closed windows, or with the left records of an as-of join.
        members_budget: the size of its log of the results that it has got from earlier steps (`result_log`).
        names_results: whether a later step can replace a result by its correction.
        replaces_updates: whether a later step or the table takes each update in place of the previous update.
        table: a version text, if its results are the rows of a table or totals for a later aggregate; else empty.
            An edit of the program changes the text if the step has to send all rows again (`edits.table_version`).
        reads_compacted: whether it is an alarm whose values all come from compacted topics, under their own keys.
        feeds_alarm: whether it is a window whose results reach an alarm.
        keeps_former_last: state from before 0.27, in which `last` has a value that belongs to no row.
        keeps_former_sets: state from before 0.27, in which `distinct` has 17 and "17" as two values.
        refuses_repeats: whether it gets no event with `Origin.repeats`.
        keeps_float_keys: state of format 1, in which 1.0 and 1 differ as parts of a key.
        has_early_results: state up to format 2, in which a result has an earlier time if a window follows.
        lacks_expiry_index: state up to format 2, in which an as-of join has keys that no index makes expire.
    """

    name: bytes = b""
    place: bytes = b""
    follows_window: bool = False
    gets_results: bool = False
    is_shown: bool = False
    may_cut: bool = False
    null_key: bytes | None = None
    decoders: Mapping[str, Callable[[bytes], Any]] = {}
    rule: Rule | None = None
    timer_clock: Clock | None = "shared"
    is_merged: bool = False
    grace: int = 0
    held_back: int = 0
    delay: int = 0
    lag: int = 0
    lateness: int = 0
    budget: Budget = NO_BUDGET
    members_budget: Budget = NO_BUDGET
    names_results: bool = False
    replaces_updates: bool = False
    table: str = ""
    reads_compacted: bool = False
    feeds_alarm: bool = False
    keeps_former_last: bool = False
    keeps_former_sets: bool = False
    refuses_repeats: bool = False
    keeps_float_keys: bool = False
    has_early_results: bool = False
    lacks_expiry_index: bool = False


class WindowPace(Protocol):
    """What a window needs of its task's `pace.Pace`."""

    def watch(self, events: Events, earliest: int, latest: int) -> None:
        """Takes the records of a window that follows no other window, and the range of their times."""

    def last_times(self) -> dict[bytes, int]:
        """Returns the time of each key's last record in this transaction."""

    def closing_early(self, index: TimeIndex, reached: int, lag: int, reach: int, limit: int) -> list[bytes]:
        """Returns the keys of an index whose windows emit although they close after `reached`.

        Args:
            reach: the most ms from a record's time to the closing of its windows.
        """


class Links(NamedTuple):
    """What connects an operator to the others of its task, and its stored watermark.

    Attributes:
        with_row_headers: returns events whose origins have the headers that their window would give them in the topic.
        pace: None if only the watermark says when windows emit.
    """

    emit: Emit
    with_row_headers: Callable[[Events], Events]
    watermark: int = NO_TIME
    pace: WindowPace | None = None


class Operator:
    """One step of a stage. Until `open`, it can only show its state.

    Attributes:
        prefix: the beginning of this operator's keys in the store.
        emit: passes events to the next operator.
        watermark: the event time up to which the operator's input is complete.
        input_watermark: the same, without the time that the operator has skipped at the end of the input.
        index: the operator's work that waits for the watermark, if it has such work.
        is_input_idle: whether no event comes here until the task gets further input, which is idle.
        is_waiting: whether an earlier operator has left work that is due.
    """

    is_input_idle = is_waiting = False
    watermark = input_watermark = NO_TIME
    index: TimeIndex | None = None

    def __init__(self, plan: StepPlan) -> None:
        self.plan = plan
        self.grace: Final = plan.grace
        self.lateness: Final = plan.lateness
        self._may_cut = plan.may_cut

    @property
    def final_until(self) -> int:
        """The time up to which a full history may drop the results of earlier steps.

        With a `lateness`, a result stays for that long even if the budget is exceeded. Without one, any result may go.
        """
        return self.watermark - self.lateness - 1 if self.lateness else FLUSH

    @property
    def next_wake(self) -> int:
        """The earliest time of `KeyTiming.listened` at which the silence of a key may give a result."""
        return END_OF_TIME

    @property
    def takes_any_since(self) -> int | None:
        """The time from which the operator takes records in any order. None if a clock decides what is late."""
        return None

    def key_rows(self) -> KeyRows | None:
        """Returns the kinds of rows that the operator stores. None: it cannot forget a key, or changes keys."""
        return None

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        """Connects the operator to its task."""
        self.context, self.prefix, self.emit = context, prefix, links.emit
        self.watermark = links.watermark

    def process(self, events: Events, _side: int, /) -> None:
        """Takes events from one of the operator's inputs."""
        self.emit(events)

    def withdraw(self, _events: Events, _side: int, /) -> None:
        """Takes withdrawals (`corrections`). Only operators with state get them."""

    def withdraw_rows(self, _events: Events, /) -> None:
        """Takes back the earlier updates of the events' rows (`corrections`)."""

    def advance(self, _until: int, _limit: int, /) -> int:
        """Does the work that is due by a time, up to a limit of pieces. Returns their number.

        The time is the watermark, or later if the input has ended.
        """
        return 0

    def is_behind(self, until: int) -> bool:
        """Whether `advance` has left work that is due by a time."""
        return self.index is not None and self.index.earliest <= until

    def _key_bytes(self, key: Any) -> bytes | None:
        """Encodes a key that the application gives. State stays under the keys with which it began."""
        encoded = key_bytes(key)
        if not self.plan.keeps_float_keys or encoded == (former := key_bytes(key, keeps_floats=True)):
            return encoded
        self.context.warn(
            "a key has a float such as 1.0 among its parts, and in this pipeline's state that is another key than 1; "
            "if both occur, run the app with --afresh"
        )
        return former

    def _cut(self, events: Events, index: int, error: Exception | None = None) -> bool:
        """Puts the events from an index on back into their input, if that can be done."""
        is_first = not index or events.origins[index] is not events.origins[index - 1]
        return self._may_cut and is_first and self.context.cut(events.origins[index], error)

    def _set_aside(self, events: Events, index: int, error: Exception) -> bool:
        """Sets a failed event aside at once, if its record has caused nothing else."""
        origin = events.origins[index]
        value = events.values[index] if origin.value is None else None
        return events.isolated and self.context.set_aside(origin, value, error)

    def _call_each(
        self, call: Callable[[Any], Any], arguments: Sequence[Any], events: Events, *, is_async: bool = False,
        left_no_trace: Callable[[int], bool] = lambda _index: True,
    ) -> tuple[Events, list[Any]]:  # fmt: skip
        """Makes a call for each event. Returns the events that have not failed, and their results.

        If a call fails and has changed no state (`left_no_trace`), its event is set aside at once if possible, so that
        the other calls need not be repeated. When the worker is to stop, slow calls end early with a cut.
        """
        failed: set[int] = set()
        began = self.context.clock()

        def tolerate(index: int, error: Exception) -> bool:
            if left_no_trace(index) and self._set_aside(events, index, error):
                failed.add(index)
            return index in failed

        def ends_at(index: int) -> bool:
            return self.context.clock() > began + HALT_AFTER and self._cut(events, index)

        if is_async:
            results = self._call_async(lambda index: _resolve(call(arguments[index])), events, tolerate, ends_at)
        else:
            results = self._call_plain(call, arguments, events, tolerate, ends_at)
        events = events.slice(0, len(results))
        if not failed:
            return events, results
        kept = [index for index in range(len(events)) if index not in failed]
        return events.take(kept), [results[index] for index in kept]

    def _call_plain(
        self,
        call: Callable[[Any], Any],
        arguments: Sequence[Any],
        events: Events,
        tolerate: Callable[[int, Exception], bool],
        ends_at: Callable[[int], bool],
    ) -> list[Any]:
        results: list[Any] = []
        halt = self.context.halt
        for argument in arguments:  # not `map`, which would take a function's StopIteration for the end
            if halt.is_set and ends_at(len(results)):
                break
            try:
                results.append(call(argument))
            except Exception as error:
                if not tolerate(len(results), error):
                    raise EventsFailed({events.origins[len(results)]: error}) from error
                results.append(None)
        return results

    def _call_async(
        self,
        call: Callable[[int], Awaitable[Any]],
        events: Events,
        tolerate: Callable[[int, Exception], bool],
        ends_at: Callable[[int], bool],
    ) -> list[Any]:
        """The results of a call for each event's index: side by side for different keys, in order within a key."""
        results: list[Any] = [None] * len(events)
        errors: dict[Origin, Exception] = {}
        by_key: dict[bytes | int, list[int]] = {}
        for index, key in enumerate(events.keys):
            by_key.setdefault(index if key is None else key, []).append(index)
        halt, unbegun = self.context.halt, 0

        def job(indexes: list[int]) -> Job:
            async def run() -> None:
                nonlocal unbegun
                for index in indexes:
                    if halt.is_set and unbegun < len(results) and ends_at(unbegun):
                        del results[unbegun:]  # the calls before it are all made, so that no gap is left
                    if errors or index >= len(results):
                        return
                    unbegun = max(unbegun, index + 1)
                    halt.async_calls += 1
                    try:
                        results[index] = await call(index)
                    except (GeneratorExit, KeyboardInterrupt, SystemExit):
                        raise
                    except BaseException as raised:  # also asyncio's CancelledError
                        error = raised if isinstance(raised, Exception) else RuntimeError(repr(raised))
                        if not tolerate(index, error):
                            errors[events.origins[index]] = error

            return run

        self.context.run_jobs([job(indexes) for indexes in by_key.values()])
        if errors:
            raise EventsFailed(errors)
        return results


class KeyedOperator(Operator):
    """An operator with state by key, which `App.state` can show.

    Behind its prefix, the store has a key's state under `k`, the index of the work that gives results under `t`, the
    index of the state that expires under `x`, and the next serial number under `n`.
    """

    index: TimeIndex

    def open(self, context: Context, prefix: bytes, links: Links) -> None:
        super().open(context, prefix, links)
        self.store = context.store
        self.index = TimeIndex(self.store, prefix + b"t")
        self.expiry = TimeIndex(self.store, prefix + b"x")
        """When state is deleted without giving a result. The end of the input leaves that state for the next run."""

    def is_behind(self, until: int) -> bool:
        return super().is_behind(until) or self._has_expired_state

    @property
    def _has_expired_state(self) -> bool:
        return self.expiry.earliest + self.lateness <= self.watermark

    def _clean_up(self, limit: int) -> int:
        """Deletes up to so much expired state, and returns how much."""
        due = self.expiry.take_due(self.watermark - self.lateness, limit)
        self._expire(list(map(self.expiry.split, due)))
        self.store.values.update(dict.fromkeys(due))
        return len(due)

    def _expire(self, entries: list[tuple[int, bytes]]) -> None:
        """Deletes the state that entries of `expiry` stand for."""

    def entries(self, local: LocalStore, prefix: bytes, key: bytes | None) -> Iterator[tuple[bytes, Any]]:
        """The committed state of one key or (None) of all, as the application sees it."""
        start = prefix + b"k"
        found = local.scan(start, prefix + b"l") if key is None else local.get_many([start + key])
        for stored, value in found.items():
            yield stored[len(start) :], self._show(unpack(value))

    def _show(self, value: Any) -> Any:
        return value

    def _load(self, events: Events) -> list[bytes]:
        """Loads the state of the events' keys, and returns the store's key for each event."""
        require_keys(events)
        start = self.prefix + b"k"
        keys = [start + key for key in events.keys]
        self.store.load(keys)
        return keys

    def _watermarks(self, events: Events) -> list[int]:
        """For each event, the watermark that decides whether it is late."""
        own = self.watermark
        if events.watermarks is None:
            return [own] * len(events)
        return [watermark if own < watermark < END_OF_TIME else own for watermark in events.watermarks]

    def _moments(self, events: Events) -> list[int]:
        """Returns for each event the event time at which it is processed: its own time, or the watermark if later.

        For an event from the future, it returns the broker's time at the event's arrival.
        """
        own = self.watermark
        rows = zip(events.times, events.watermarks or repeat(own), events.origins, strict=False)
        return [origin.append_time if mark == END_OF_TIME else max(time, mark, own) for time, mark, origin in rows]

    def _serial_numbers(self, count: int) -> list[bytes]:
        """Growing numbers of 8 bytes that tell stored records with the same time apart."""
        first = self.store.get(self.prefix + b"n") or 0
        self.store.put(self.prefix + b"n", first + count)
        return [number.to_bytes(8) for number in range(first, first + count)]


FLUSH = END_OF_TIME - 1
"""The time for `Operator.advance` once the input has ended: all work is due."""


def require_keys(events: Events) -> None:
    """Fails the events without a key."""
    if not all(events.keys) and None in events.keys:  # the first test is much faster
        error = InvalidRecord(
            "the record has no key, and state, joins and tables need one; have its producer send a key, or choose "
            "one with .key(…)"
        )
        blame_record(error)
        raise EventsFailed(
            {origin: error for origin, key in zip(events.origins, events.keys, strict=True) if key is None}
        )


def is_pending(kind: type) -> bool:
    """Whether a function's result of this type has yet to be awaited."""
    return issubclass(kind, (Awaitable, AsyncIterator))


async def _resolve(called: Any) -> Any:
    """The result of an async function, or the items of an async generator."""
    while is_pending(type(called)):
        called = [item async for item in called] if isinstance(called, AsyncIterator) else await called
    return called
