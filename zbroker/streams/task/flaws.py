"""Finds the *flaws* of a program: chains of steps that can be seen to give wrong results, each with advice.

Some results replace earlier results. A window sends a *correction* when an old record arrives, and a running total
sends an *update* with each record. All later steps have to replace the earlier version, and not every step can. For
example, a filter passes a window's count of 9 to a topic. A correction raises the count to 11, which the filter drops,
so the topic keeps the wrong 9 for ever. Other flaws are a step that counts each version as a new record, and a window
whose boundaries cut through the earlier windows that it aggregates.

Flaws are found from the program and the topics' settings alone, before any record is read:

=================================================== ==========================================
a pipeline with a flaw that                         is
=================================================== ==========================================
is new, reset or edited                             refused
has run before, and is unchanged                    run, with a warning and a finding
has an alarm, or ends in a function or in `.print`  run, with a warning
=================================================== ==========================================

The second row keeps an upgrade of zbroker from stopping an app. The pipelines of the third row react to events, and it
is better that they do so in doubt than not at all.

Only the records show that another app's topic has updates, so `table_rows` finds the same flaws there while it reads.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import takewhile

from zbroker.errors import InvalidApp
from zbroker.formats.row_versions import KEYS
from zbroker.protocol import messages
from zbroker.streams import step_graph
from zbroker.streams.operators.base import Rule
from zbroker.streams.operators.join import StreamJoin
from zbroker.streams.operators.process import ProcessFunction
from zbroker.streams.step_graph import USE_VIEW, has_corrections, later_steps
from zbroker.streams.tables import table_kind
from zbroker.streams.task import window_rules
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.task.update_rules import passes_rows
from zbroker.streams.topology import Node, Pipeline, Source, Stage, Step, has_updates
from zbroker.streams.windows import Windows, describe_windows, splits

HIDDEN_ROWS = (
    "a function with State gets rows that replace each other, and the aggregate behind it treats each result as a "
    f"separate record, so a row may count twice; use map in place of the function, or {USE_VIEW}"
)
JOINED_ROWS = (
    "rows that change are joined with the table {table}, and would keep its earlier values when it changes; join the "
    "records before the first aggregate, or write the join in SQL, and keep it up to date as a view with "
    "`zbroker view run`"
)
_JOINED_UPDATES = (
    "a join gets results that replace each other (of an aggregate without a window, of .changes(), or through a "
    "topic), and pairs each of them, so a replay may differ; join the final results of windows without a topic in "
    f"between, or {USE_VIEW}"
)
_TO_TABLE = 'write .to_table("{topic}") in place of .to("{topic}"), which withdraws such a result'
_WAIT = "have the first window wait for late records with grace= in place of allowed_lateness="


def first_flaw(pipeline: Pipeline, settings: TaskSettings) -> str:
    """Returns why a pipeline may not begin; empty if it may."""
    for stage in pipeline.stages if pipeline.must_be_right else ():
        for flaw in flaws_of(stage, _first_rules(stage, settings)):
            return flaw
    return ""


def of_output(pipeline: Pipeline, topics: Mapping[str, messages.Topic]) -> str:
    """Returns the flaw of a filter between a key's updates and a compacted topic, or empty text.

    Any other topic shows each update as a record of its own, so it has no row that could be outdated.
    """
    topic = topics.get(pipeline.output or "")
    if topic is None or topic.settings["cleanup"] == "delete" or pipeline.table or not pipeline.must_be_right:
        return ""
    stage = pipeline.stages[-1]
    steps = takewhile(lambda step: not step.is_running, (planned.step for planned in stage.steps))
    if _table_kind(stage) != KEYS or not any(step.drops for step in steps):
        return ""
    return (
        f"topic {topic.name} is compacted, and keeps a key's earlier value if an update does not pass the filter; "
        + _TO_TABLE.format(topic=topic.name)
    )


def refuse(pipeline: Pipeline, topics: Mapping[str, messages.Topic], *, is_edited: bool = False) -> None:
    """Raises `InvalidApp` if a pipeline that is about to begin, or to go on after an edit, has a flaw."""
    if flaw := pipeline.flaw or of_output(pipeline, topics):
        kept = ". Its state is unchanged, and the program from before the edit can go on" if is_edited else ""
        raise InvalidApp(refusal(pipeline, flaw) + kept)


def refusal(pipeline: Pipeline, flaw: str) -> str:
    """Returns the error for a pipeline that may not run."""
    return f"pipeline {pipeline.name} would give wrong results: {flaw}"


def flaws_of(stage: Stage, rules: Mapping[bytes, Rule]) -> Iterator[str]:
    """Yields a stage's flaws, in the order of the program. `rules` are those of `window_rules.choose`."""
    pipeline = stage.pipeline
    for index, planned in reversed(list(enumerate(stage.steps))):
        step = planned.step
        if step.windows is not None:
            yield from _split_windows(step.inputs[0], step.windows)
        if step.is_window or step.is_running:
            topics = {*pipeline.updated_topics, *pipeline.tables}
            yield from step_graph.counted_updates(step, topics, pipeline.tables)
        if step.keeps_records and not (step.takes_withdrawals or step.is_join) and has_corrections(step.inputs[0]):
            yield _counted_corrections(step)
        if step.keeps_records and has_updates(step.inputs[0]) and step_graph.hides_rows(stage, index):
            yield HIDDEN_ROWS
        if (table := joined_table(step)) and passes_rows(stage, planned):
            yield JOINED_ROWS.format(table=table)
        if isinstance(step.operator, StreamJoin) and any(
            has_updates(one, pipeline.updated_topics) for one in step.inputs
        ):
            yield _JOINED_UPDATES
    if pipeline.output and not (pipeline.table or stage.repartitions) and _filters_corrections(stage, rules):
        yield _outdated_result(stage)


