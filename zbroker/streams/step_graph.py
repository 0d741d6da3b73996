"""Answers questions about the steps before and after a step in a stream app's pipeline. Pure.

What a step has to store often depends on its neighbours. An aggregate after a window must undo the window's earlier
result when a late record corrects it, while the same aggregate over a plain topic needs no such state. These functions
are asked when a pipeline is planned, and when it is checked for *flaws*: combinations of steps that would give wrong
results. They look only at the program, never at records.

They walk the pipeline in two directions:

* Upstream, from a `Node` of the pipeline's tree. A node stands for the stream that it gives. It is a topic (`Source`),
  a `Step`, or the border between two stages (`Repartition`).
* Downstream, from a place in a `Stage`. `target` is the index of the next step in `stage.steps`, or `SINK` for the
  stage's output. `side` is the number of that step's input, which is 1 for the right side of a join.

A *running* aggregate has no window, and gives updates. A *row* is a value that its later updates replace, such as a
key's total, or its record in a table.

For example, take a topic, a filter, an aggregate by the hour with `allowed_lateness="10m"`, a map, and a running total.
For the map, `has_windows` and `has_corrections` are true, `lateness_of` is 600,000 ms, and `origins_of` yields the
hourly aggregate. For the filter, `next_with_state` is the hourly aggregate too.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from zbroker.errors import InvalidApp
from zbroker.streams.topology import (
    SINK,
    Node,
    PlannedStep,
    Repartition,
    Source,
    Stage,
    StageInput,
    Step,
    has_updates,
)
from zbroker.streams.windows import reach_of

USE_VIEW = "keep an SQL query up to date as a view, with `zbroker view run`"


def inputs_of(node: Node) -> tuple[Node, ...]:
    """Returns the nodes whose records a node gets."""
    if isinstance(node, Source):
        return ()
    return (node.input,) if isinstance(node, Repartition) else node.inputs


def nodes_of(node: Node) -> Iterator[Node]:
    """Yields a node, and all nodes that lead to it."""
    yield node
    for earlier in inputs_of(node):
        yield from nodes_of(earlier)


def reach_before(*nodes: Node) -> int:
    """Returns the longest time, in ms, from a record's timestamp until the last window upstream with it closes."""
    own = [reach_of(node.windows) if isinstance(node, Step) and node.windows else 0 for node in nodes]
    return max((reach + reach_before(*inputs_of(node)) for node, reach in zip(nodes, own, strict=True)), default=0)


def has_windows(*nodes: Node) -> bool:
    """Returns whether a window is among the steps that lead to some streams."""
    return any((isinstance(node, Step) and node.is_window) or has_windows(*inputs_of(node)) for node in nodes)


def has_open_pairs(*nodes: Node) -> bool:
    """Returns whether some streams have pairs of a left or as-of join, which the join may withdraw."""
    return any(isinstance(one, Step) and one.may_correct_pairs for node in nodes for one in origins_of(node))


def has_named_results(*nodes: Node) -> bool:
    """Returns whether some streams have results of windows or joins, which a correction may withdraw and replace."""
    return has_windows(*nodes) or has_open_pairs(*nodes)


def lateness_of(*nodes: Node) -> int:
    """Returns by how many ms the corrections in some streams may be behind their watermarks; 0 if there are none."""
    return max(map(_lateness, nodes), default=0)


def _lateness(node: Node) -> int:
    if isinstance(node, Step) and node.is_window:  # a session corrects no result
        return max(node.allowed_lateness or 0, lateness_of(*node.inputs)) if node.is_time_window else 0
    return lateness_of(*inputs_of(node))


def own_lateness(step: Step) -> int:
    """Returns for how many ms longer a step keeps its state, for corrections."""
    takes_corrections = (step.is_join and step.timed) or (step.takes_withdrawals and has_corrections(step))
    return _lateness(step) if takes_corrections else 0


def last_steps(stage: Stage) -> list[Step]:
    """Returns the step whose results are a stage's output, as a list that is empty if there is no such step."""
    if stage.steps:
        return [stage.steps[0].step]
    return [step for planned in stage.inputs if planned.sender for step in last_steps(planned.sender)]


def later_steps(stage: Stage, target: int) -> Iterator[tuple[Stage, PlannedStep]]:
    """Yields the step with an index, and all steps between it and the pipeline's output, each with its stage."""
    while target != SINK:
        yield stage, stage.steps[target]
        target = stage.steps[target].target
    for receiver in stage.pipeline.stages:
        for planned in receiver.inputs:
            if planned.sender is stage:
                yield from later_steps(receiver, planned.target)


def next_with_state(stage: Stage, target: int) -> Step | None:
    """Returns the first step from an index on whose state changes with the records that it gets."""
    steps = (planned.step for _, planned in later_steps(stage, target))
    return next((step for step in steps if step.keeps_records), None)


def taker_of(stage: Stage, planned: StageInput) -> Step | None:
    """Returns the first step with state that gets an input's records. None for a table or a repartition topic."""
    return next_with_state(stage, planned.target) if planned.source and not planned.is_table else None


def can_read_rows(stage: Stage, planned: StageInput, *, keeps_former_last: bool = False) -> bool:
    """Returns whether a topic's records can be read as rows, each of which replaces its earlier version.

    That needs a running aggregate that can undo a row, or an output table with no state before it.

    Args:
        keeps_former_last: whether the state is from before 0.27, when `last` alone kept no rows.
    """
    taker = taker_of(stage, planned)
    is_rows = planned.source is not None and planned.source.is_rows
    if taker is None:
        return is_rows and bool(stage.pipeline.table)
    wants_rows = taker.aggregates.need_rows if keeps_former_last else taker.aggregates.use_rows
    return taker.is_running and taker.takes_withdrawals and (is_rows or wants_rows)


