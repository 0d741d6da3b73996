"""Decides up to which offsets a pipeline's input counts as a backfill, and refuses a backfill that comes too late.

A *backfill* processes old data that was loaded in any order. Normally the newest record moves event time on, which
closes windows and can make older records late. For example, a user loads the file for March before the file for
January. Without a backfill, January's windows are over before their records are read.

A backfill is stored as the end offsets that the pipeline's inputs had when it began, in the pipeline's entry of the
app's registry. Until a task has read a partition up to that offset, the partition's clock holds the watermark back, and
does not make its own records late. So all windows stay open, in the store, and close in the order of time afterwards.
Tasks store nothing about a backfill: their positions say how far it has got.

A watermark never falls. So a new backfill is possible only as long as event time has not begun in any of the pipeline's
tasks. After that, an unfinished backfill goes on with its former ends, and one with further records is refused if any
step could find them late.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.base.text import command_line
from zbroker.errors import InvalidApp
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.edits import has_records_between
from zbroker.streams.task.partition import describe, end_offsets, partitions_of
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.restored_inputs import carry_offsets, carry_position
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Pipeline

Ends = dict[str, dict[int, int]]
"""End offsets by topic id and partition."""


async def present_ends(pipeline: Pipeline, scheduler: Scheduler) -> Ends:
    """Returns the ends for a backfill that begins now. A pipeline without event time needs none."""
    if not any(stage.timed for stage in pipeline.stages):
        return {}
    return await end_offsets(scheduler, {source.topic for source in pipeline.sources if not source.is_table})


async def plan_backfill(pipeline: Pipeline, registered: Ends, workers: Sequence[str], scheduler: Scheduler) -> Ends:
    """Returns the ends for the backfill of a pipeline that has run before.

    Args:
        registered: the ends of its last backfill; empty if it has had none.
        workers: the app's workers that are running.

    Raises:
        InvalidApp: records that are in the inputs now would be late, or have been.
    """
    ends = await present_ends(pipeline, scheduler)
    topics = await describe(scheduler, sorted({source.topic for source in pipeline.sources}))
    registered = carry_offsets(registered, topics.values()) or registered
    if not ends or ends == registered:
        return ends
    logs = await partitions_of(scheduler, [stage.commit_log for stage in pipeline.stages])
    tasks = [await read_progress(log) for log in logs]
    for task in tasks:
        inputs = {name: one for name, one in task.positions.items() if one.topic in topics}
        task.positions |= {name: carry_position(one, topics[one.topic]) for name, one in inputs.items()}
    if not any(_has_closed_windows(task, in_backfill=bool(registered)) for task in tasks):
        if workers and not registered:
            raise InvalidApp(f"app {pipeline.app} is running ({', '.join(workers)}); stop it before a backfill")
        return ends
    if registered and await _is_unfinished(pipeline, registered, tasks, scheduler):
        scheduler.host.warn(
            f"pipeline {pipeline.name} continues its backfill, which does not cover the records that have come since"
        )
        return registered
    timed = [planned.step for stage in pipeline.stages for planned in stage.steps if planned.step.timed]
    if all(step.state.startswith("held alarm(") for step in timed):  # like other alarms, these find no record late
        return registered
    done = "closed its windows" if any(step.is_window for step in timed) else "moved its event time on"
    reset = command_line("app reset", pipeline.app, pipeline=pipeline.name)
    raise InvalidApp(
        f"pipeline {pipeline.name} cannot be backfilled, because an earlier run has {done}. To compute all "
        f"results again, add --afresh. For this pipeline alone, run `{reset}` first; a topic of .to() then keeps its "
        "old results too. To continue where the app has stopped, leave out --backfill"
    )


def _has_closed_windows(task: Progress, *, in_backfill: bool) -> bool:
    """Returns whether event time has begun in a task.

    Outside a backfill, it is enough that one partition's clock has a time, since that makes its older records late.
    """
    clocks = [] if in_backfill else [clock.highest for clock in task.clocks.values()]
    return max([task.watermark, *clocks]) >= 0


async def _is_unfinished(pipeline: Pipeline, ends: Ends, tasks: list[Progress], scheduler: Scheduler) -> bool:
    """Returns whether a task has yet to start, to read records, or to close the windows that are due."""
    for task in tasks:
        unread = (one.offset < ends.get(one.topic_id, {}).get(one.partition, 0) for one in task.positions.values())
        if not task.positions or task.is_behind or any(unread):
            return True
    for stage in pipeline.stages:
        for planned in stage.inputs:
            if planned.sender is not None and await has_records_between(scheduler, planned.sender, stage):
                return True
    return False
