"""Decides which operators of a stage have a clock for each key (`operators.key_clocks`)."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from zbroker.streams.lineage import has_windows
from zbroker.streams.operators.alarm_operators import HeldAlarm, KeyHeldAlarm
from zbroker.streams.operators.base import Context, Operator
from zbroker.streams.operators.key_clocks import KeyClocked, KeyClocks
from zbroker.streams.operators.key_timers import KeyTimers
from zbroker.streams.operators.key_windows import KeyRunningAggregation, KeyWindowAggregation
from zbroker.streams.operators.process import ProcessWithTimer
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.task.progress import Clock
from zbroker.streams.topology import SINK, Pipeline, Stage, Step
from zbroker.topics import DAY

MERGE_WAIT_MAX = DAY
MERGE_WINDOWS_MAX = 100
"""The wait for merged inputs costs a live key so many closed windows at most."""

LATE_ADDED = (
    'its windows go on taking late uploads, as they did before the app had late=; write App(clock="key") to keep that '
    'after a reset and in new pipelines, or App(clock="shared") to have uploads set aside as late'
)


def takes_uploads(
    pipeline: Pipeline, steps: Sequence[Step], context: Context, clock: Clock | None, *, has_taken: bool
) -> bool:
    """Returns whether windows are to take records that only other keys have passed.

    An app that begins with a topic for late records expects them there. Adding that topic must not lose uploads.
    """
    if clock is not None:
        return clock == "key"
    if not any(step.is_window and (step.late or pipeline.late) for step in steps):
        return True
    if has_taken:
        context.warn(LATE_ADDED)
    return has_taken


def add_key_clocks(
    stage: Stage, operators: list[Operator], context: Context, clock: Clock | None, former: Sequence[tuple[str, Clock]]
) -> list[KeyClocks]:
    """Replaces the operators that are to follow the clocks of their keys, and returns the clocks of each chain.

    Args:
        former: `Progress.window_clocks` of the last run.
    """
    windows = [index for index, planned in enumerate(stage.steps) if planned.step.is_window]
    followed_keys = {index for index, (_, rule) in zip(reversed(windows), former, strict=False) if rule == "key"}
    found = []
    for chain in _chains(stage, operators):
        prefix = stage.steps[chain[0]].prefix
        steps = [stage.steps[index].step for index in chain]
        is_on = takes_uploads(stage.pipeline, steps, context, clock, has_taken=not followed_keys.isdisjoint(chain))
        if clock == "key" and isinstance(last := operators[chain[0]], ProcessWithTimer):
            last.own_clock_only = True
        if is_on or KeyClocks.exist(context, prefix):
            merge_wait = _merge_wait(stage, operators, chain)
            found.append(KeyClocks(context, prefix, is_on=is_on, merge_wait=merge_wait))
            for index in reversed(chain):
                kind = KeyHeldAlarm if isinstance(operators[index], HeldAlarm) else _kind(stage.steps[index].step)
                operators[index] = kind.in_place_of(operators[index], found[-1])
    return found


def _merge_wait(stage: Stage, operators: list[Operator], chain: list[int]) -> int:
    """Returns a chain's `KeyClocks.merge_wait`."""
    merges = [index for index, planned in enumerate(stage.steps) if planned.step.is_merge]
    if not any(chain[0] in _path(stage, index) for index in merges):
        return 0
    members = [operators[index] for index in chain]
    intervals = [member.interval for member in members if isinstance(member, TimeWindowAggregation)]
    return min(MERGE_WAIT_MAX, MERGE_WINDOWS_MAX * min(intervals, default=0))


def _kind(step: Step) -> type[KeyClocked]:
    if step.is_window:
        return KeyWindowAggregation
    return KeyRunningAggregation if step.is_running else KeyTimers


def _chains(stage: Stage, operators: list[Operator]) -> Iterator[list[int]]:
    """Yields the indexes of the steps of each chain that can have key clocks, the last step first."""
    by_last: dict[int, list[int]] = {}
    for index, planned in enumerate(stage.steps):
        if planned.step.state and has_windows(planned.step):
            last = [later for later in _path(stage, index) if stage.steps[later].step.state][-1]
            by_last.setdefault(last, []).append(index)
        # A later stage would find a timer's results late, since they have the time of their key.
        elif isinstance(operators[index], ProcessWithTimer) and not stage.sends_watermarks:
            yield [index]
    for last, chain in by_last.items():
        is_behind_key = any(planned.sender and last in _path(stage, planned.target) for planned in stage.inputs)
        takes_corrections = all(operators[index].can_follow_keys for index in chain)
        if takes_corrections and not is_behind_key and not stage.repartitions:
            yield chain


def _path(stage: Stage, index: int) -> Iterator[int]:
    """Yields the index of a step, and those of the steps behind it."""
    while index != SINK:
        yield index
        index = stage.steps[index].target
