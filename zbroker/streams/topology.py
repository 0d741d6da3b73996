"""Turns the chain of calls that describes a pipeline into the stages that tasks run. It does no I/O.

Each `.to()` and each decorated function ends a *pipeline*: a tree of steps with topics as its leaves. Pipelines share
nothing, so that one can be added or reset alone. A pipeline is cut into *stages* wherever the key changes. A stage runs
as several tasks, and has a commit log with a partition for each.

For example, `app.stream("orders").key("user").aggregate(n=count()).to("totals")` has two stages. The first,
`totals.key1`, reads `orders`, selects the key, and writes to a repartition topic. The second, `totals`, reads that
topic, aggregates, and writes the output.

`Stream` builds the tree from `Source`, `Step` and `Repartition` nodes, and `plan` cuts it. `plan` also gives each step
with state its prefix in the store. Only steps with state count for the prefixes and for a stage's fingerprint, so a
program can get a new filter or map and keep its state.
"""

from __future__ import annotations

import itertools
import math
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import cached_property
from typing import Any

import msgspec

from zbroker.client.serializers import ToBytes
from zbroker.errors import InvalidApp
from zbroker.streams.functions import Function
from zbroker.streams.operators.aggregation import Aggregation
from zbroker.streams.operators.alarm_operators import Alarm
from zbroker.streams.operators.asof_join import AsOfJoin
from zbroker.streams.operators.base import Operator, StepPlan
from zbroker.streams.operators.columns import Aggregates
from zbroker.streams.operators.join import RIGHT, StreamJoin
from zbroker.streams.operators.process import ProcessFunction, TimerFunction
from zbroker.streams.operators.running import RunningAggregation
from zbroker.streams.operators.sessions import SessionAggregation
from zbroker.streams.operators.stateless import Filter, FlatMap, FunctionOperator, Map, Print, RequireKey, SelectKey
from zbroker.streams.operators.table_join import TableJoin
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.windows import Windows

PREFIX = "_streams"
"""The beginning of the names of all internal topics."""
REPARTITIONED_TASKS_MAX = 8
"""The default limit for the tasks after a `.key()`. Each sender has to send its watermark to each of them."""
SINK = -1
"""In place of the index of the next step: the stage's output."""


class Source(msgspec.Struct, frozen=True, eq=False):
    """A topic that the application reads.

    Attributes:
        nullable: whether null values reach the steps. Otherwise they are skipped.
        time: reads a record's event time, if the program has given `time=`. `time_field` names it in the fingerprint.
        is_table: whether it is the table of a join, which is read before the streams.
        broadcast: whether each task reads all partitions of that table.
    """

    topic: str
    decode: Callable[[bytes], Any]
    nullable: bool = False
    time: Function | None = None
    is_table: bool = False
    time_field: str = ""
    broadcast: bool = False
    was_table: bool = False
    """Whether the program has called it a table, and an as-of join reads it as a stream."""
    value_type: str = ""
    """The names of the type and the deserializer, to tell that the program has changed them."""
    encoding: str | None = None
    """`"json"` or `"msgpack"`, if `decode` assumes that encoding."""
    is_typed: bool = False
    """Whether `decode` checks a value's fields."""
    is_rows: bool = False
    """Whether each record replaces or withdraws its key's row (`Table.rows`)."""


def _runs(*operators: type[Operator]) -> cached_property[bool]:
    """Returns the property of whether a step's operator has one of some classes. Their subclasses do not count."""
    return cached_property(lambda step: type(step.operator) in operators)