def clears_alarm(stage: Stage, planned: StageInput) -> bool:
    """Returns whether a tombstone in an input topic is meant for an alarm, which then clears the tombstone's key.

    The topic's records must reach the alarm under their own keys, and the program must not read tombstones itself.
    """
    if planned.source is None or planned.source.nullable:
        return False
    steps = (later.step for own, later in later_steps(stage, planned.target) if own is stage)
    return next((step.is_alarm for step in steps if step.keeps_records or step.selects_key), False)


def has_only_topics(node: Node, topics: Collection[str]) -> bool:
    """Returns whether all records of a stream come from some topics, under their own keys and through no state."""
    if isinstance(node, Repartition) or (isinstance(node, Step) and (node.keeps_records or node.selects_key)):
        return False
    if isinstance(node, Source):
        return node.is_table or node.topic in topics
    return all(has_only_topics(earlier, topics) for earlier in node.inputs)


def is_aggregated(stage: Stage, planned: StageInput) -> bool:
    """Returns whether the records of an `App.stream` count in an aggregate, with no state but joins on their way."""
    if planned.source is None or planned.from_start:
        return False
    steps = (later.step for _, later in later_steps(stage, planned.target))
    return next((step.is_running or step.is_window for step in steps if step.keeps_records and not step.is_join), False)


def shows_results(stage: Stage, target: int, side: int) -> bool:
    """Returns whether the events for a step reach a topic one by one, and not in an aggregate or as a join's match.

    A table does not count, since it takes withdrawals.
    """
    if stage.pipeline.table:
        return False
    if target == SINK:
        inputs = [(other, planned) for other in stage.pipeline.stages for planned in other.inputs]
        return all(shows_results(other, one.target, one.side) for other, one in inputs if one.sender is stage)
    planned = stage.steps[target]
    if planned.step.is_window or planned.step.is_running or (planned.step.state and side):
        return False
    return shows_results(stage, planned.target, planned.side)


def has_corrections(node: Node) -> bool:
    """Returns whether a stream has corrected results. A function with state gives results of its own."""
    if isinstance(node, Step) and node.is_window:
        return bool(_lateness(node))
    if isinstance(node, Step) and node.call and node.updates is False:
        return False
    return any(map(has_corrections, inputs_of(node)))


def origins_of(node: Node) -> Iterator[Source | Step]:
    """Yields the topics and the steps with state whose records reach a stream through no other step with state."""
    if isinstance(node, Source) or (isinstance(node, Step) and node.keeps_records):
        yield node
        return
    is_join = isinstance(node, Step) and node.is_join
    for earlier in inputs_of(node)[: 1 if is_join else None]:
        yield from origins_of(earlier)


def has_replaced_updates(node: Node) -> bool:
    """Returns whether a stream has updates that their aggregate, or `Table.rows`, can withdraw."""
    return any(one.is_rows if isinstance(one, Source) else one.updates and not one.is_join for one in origins_of(node))


def has_key_parts(node: Node) -> bool:
    """Returns whether a stream's keys are from `.key()` with several fields."""
    if isinstance(node, Step) and node.selects_key:
        return node.has_key_parts
    return any(map(has_key_parts, inputs_of(node)))


def counted_updates(step: Step, topics: Collection[str] = (), tables: Collection[str] = ()) -> Iterator[str]:
    """Yields a warning if an aggregate gets updates, and would count each version of a row as a separate record.

    Args:
        topics: the topics that get updates. `tables`: the topics that `.to_table()` writes.

    Raises:
        InvalidApp: the aggregate would add up the versions.
    """
    doubtful = {name: one for name, one in step.aggregates.by_name.items() if one.of_updates != "right"}
    for origin in origins_of(step.inputs[0]) if doubtful else ():
        if not has_updates(origin, topics) or not (advice := _way_to_rows(origin, step, tables)):
            continue
        name = min(doubtful, key=lambda name: doubtful[name].of_updates != "wrong")
        sentence = (
            f"{name}={doubtful[name].description} gets results that replace each other, and treats each as a separate "
            "record"
        )
        if step.aggregates.add_up and has_updates(origin):  # no pipeline with state has ever had this flaw
            raise InvalidApp(f"aggregate: {sentence}, so 1, 2, 3 would add up to 6; {advice}")
        yield f"{sentence}; how many there are depends on the commits, so a replay may differ; {advice}"


def hides_rows(stage: Stage, target: int) -> bool:
    """Returns whether functions with `State` lie between a step and an aggregate that needs rows.

    The results of such a function do not say which row they replace.
    """
    steps = (planned.step for _, planned in later_steps(stage, target) if planned.step.keeps_records)
    for functions_passed, step in enumerate(steps):
        if not step.state.startswith("State["):
            return functions_passed > 0 and step.aggregates.need_rows
    return False


def _way_to_rows(origin: Source | Step, step: Step, tables: Collection[str]) -> str:
    """Returns advice on how an aggregate could use only each row's newest update; empty if it already does."""
    if step.is_running and not step.takes_rows:
        return "leave ttl= out here, since a key goes with its last row, and reset the pipeline if it has run"
    if isinstance(origin, Source):
        if origin.is_rows:
            return f"a row belongs to no window, so put its period into .key(…), or {USE_VIEW}" if step.windows else ""
        if step.is_window:
            return "aggregate the results of windows without a topic in between"
        return "" if origin.topic in tables else "write them to a new topic with .to_table()"
    if origin.is_running and step.is_window:
        return "a running total belongs to no window, so give the first aggregate a window too"
    if step.takes_rows and (origin.is_running or origin.is_window):
        return ""
    return "aggregate the original records, or the final results of windows"
