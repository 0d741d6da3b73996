"""Decides which inner joins and session windows take records in any order (`operators.row_history`).

The limits are those of time windows (`window_rules`). With a limit, the watermark decides what is late.
"""

from __future__ import annotations

from zbroker.streams.lineage import lateness_of, later_steps
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.join import StreamJoin
from zbroker.streams.operators.row_history import had_history
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.task.window_rules import LATE_ADDED, can_take_back
from zbroker.streams.topology import Stage, Step


def has_row_history(stage: Stage, index: int, settings: TaskSettings, context: Context) -> bool:
    """Returns whether a join of streams or a session window keeps rows that the watermark has passed."""
    planned = stage.steps[index]
    steps = [one.step for _, one in later_steps(stage, index)]
    if settings.clock == "shared" or lateness_of(*planned.step.inputs):
        return False
    if planned.step.is_join:
        is_safe = all(map(_takes_old_records, steps))
    else:
        is_safe = can_take_back(stage, index) and not any(step.sets_lateness for step in steps)
    diverts = settings.history is None and any(step.late or stage.pipeline.late for step in steps)
    if not is_safe or not diverts:
        return is_safe
    goes_on = had_history(context.store, planned.prefix)
    if goes_on:
        context.warn(LATE_ADDED)
    return goes_on


def _takes_old_records(step: Step) -> bool:
    """Returns whether a step does nothing that an older record would have to undo, or can undo it."""
    if step.is_window or step.takes_withdrawals or not step.keeps_records:
        return True
    operator = step.make()
    return isinstance(operator, StreamJoin) and not operator.keeps_left
