"""Decides which inner joins and session windows take records in any order (`operators.row_history`)."""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.streams.lineage import lateness_of, later_steps
from zbroker.streams.operators.base import Operator
from zbroker.streams.operators.join import StreamJoin
from zbroker.streams.operators.row_history import RowHistoryOperator
from zbroker.streams.operators.sessions import SessionAggregation
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.task.row_headers import KEEP_ROWS
from zbroker.streams.topology import PlannedStep, Stage, Step


def add_row_histories(stage: Stage, operators: Sequence[Operator], settings: TaskSettings) -> None:
    """Tells the joins and session windows of a stage whether they have a history."""
    for planned, operator in zip(stage.steps, operators, strict=True):
        if isinstance(operator, RowHistoryOperator):
            operator.has_history = has_row_history(stage, planned, settings)


def has_row_history(stage: Stage, planned: PlannedStep, settings: TaskSettings) -> bool:
    """Returns whether a join of streams or a session window keeps rows that the watermark has passed."""
    path = [(stage, planned), *later_steps(stage, planned.target)]
    steps = [one.step for _, one in path]
    has_late_topic = bool(stage.pipeline.late) or any(step.late for step in steps)
    if settings.clock == "shared" or (has_late_topic and settings.history is None):
        return False
    if lateness_of(*planned.step.inputs):
        return False
    if planned.step.is_join:
        return all(map(_takes_old_records, steps))
    return not stage.pipeline.is_read_by_app and _replaces_results(path)


def _takes_old_records(step: Step) -> bool:
    """Returns whether a step's results do not depend on the order of its records."""
    operator = step.make()
    if isinstance(operator, StreamJoin):
        return not operator.keeps_left
    return step.is_window or _takes_withdrawals(step)


def _takes_withdrawals(step: Step) -> bool:
    if step.is_window:
        return not step.sets_lateness and not isinstance(step.make(), SessionAggregation)
    if step.is_running:
        return step.make().can_follow_keys
    return step.state in ("", "table join")


def _replaces_results(path: list[tuple[Stage, PlannedStep]]) -> bool:
    """Returns whether a corrected result of the first step replaces the earlier result, up to the topic."""
    steps = [planned.step for _, planned in path]
    last = max(index for index, step in enumerate(steps) if step.is_window or step.is_running)
    return (
        all(map(_takes_withdrawals, steps[1:]))
        and not any(step.updates for step in steps[:last])
        and not path[last][0].repartitions
        and all(type(step.make()) in KEEP_ROWS for step in steps[last + 1 :])
    )