class Step(msgspec.Struct, frozen=True, eq=False, dict=True):
    """An operator and its inputs.

    What a step does follows from its `operator`, so a step is at most one of alarm, join, window and running aggregate.
    The fields say all else. Only a window has `windows`, `allowed_lateness` and `combine`. Only a window or a join of
    streams has `late` and `grace`, and both are always `timed`.

    Attributes:
        state: what the operator's state means, for the fingerprint; empty if it has none.
        state_name: the name for `App.state`. None: the state is not shown; empty: the pipeline's name.
        call: the method and the name of the function of a step without state, to tell that the program has changed.
        functions: the functions of the program that the step calls, for the same purpose.
        timed: whether the operator needs a watermark.
        updates: whether a result may replace an earlier result that is not withdrawn.
            None: if a record of its inputs may.
        has_key_parts: whether the keys that it selects or joins are from `.key()` with several fields.
        late: the topic for late records.
        grace: the program's `grace`, in ms. `reach`: how far apart the records of a join's pair may be.
        allowed_lateness: the program's, in ms. None differs from 0, which limits the window (`task.window_rules`).
        combine: makes an operator that does part of the work in front of a repartition topic.
    """

    inputs: tuple[Node, ...]
    make: Callable[[StepPlan], Operator]
    state: str = ""
    state_name: str | None = None
    call: str = ""
    functions: tuple[Callable[..., Any] | None, ...] = ()
    timed: bool = False
    updates: bool | None = None
    has_key_parts: bool = False
    late: str | None = None
    grace: int = 0
    reach: int = 0
    windows: Windows | None = None
    allowed_lateness: int | None = None
    combine: Callable[[StepPlan], Operator] | None = None

    is_alarm = _runs(Alarm)
    is_join = _runs(StreamJoin, AsOfJoin, TableJoin)
    is_running = _runs(RunningAggregation)
    is_window = _runs(TimeWindowAggregation, SessionAggregation)
    is_time_window = _runs(TimeWindowAggregation)
    has_timers = _runs(TimerFunction)
    selects_key = _runs(SelectKey)
    drops = _runs(Filter, FlatMap)
    keeps_rows = _runs(Operator, Filter, Map, Print, RequireKey, TableJoin)
    """Whether the step makes at most one event of each, under the same key. A plain `Operator` is a merge."""

    @cached_property
    def operator(self) -> Operator:
        """An operator that only answers questions. It is never opened, since all tasks share the step."""
        return self.make(StepPlan())

    @property
    def aggregates(self) -> Aggregates:
        """The step's aggregates, if any."""
        return self.operator.aggregates if isinstance(self.operator, Aggregation) else Aggregates({})

    @property
    def title(self) -> str:
        """The name of an aggregate or a join for people."""
        return "aggregate" if self.is_running else self.state.partition(")")[0] + ")"

    @property
    def is_async(self) -> bool:
        """Whether the function that gets the records is `async`."""
        return isinstance(self.operator, FunctionOperator | ProcessFunction) and self.operator.function.is_async

    @property
    def final_windows(self) -> Windows | None:
        """The step's windows, if a record that is on time gives no result before one of them closes."""
        return None if self.updates else self.windows

    @property
    def takes_withdrawals(self) -> bool:
        """Whether the step is an aggregate in which a corrected result replaces the earlier result."""
        return self.is_time_window or (isinstance(self.operator, RunningAggregation) and self.operator.ttl is None)

    @property
    def may_correct_pairs(self) -> bool:
        """Whether the step is a left or as-of join of streams, whose pairs a later record can make wrong."""
        operator = self.operator
        return isinstance(operator, AsOfJoin) or (isinstance(operator, StreamJoin) and operator.keeps_left)

    @property
    def keeps_records(self) -> bool:
        """Whether records that pass the step change its state. A join with a table only delays some records."""
        return self.state not in ("", "rows", "table join")

    @property
    def takes_rows(self) -> bool:
        """Whether the step is an aggregate in which an update replaces its row's earlier update."""
        return self.aggregates.use_rows and self.takes_withdrawals

    @property
    def is_keyed(self) -> bool:
        """Whether all records of a key must reach the same task."""
        return bool(self.state) and not any(isinstance(node, Source) and node.broadcast for node in self.inputs)

    @property
    def is_merge(self) -> bool:
        """Whether the step passes on the records of several streams as they come."""
        return len(self.inputs) > 1 and not self.state

    @property
    def follows_no_state(self) -> bool:
        """Whether a record has changed no state in its stage when it comes here. A lookup in a table changes none."""
        return all(node.follows_no_state and not node.keeps_records for node in self.inputs if isinstance(node, Step))


