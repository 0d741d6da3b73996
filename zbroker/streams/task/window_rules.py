"""Chooses the rule that says when a record is too late, for each window and each join of streams.

A window normally keeps its closed windows in a *history* of limited size. An old record then corrects the window's
result, instead of being dropped. That is right only if everything behind the window can *take the earlier result back*,
and if the program has not asked for a stricter rule. So the rule depends on the whole pipeline:

========= ================================================== ====================================================
rule      a record is late once                              for tumbling and hopping windows
========= ================================================== ====================================================
history   its key's windows of that time were discarded      by default
key       its key and the watermark have passed its window   with a limit, if they `can_follow_keys`
shared    the watermark has passed its window                with any other limit, and with `clock="shared"`
========= ================================================== ====================================================

For example, the watermark is at 12:10, and a device that was offline sends its first record since 11:59, with the time
12:00. With `history` and `key`, it counts in the window of 12:00. With `shared`, it is late. If the device had already
sent a record of 12:09, only `history` would take it.

Windows have a *limit* if the program sets `allowed_lateness`, or if their results cannot be taken back. A topic for
late records is a limit too, unless the app sets `history`. The windows that lead to the same last step with state form
a *chain*, and have the same limits.

Sessions and joins have a history of their own (`operators.row_history`), and with any limit the rule `shared`. A left
or as-of join also has a limit unless all later steps can take its pairs back.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from zbroker.streams.operators.base import Clock, Rule
from zbroker.streams.step_graph import has_windows, lateness_of, later_steps, nodes_of
from zbroker.streams.task.progress import TaskSettings
from zbroker.streams.topology import Pipeline, PlannedStep, Repartition, Stage, Step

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
    """Returns the rule of each window and join of streams, by its prefix. `former` has the rules of the last run."""
    return {
        planned.prefix: _rule(stage, index, settings, former.get(planned.prefix, "shared"), warn)
        for index, planned in enumerate(stage.steps)
        if planned.step.is_window or (planned.step.is_join and planned.step.timed)
    }


def _rule(stage: Stage, index: int, settings: TaskSettings, former: Rule, warn: Callable[[str], None]) -> Rule:
    is_time_window = stage.steps[index].step.is_time_window
    if settings.clock == "shared" or not (is_time_window or _can_keep_rows(stage, index, settings, former)):
        return "shared"
    windows = [step for step in _chain(stage, index) if step.is_window]
    limiting = windows if is_time_window else [planned.step for _, planned in later_steps(stage, index)]
    wanted: Rule = "history"
    if settings.history is None and any(step.late or stage.pipeline.late for step in limiting):
        # An app that begins with a topic for late records expects them there. Adding the topic must not lose records.
        asks_for_keys = is_time_window and (settings.clock == "key" or _feeds_alarm(stage, index))
        wanted = "key" if asks_for_keys else former
        if wanted != "shared" and not asks_for_keys:
            warn(LATE_ADDED)
    if wanted == "shared" or not is_time_window:
        return wanted
    limited: Rule = "key" if can_follow_keys(stage, index) else "shared"
    if any(step.allowed_lateness is not None for step in windows):
        return limited
    if not can_take_back(stage, index):
        if former == "history":
            warn(ENDED)
        return limited
    return wanted if limited == "key" else "history"


def _can_keep_rows(stage: Stage, index: int, settings: TaskSettings, former: Rule) -> bool:
    """Returns whether the program lets a join or a session window keep rows that the watermark has passed."""
    steps = [planned.step for _, planned in later_steps(stage, index)]
    if lateness_of(*steps[0].inputs):
        return False
    if steps[0].is_window:
        return can_take_back(stage, index) and all(step.allowed_lateness is None for step in steps)
    keepers = [(later, one) for later, one in later_steps(stage, stage.steps[index].target) if one.step.keeps_records]

    def has_history(later: Stage, planned: PlannedStep) -> bool:
        return _rule(later, later.steps.index(planned), settings, former, lambda _: None) == "history"

    if steps[0].may_correct_pairs:
        return bool(keepers) and all(
            one.step.takes_withdrawals and (one.step.is_running or has_history(later, one)) for later, one in keepers
        )
    # These steps do nothing that an older record would have to undo, or can undo it.
    return all(
        has_history(later, one)
        if one.step.may_correct_pairs
        else one.step.is_window or one.step.takes_withdrawals or one.step.is_join or one.step.is_alarm
        for later, one in keepers
    )


def _feeds_alarm(stage: Stage, index: int) -> bool:
    return any(planned.step.is_alarm for _, planned in later_steps(stage, index))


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
    return not (changes_keys or stage.repartitions) and all(
        step.takes_withdrawals or step.is_alarm for step in _chain(stage, index)
    )


def is_merged(stage: Stage, index: int) -> bool:
    """Returns whether streams are merged anywhere in a window's chain."""
    return any(isinstance(node, Step) and node.is_merge for node in nodes_of(last_with_state(stage, index).step))


def can_take_back(stage: Stage, index: int) -> bool:
    """Returns whether a window's corrected result replaces the earlier result in all later steps, and in the topic.

    An alarm counts as able to, although it takes nothing back: it puts an old result in its place in time, as it does
    with an old reading. If the window had a limit, another key's clock would decide which results the alarm gets.
    """
    is_replaced = not stage.repartitions
    for later_stage, planned in later_steps(stage, stage.steps[index].target):
        if planned.step.is_alarm:
            return True
        if planned.step.takes_withdrawals:
            is_replaced = not later_stage.repartitions
        elif planned.step.keeps_records:
            return False
        elif not planned.step.keeps_rows:
            is_replaced = False
    return not stage.pipeline.is_read_by_app and (is_replaced or bool(stage.pipeline.table))


def closes_by_capped_clock(pipeline: Pipeline, settings: TaskSettings) -> bool:
    """Returns whether a pipeline's steps get a watermark that is capped at the broker's time.

    The cap keeps a device with a fast clock from closing windows early. It applies to the pipeline's timers too: the
    fast device's records then wait a little, and no other key's records are late.
    """
    has_windows_or_joins = any(step.is_window or (step.is_join and step.timed) for step in pipeline.steps)
    return settings.clock != "shared" and has_windows_or_joins


def clocks(stage: Stage, rules: Mapping[bytes, Rule]) -> tuple[tuple[str, Clock], ...]:
    """Returns each window, from the first to the last, with the clock that it follows."""
    found: list[tuple[str, Clock]] = []
    for index, planned in enumerate(stage.steps):
        if planned.step.is_window:
            follows_keys = rules.get(planned.prefix, "shared") != "shared" and can_follow_keys(stage, index)
            found.append((planned.step.title, "key" if follows_keys else "shared"))
    return tuple(reversed(found))
