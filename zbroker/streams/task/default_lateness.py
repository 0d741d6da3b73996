"""Decides which windows get a default `allowed_lateness`, and how much (`operators.kept_windows`).

A window before or behind `.key()` cannot follow the clocks of devices, so an upload has to correct it. The default
depends only on the pipeline, so all its stages agree. It needs every later step to replace the earlier result.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.streams.lineage import has_windows
from zbroker.streams.operators.base import Context, Operator
from zbroker.streams.operators.kept_windows import Allowance, KeptWindowAggregation
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.task.chains import takes_uploads
from zbroker.streams.task.progress import Clock
from zbroker.streams.task.row_headers import KEEP_ROWS
from zbroker.streams.topology import Pipeline, PlannedStep, Stage
from zbroker.streams.windows import CalendarWindows, FixedWindows, interval_of
from zbroker.topics import DAY

LATENESS_MAX = 7 * DAY
WINDOWS_MAX = 1440
"""The most closed windows of one key: a day of minutes."""
RESULTS_MAX = 100_000
"""The most results of one step in one task that are stored for corrections, there or in the next window."""

ENDED = (
    "its windows no longer take late uploads, since a later step or pipeline could count a corrected result twice; "
    "to take them anyway, give the first window an allowed_lateness="
)


def default_lateness(pipeline: Pipeline) -> int:
    """Returns for how many ms a pipeline's windows can take corrections by default; 0 if that is not safe."""
    steps = list(_steps_from_windows(pipeline))
    if not steps or pipeline.is_read_by_app or not all(_replaces_results(*step) for step in steps):
        return 0
    return min(LATENESS_MAX, WINDOWS_MAX * min(map(interval_of, _windows(pipeline))))


def add_default_lateness(stage: Stage, operators: list[Operator], context: Context, clock: Clock | None) -> None:
    """Replaces the windows without key clocks that have the default, or have had it."""
    pipeline = stage.pipeline
    steps = [planned.step for _, planned in _steps_from_windows(pipeline)]
    is_wanted = len(pipeline.stages) > 1 and not any(step.sets_lateness for step in steps)
    for index, planned in enumerate(stage.steps):
        if type(operators[index]) is not TimeWindowAggregation:
            continue
        was_on = KeptWindowAggregation.was_on(context, planned.prefix)
        allowance = None
        if is_wanted and takes_uploads(pipeline, steps, context, clock, has_taken=bool(was_on)):
            allowance = _allowance(pipeline, planned)
            if was_on and allowance is None:
                context.warn(ENDED)
        if allowance is not None or was_on is not None:
            operators[index] = KeptWindowAggregation.in_place_of(operators[index], allowance)


def _allowance(pipeline: Pipeline, planned: PlannedStep) -> Allowance | None:
    lateness = default_lateness(pipeline)
    if not lateness or planned.step.small_windows is None:
        return None
    # A later window stores a result until that window has gone.
    stored_for = lateness + (max(map(_size, _windows(pipeline))) if planned.feeds_window else 0)
    interval = interval_of(planned.step.small_windows)
    return Allowance(lateness, RESULTS_MAX * interval // max(interval, stored_for))


def _steps_from_windows(pipeline: Pipeline) -> Iterator[tuple[Stage, PlannedStep]]:
    """Yields a pipeline's windows, and all steps behind them."""
    for stage in pipeline.stages:
        yield from ((stage, planned) for planned in stage.steps if has_windows(planned.step))


def _replaces_results(stage: Stage, planned: PlannedStep) -> bool:
    """Returns whether a correction takes the place of the earlier result in a step, and in the topic behind it."""
    step = planned.step
    if stage.repartitions and not planned.feeds_window:
        return False
    if step.is_window:
        return step.small_windows is not None and not (step.updates and planned.feeds_window)
    if planned.feeds_window:
        return step.state in ("", "table join")
    return type(step.make()) in KEEP_ROWS


def _windows(pipeline: Pipeline) -> Iterator[FixedWindows | CalendarWindows]:
    return filter(None, (planned.step.small_windows for _, planned in _steps_from_windows(pipeline)))


def _size(windows: FixedWindows | CalendarWindows) -> int:
    """Returns the ms of a sample window."""
    pane = windows.pane(0)
    return pane.ends[0] - pane.starts[0]