class Repartition(msgspec.Struct, frozen=True, eq=False):
    """The border between two stages: each event goes to the task of its key. `key` is for the fingerprint."""

    input: Node
    key: str = "result"
    combines: bool = False


Node = Source | Step | Repartition


class PlannedStep(msgspec.Struct):
    """A step in a stage. Its results are input number `side` of the step with the index `target`.

    `feeds_window` says that a window follows, in this stage or a later one. `prefix` begins its keys in the store.
    """

    step: Step
    target: int
    side: int
    feeds_window: bool
    prefix: bytes


class StageInput(msgspec.Struct):
    """A topic that a stage reads: an application's (`source`), or the repartition topic of a `sender` stage.

    Its records are input number `side` of the step with the index `target`. `description` goes into the stage's
    fingerprint. With `from_start`, it is read from its first record whatever the app's `start` is, as a table has to
    be.

    Attributes:
        window: the index of the window for partial aggregates, if steps of the program lie before it. An earlier
            program without these steps may have sent such aggregates.
    """

    topic: str
    target: int
    side: int
    source: Source | None = None
    sender: Stage | None = None
    description: str = ""
    from_start: bool = False
    window: int | None = None

    @property
    def is_table(self) -> bool:
        """Whether the input is read before all others, and has no part in the watermark."""
        return self.source is not None and self.source.is_table

    @property
    def is_broadcast(self) -> bool:
        """Whether each task reads all partitions."""
        return self.source is not None and self.source.broadcast


class Pipeline(msgspec.Struct, eq=False):
    """The stages that lead to one output; senders come before their receivers."""

    app: str
    name: str
    output: str | None
    serialize: ToBytes
    on_error: str | None
    late: str | None
    stages: list[Stage] = []
    encoding: str | None = None
    """`"json"` or `"msgpack"`, if `serialize` writes that encoding."""
    is_read_by_app: bool = False
    """Whether a pipeline of the same app reads the output as a stream, and cannot take a row back."""
    written_topics: Collection[str] = ()
    """The topics to which the same app writes results."""
    updated_topics: Collection[str] = ()
    """Those of them that get updates, or versions of a window's result."""
    tables: Collection[str] = ()
    """The topics that the same app writes with `.to_table()`."""
    table: bytes = b""
    """The kind of table that `.to_table()` writes (`formats.row_versions`); empty for any other end."""
    is_temporary: bool = False
    """Whether the chain ends with `.print()`, and so begins again at each start."""
    is_function: bool = False
    """Whether the chain ends in a function under `@app.each` or `@app.batches`."""
    flaw: str = ""
    """Why the pipeline may not begin (`task.flaws`). `App.pipelines` sets it."""

    @property
    def must_be_right(self) -> bool:
        """Whether a flaw is a reason to refuse the pipeline.

        A pipeline with an alarm or a final function only gets a warning, since to act in doubt is better than not to
        act. So does one that only prints.
        """
        return not (self.is_function or self.is_temporary or any(step.is_alarm for step in self.steps))

    @property
    def sources(self) -> list[Source]:
        """The application's topics that the pipeline reads."""
        return [planned.source for stage in self.stages for planned in stage.inputs if planned.source is not None]

    @property
    def steps(self) -> list[Step]:
        """The steps of all stages."""
        return [planned.step for stage in self.stages for planned in stage.steps]

    @property
    def outputs(self) -> set[str]:
        """The application's topics that the pipeline writes."""
        return {topic for stage in self.stages for topic in stage.outputs if not is_app_topic(topic)}

    @property
    def topics(self) -> set[str]:
        """The application's topics that the pipeline reads or writes."""
        return self.outputs | {source.topic for source in self.sources}

    @property
    def fingerprints(self) -> dict[str, str]:
        """The fingerprints of the stages, by name."""
        return {stage.name: stage.fingerprint for stage in self.stages}

    def decoders(self) -> dict[str, Callable[[bytes], Any]]:
        """How each topic's values are decoded, for the topics that are read in one way only."""
        found = {source.topic: source.decode for source in self.sources}
        ambiguous = {source.topic for source in self.sources if source.decode is not found[source.topic]}
        return {topic: decode for topic, decode in found.items() if topic not in ambiguous}