def joined_table(step: Step) -> str:
    """Returns the topic of the table that a step joins; empty for any other step."""
    right = step.inputs[-1]
    return right.topic if step.is_join and isinstance(right, Source) and right.is_table else ""


def _counted_corrections(step: Step) -> str:
    """Returns the flaw of a step that gets corrections, and cannot take a result back."""
    if step.is_alarm:
        what, way_out = "an alarm", "raise the alarm on the readings"
    elif isinstance(step.operator, ProcessFunction):
        what = f"the function {step.operator.function.name}"
        way_out = "compute its result with fold(…) in a tumbling window"
    elif step.is_window:
        what, way_out = "a session window", "use tumbling windows"
    else:
        what, way_out = "an aggregate with ttl=", "leave ttl= out"
    return (
        f"{what} gets the corrections of allowed_lateness=, and treats each as a separate record, so a replay may "
        f"differ; {way_out}, or {_WAIT}"
    )


def _split_windows(node: Node, windows: Windows) -> Iterator[str]:
    """Yields the flaw of windows whose boundaries lie inside the windows that they aggregate."""
    if not isinstance(node, Step) or not node.is_window:
        # The other side of a join only adds values to the records.
        is_join = isinstance(node, Step) and bool(node.state)
        for earlier in step_graph.inputs_of(node)[: 1 if is_join else None]:
            yield from _split_windows(earlier, windows)
    elif node.final_windows is not None and splits(windows, node.final_windows):
        yield (
            f"{describe_windows(windows)} begins or ends inside the earlier {describe_windows(node.final_windows)}, "
            "whose whole result counts where it ends; give the earlier window the same tz= and offset=, and a size "
            "that divides the later window"
        )


def writes_versions(pipeline: Pipeline, settings: TaskSettings) -> bool:
    """Returns whether a pipeline's topic may get several versions of a window's result."""
    stage = pipeline.stages[-1]
    return any(True for _ in _paths_of_versions(stage, _first_rules(stage, settings)))


def _first_rules(stage: Stage, settings: TaskSettings) -> dict[bytes, Rule]:
    return window_rules.choose(stage, settings, {}, lambda _: None)


def _paths_of_versions(stage: Stage, rules: Mapping[bytes, Rule]) -> Iterator[list[Step]]:
    """Yields the steps behind each window of a last stage whose corrections reach the topic as versions of rows."""
    for planned in stage.steps:
        if planned.step.final_windows is not None and rules[planned.prefix] != "shared":
            later = [one.step for _, one in later_steps(stage, planned.target)]
            if all(step.keeps_rows for step in later):
                yield later


def _filters_corrections(stage: Stage, rules: Mapping[bytes, Rule]) -> bool:
    """Returns whether a pipeline's last stage may drop the correction of a result that it has written."""
    if any(step.drops for path in _paths_of_versions(stage, rules) for step in path):
        return True
    return any(map(_drops_allowed_corrections, step_graph.last_steps(stage)))


def _drops_allowed_corrections(node: Node) -> bool:
    """Returns whether a correction of `allowed_lateness` may be filtered out behind the last aggregate."""
    if not has_corrections(node) or (isinstance(node, Step) and (node.is_window or node.is_running)):
        return False
    return (isinstance(node, Step) and node.drops) or any(map(_drops_allowed_corrections, step_graph.inputs_of(node)))


def _outdated_result(stage: Stage) -> str:
    """Returns the flaw of a pipeline that `_filters_corrections`."""
    topic = stage.pipeline.output
    way_out = _TO_TABLE.format(topic=topic) if _table_kind(stage) else f"{_WAIT}, or {USE_VIEW}"
    return (
        f"a later record can correct a window's result, and topic {topic} keeps the earlier result if the correction "
        f"does not pass the filter or flat_map; {way_out}"
    )


def _table_kind(stage: Stage) -> bytes:
    """Returns the kind of table that a last stage's results could form; empty if they are no rows."""
    try:
        return table_kind(stage.steps[0].step) if stage.steps else b""
    except InvalidApp:
        return b""
