"""Decides what makes a record late for each time window.

========= ================================================== ====================================================
rule      a record is late once                              for windows
========= ================================================== ====================================================
history   its key's windows of that time were discarded      by default
key       its key and the watermark have passed its window   with a limit, if they `can_follow_keys`
shared    the watermark has passed its window                with any other limit, and with `clock="shared"`
========= ================================================== ====================================================

Windows have a *limit* if the program sets `allowed_lateness`, or if their results cannot be taken back. A topic for
late records is a limit too, unless the app sets `history`. The windows that lead to one aggregate have the same limits.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from zbroker.streams.lineage import has_windows, later_steps, nodes_of, reach_before
from zbroker.streams.operators.base import Context
from zbroker.streams.operators.gates import Gate, KeyGate, SharedGate
from zbroker.streams.operators.history import Budget
from zbroker.streams.operators.pace import Pace
from zbroker.streams.operators.time_windows import WindowPlan
from zbroker.streams.tables import KEEP_ROWS
from zbroker.streams.task.progress import HISTORY, Rule, TaskSettings
from zbroker.streams.topology import Node, PlannedStep, Repartition, Stage, Step
from zbroker.streams.windows import CalendarWindows, FixedWindows, interval_of

RESULTS_KEPT = 100_000
"""Around `.key()`, version 0.13.0 kept so many results of any bounded size, and the default budget keeps no fewer."""

LATE_ADDED = (
    "its windows go on taking records that are out of order, as they did before the app had late=; write "
    'App(history="32MiB") to keep that after a reset and in new pipelines, or App(clock="shared") to have such '
    "records set aside as late"
)
ENDED = (
    "its windows no longer take records in any order, since a later step or pipeline could count a corrected result "
    "twice; to take such records anyway, give the first window an allowed_lateness="
)


def choose(
    stage: Stage, settings: TaskSettings, former: Mapping[bytes, Rule], warn: Callable[[str], None]
) -> dict[bytes, Rule]:
    """Returns the rule of each of a stage's time windows, by its prefix. `former` has the rules of the last run."""
    return {
        planned.prefix: _rule(stage, index, settings, former.get(planned.prefix, "shared"), warn)
        for index, planned in enumerate(stage.steps)
        if planned.step.is_window and planned.step.takes_withdrawals
    }


def _rule(stage: Stage, index: int, settings: TaskSettings, former: Rule, warn: Callable[[str], None]) -> Rule:
    if settings.clock == "shared":
        return "shared"
    windows = [step for step in _chain(stage, index) if step.is_window]
    diverts = settings.history is None and any(step.late or stage.pipeline.late for step in windows)
    if diverts and settings.clock is None:
        # An app that begins with a topic for late records expects them there. Adding the topic must not lose records.
        if former == "shared":
            return "shared"
        warn(LATE_ADDED)
        diverts = former == "key"
    limited: Rule = "key" if can_follow_keys(stage, index) else "shared"
    if any(step.sets_lateness for step in windows):
        return limited
    if not can_take_back(stage, index):
        if former == "history":
            warn(ENDED)
        return limited
    return "key" if diverts and limited == "key" else "history"


def last_with_state(stage: Stage, index: int) -> PlannedStep:
    """Returns the last step with state between a step that has state and the pipeline's output."""
    return [planned for _, planned in later_steps(stage, index) if planned.step.state][-1]


def _chain(stage: Stage, index: int) -> Iterator[Step]:
    """Yields the windows, and the steps with state behind them, that lead to the same last step as a window does."""
    for node in nodes_of(last_with_state(stage, index).step):
        if isinstance(node, Step) and node.state and has_windows(node):
            yield node


def can_follow_keys(stage: Stage, index: int) -> bool:
    """Returns whether a window's chain has only aggregates that take corrections, and keeps the records' own keys."""
    changes_keys = any(isinstance(node, Repartition) for node in nodes_of(last_with_state(stage, index).step))
    return not (changes_keys or stage.repartitions) and all(step.takes_withdrawals for step in _chain(stage, index))


def can_take_back(stage: Stage, index: int) -> bool:
    """Returns whether a window's corrected result replaces the earlier result in all later steps, and in the topic."""
    if stage.pipeline.is_read_by_app:
        return False
    is_replaced = not stage.repartitions
    for later_stage, planned in later_steps(stage, stage.steps[index].target):
        if planned.step.takes_withdrawals:
            is_replaced = not later_stage.repartitions
        elif planned.step.keeps_records:
            return False
        elif type(planned.step.make()) not in KEEP_ROWS:
            is_replaced = False
    return is_replaced or bool(stage.pipeline.table)


def closes_by_capped_clock(stage: Stage, settings: TaskSettings, rules: Mapping[bytes, Rule]) -> bool:
    """Returns whether a stage's steps, and the next stage, get the capped clock as their watermark.

    Timers, `ttl=` and windows with the shared clock need the watermark itself.
    """
    for other in stage.pipeline.stages:
        if "shared" in (rules if other is stage else choose(other, settings, {}, lambda _: None)).values():
            return False
        for step in (planned.step for planned in other.steps):
            if step.timed and not (step.is_window or step.is_join or step.takes_withdrawals):
                return False
    return True


def budget_for(context: Context, *nodes: Node) -> Budget:
    """Returns the budget for what a step keeps of the results in some streams."""
    return Budget(context.history, context.timing.keys_kept, max(1, reach_before(*nodes)))


def plan(stage: Stage, index: int, rule: Rule, context: Context, pace: Pace | None) -> WindowPlan:
    """Returns the parts with which a window follows its rule."""
    planned = stage.steps[index]
    step = planned.step
    assert isinstance(step.windows, FixedWindows | CalendarWindows)
    gate = Gate()
    if rule == "shared":
        gate = SharedGate(step.lateness or 0)
    elif rule == "key" and not has_windows(*step.inputs):
        nodes = nodes_of(last_with_state(stage, index).step)
        is_merged = any(isinstance(node, Step) and node.is_merge for node in nodes)
        interval = interval_of(step.windows)
        gate = KeyGate(context, planned.prefix + b"G", step.lateness or 0, interval, is_merged=is_merged)
    keeps_results = len(stage.pipeline.stages) > 1 and step.is_bounded and context.history >= HISTORY
    entries = RESULTS_KEPT if keeps_results else 0
    return WindowPlan(
        gate,
        pace=None if rule == "shared" else pace,
        budget=budget_for(context, step)._replace(entries=entries),
        members_budget=budget_for(context, *step.inputs)._replace(entries=entries),
        names_results=any(one.step.keeps_records for _, one in later_steps(stage, planned.target)),
        takes_any_order=rule == "history",
    )