class Stage(msgspec.Struct, eq=False):
    """Steps that run in one task. A step comes before the steps that feed it.

    Attributes:
        repartitions: whether the output is a repartition topic.
        sends_watermarks: whether a later stage needs a watermark.
        combines: whether the output has partial aggregates.
    """

    pipeline: Pipeline
    name: str
    repartitions: bool = False
    sends_watermarks: bool = False
    combines: bool = False
    inputs: list[StageInput] = []
    steps: list[PlannedStep] = []

    @property
    def commit_log(self) -> str:
        """The name of the stage's commit log."""
        return commit_log_topic(self.pipeline.app, self.name)

    @property
    def output(self) -> str | None:
        """The topic for the stage's results."""
        return (
            internal_topic(self.pipeline.app, f"{self.name}.repartition") if self.repartitions else self.pipeline.output
        )

    @property
    def outputs(self) -> list[str]:
        """All topics that the stage writes, but for its commit log."""
        late = [planned.step.late or self.pipeline.late for planned in self.steps if planned.step.timed]
        return list(dict.fromkeys(filter(None, (self.output, self.pipeline.on_error, *late))))

    @property
    def earlier_inputs(self) -> list[StageInput]:
        """The streams of all stages whose records reach this stage."""
        senders = [planned.sender for planned in self.inputs if planned.sender]
        return [one for sender in senders for one in (*sender.inputs, *sender.earlier_inputs) if not one.is_table]

    @property
    def has_state(self) -> bool:
        """Whether the stage stores more than its progress."""
        return any(planned.step.state for planned in self.steps)

    @property
    def is_keyed(self) -> bool:
        """Whether all records of a key must reach the same task."""
        return any(planned.step.is_keyed for planned in self.steps)

    @property
    def timed(self) -> bool:
        """Whether the stage keeps a watermark."""
        return self.sends_watermarks or any(planned.step.timed for planned in self.steps)

    @property
    def listens(self) -> bool:
        """Whether a step needs `KeyTiming.listened` even without a watermark."""
        return any(planned.step.is_alarm for planned in self.steps)

    @property
    def fingerprint(self) -> str:
        """All that gives the stage's stored positions and state their meaning."""
        inputs = ", ".join(planned.description for planned in self.inputs)
        return " | ".join(
            [f"from {inputs}", *(planned.step.state for planned in reversed(self.steps) if planned.step.state)]
        )

    def task_count(self, partitions: Mapping[str, int], wanted: int | None) -> int:
        """The number of tasks of a new stage.

        Task i reads the partitions p with p mod tasks = i. A key's partition is its hash modulo the number of
        partitions. So a key has the same task in all inputs if the number of tasks divides each input's partitions.
        """
        counts = [partitions[planned.topic] for planned in self.inputs if planned.source and not planned.is_broadcast]
        if counts:
            return math.gcd(*counts) if self.is_keyed else max(counts)
        senders = max(planned.sender.task_count(partitions, wanted) for planned in self.inputs if planned.sender)
        return wanted or min(senders, REPARTITIONED_TASKS_MAX)


def has_updates(node: Node, topics: Collection[str] = ()) -> bool:
    """Whether records of a stream may replace earlier ones, as those of the `topics` do.

    The results of a function with state do not count as updates, since that function is trusted to handle those in its
    input.
    """
    if isinstance(node, Repartition):
        return has_updates(node.input, topics)
    if isinstance(node, Source):
        return node.is_rows or (node.topic in topics and not node.is_table)
    return node.updates if node.updates is not None else any(has_updates(child, topics) for child in node.inputs)


def has_running_totals(node: Node) -> bool:
    """Whether a stream has results of an aggregate without a window, whose times depend on the commits."""
    if isinstance(node, Repartition):
        return has_running_totals(node.input)
    if isinstance(node, Source) or node.is_window or node.updates is False:
        return False
    return node.is_running or any(map(has_running_totals, node.inputs))


def internal_topic(app: str, name: str) -> str:
    """The full name of an app's internal topic."""
    return f"{PREFIX}.{app}.{name}"


def commit_log_topic(app: str, stage: str) -> str:
    """The name of a stage's commit log."""
    return internal_topic(app, f"{stage}.commits")


def check_app_name(name: str) -> str:
    """Returns the name if an app may have it. It has no dots, so that each internal topic belongs to one app."""
    if not isinstance(name, str) or not re.fullmatch(r"[A-Za-z0-9_-]{1,64}", name):
        raise InvalidApp(f"found the app name {name!r}, expected 1 to 64 letters, digits, underscores and hyphens")
    return name


def is_app_topic(topic: str) -> bool:
    """Whether a topic belongs to an app."""
    return topic.startswith(f"{PREFIX}.")


def plan(pipeline: Pipeline, root: Node) -> None:
    """Fills in a pipeline's stages. Raises `InvalidApp` if its name cannot be a part of a topic's name."""
    if not re.fullmatch(r"[A-Za-z0-9._-]{1,150}", pipeline.name):
        raise InvalidApp(
            f"found the pipeline name {pipeline.name!r}, expected up to 150 letters, digits, dots, underscores and "
            "hyphens; choose one with name="
        )
    last = Stage(pipeline, pipeline.name)
    _add(last, root, SINK, 0, itertools.count(1), feeds_window=False)
    pipeline.stages.append(last)
    for stage in reversed(pipeline.stages):
        for planned in stage.inputs:
            if planned.sender is not None:
                planned.sender.sends_watermarks = stage.timed


def _window_behind(stage: Stage, first: int) -> int | None:
    """The index of a window that follows one or more steps without state, from the step `first` on."""
    index = first
    while index != SINK and not stage.steps[index].step.state:
        index = stage.steps[index].target
    return index if index not in (first, SINK) and stage.steps[index].step.is_window else None


def _add(
    stage: Stage, node: Node, target: int, side: int, numbers: Iterator[int], *, feeds_window: bool, whole: bool = False
) -> None:
    if isinstance(node, Source):
        description = f"{node.topic} with time {node.time_field}" if node.time else node.topic
        description += " as a whole" if node.broadcast else ""
        whole = whole or node.is_table or node.is_rows
        stage.inputs.append(StageInput(node.topic, target, side, node, description=description, from_start=whole))
    elif isinstance(node, Repartition):
        sender = Stage(
            stage.pipeline, f"{stage.pipeline.name}.key{next(numbers)}", repartitions=True, combines=node.combines
        )
        _add(sender, node.input, SINK, 0, numbers, feeds_window=feeds_window, whole=whole)
        stage.pipeline.stages.append(sender)
        stage.inputs.append(
            StageInput(
                str(sender.output),
                target,
                side,
                sender=sender,
                description=f"{sender.name} by {node.key}",
                window=_window_behind(stage, target),
            )
        )
    else:
        # Only steps with state count, so that a new filter or map leaves the state where it is.
        prefix = b"s%d/" % sum(bool(planned.step.state) for planned in stage.steps) if node.state else b"-"
        index = len(stage.steps)
        stage.steps.append(PlannedStep(node, target, side, feeds_window, prefix))
        # A topic for late or failed records needs the records themselves.
        combine = None if node.late or stage.pipeline.late or stage.pipeline.on_error else node.combine
        for number, child in enumerate(node.inputs):
            if combine is not None and isinstance(child, Repartition):
                child = Repartition(Step((child.input,), combine), child.key, combines=True)
            _add(
                stage,
                child,
                index,
                number,
                numbers,
                feeds_window=feeds_window or node.is_window,
                # A version from before the app's beginning may still be the newest.
                whole=whole or (number == RIGHT and isinstance(node.operator, AsOfJoin)),
            )
