"""Runs the tasks that are assigned to one worker: opens them, steps them in turn, and stops those that move away.

The app's consumer group decides which worker runs which task, and the worker passes that to `assign`. All tasks share
one thread, which calls `step`, and share the app's `memory` equally.

There is at most one `Task` object for each id. A task that closes while it is still assigned, because it was fenced or
one of its topics has changed, is opened again after a pause. If a task fails, all tasks of the worker stop. Once the
manager is `stopping`, it opens no task any more.

A run with `until_end` processes the input that exists, and then ends. The manager fixes where each pipeline's inputs
end, and stops when all tasks of the app have got there and have delivered their results, whichever workers run them.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import partial
from math import inf

from zbroker.base.log_limits import USUAL_GAP_S, Trouble
from zbroker.errors import AppFailed
from zbroker.streams.operators.base import Halt
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.edits import table_version
from zbroker.streams.task.erasures import is_behind
from zbroker.streams.task.partition import RemotePartition, describe, end_offsets, partitions_of
from zbroker.streams.task.processed_inputs import ProcessedInputs
from zbroker.streams.task.progress import Goal, Offsets, Outcomes, Progress, TaskSettings
from zbroker.streams.task.scheduler import Host, Scheduler
from zbroker.streams.task.task import WARN_INTERVAL, Task, goal_of
from zbroker.streams.task.unmatched_joins import JoinWatch
from zbroker.streams.topology import Pipeline, Stage

REOPEN_PAUSE = 0.5
"""Seconds before a task that was fenced is opened again. Meanwhile the group says whether it is still assigned."""
END_POLL = 0.1
"""Seconds between two checks whether a task has reached the end. Another worker's task is checked a third as often."""

TaskId = tuple[str, int]
"""A partition of a commit log."""


class TaskManager:
    """Runs tasks in turn.

    Attributes:
        error: the first failure of a task. All other tasks stop then.
        halt: for other threads, which set it before they have `stop` called.
        outcomes: by the pipeline's name.
        backfills: where the backfills end, by the pipeline's name. Set it before tasks are assigned.
    """

    def __init__(
        self, pipelines: list[Pipeline], host: Host, settings: TaskSettings, starts: Mapping[str, Offsets]
    ) -> None:
        """`starts` has the argument of `Task` for each pipeline, by name."""
        self.tasks: dict[TaskId, Task] = {}
        self.error: AppFailed | None = None
        self.stopping = False
        self.has_reached_end = False
        self.halt = Halt()
        self.backfills: Mapping[str, Offsets] = {}
        self.outcomes = {pipeline.name: Outcomes() for pipeline in pipelines}
        self._pipelines, self._host, self._settings, self._starts = pipelines, host, settings, starts
        self._stages = {stage.commit_log: stage for pipeline in pipelines for stage in pipeline.stages}
        self._assigned: Collection[TaskId] = ()
        self._open_at: dict[TaskId, float] = {}
        self._ends: dict[str, Offsets] = {}
        self._processed = ProcessedInputs()
        self._scheduler = Scheduler(host)
        self._scheduler.spawn(self._report_outages())
        self._join_watches = [
            JoinWatch(self._scheduler, stage, planned, partial(self._progress_of, stage))
            for stage in self._stages.values()
            for planned in stage.steps
            if planned.step.is_join
        ]
        for watch in self._join_watches:
            self._scheduler.spawn(watch.run(settings.commit_interval))
        for reader in pipelines:
            for writer in pipelines:
                streams = {source.topic for source in reader.sources if not source.is_table}
                if writer is not reader and streams & writer.outputs and any(stage.timed for stage in reader.stages):
                    host.warn(
                        f"pipeline {reader.name} uses event time on the output of {writer.name}, which is not in the "
                        "order of time while several tasks catch up; continue that stream instead of reading its topic"
                    )
        if settings.until_end:
            self._scheduler.spawn(self._stop_at_end())

    @property
    def is_done(self) -> bool:
        """Whether all tasks have ended after `stop`, an error, or the end of the input."""
        return self.stopping and not self.tasks

    def assign(self, assigned: Collection[TaskId]) -> None:
        """Sets the tasks that this worker runs."""
        self._assigned = assigned = () if self.stopping else assigned
        self._open_at = {
            task_id: self._open_at.get(task_id, -inf) for task_id in sorted(assigned) if task_id not in self.tasks
        }
        for task_id, task in list(self.tasks.items()):
            if task_id not in assigned:
                task.stop()
                if task.state == "closed":
                    del self.tasks[task_id]

    def stop(self) -> None:
        """Stops all tasks in order."""
        self.stopping = True
        self.assign(())

    def close(self) -> None:
        """Ends all tasks at once."""
        self._scheduler.close()
        while self.tasks:
            self.tasks.popitem()[1].close()

    def step(self) -> float:
        """Steps each task that has something to do. Returns when to call again if no reply arrives before."""
        now = self._host.clock()
        for task_id in [task_id for task_id, at in self._open_at.items() if at <= now]:
            del self._open_at[task_id]
            stage = self._stages[task_id[0]]
            starts = self._starts.get(stage.pipeline.name, {})
            self.tasks[task_id] = Task(
                stage, task_id[1], self._host, self._settings, starts, self._pipelines, self.halt, self._processed,
                self.outcomes[stage.pipeline.name], self.backfills.get(stage.pipeline.name, {}),
            )  # fmt: skip
        if self._scheduler.wake_at <= now:
            self._scheduler.step()
        for task_id, task in list(self.tasks.items()):
            if task.scheduler.wake_at <= now:
                self._step_task(task_id, task)
        schedulers = (self._scheduler, *(task.scheduler for task in self.tasks.values()))
        return min([*self._open_at.values(), *(scheduler.wake_at for scheduler in schedulers)])

    def _step_task(self, task_id: TaskId, task: Task) -> None:
        task.memory, task.ends = self._settings.memory // len(self.tasks), self._ends.get(task.stage.pipeline.name)
        task.step()
        if task.state in ("closed", "failed"):
            del self.tasks[task_id]
            if task.error is not None:
                self.error = self.error or task.error
                self.stop()
            elif task_id in self._assigned:
                self._open_at[task_id] = self._host.clock() + REOPEN_PAUSE

    def _progress_of(self, stage: Stage) -> dict[int, Progress]:
        """Returns the progress of a stage's tasks that run here, by their numbers."""
        running = (task for task in self.tasks.values() if task.stage is stage and task.state == "running")
        return {task.number: task.progress for task in running}

    async def _report_outages(self) -> None:
        """Logs one line a minute for all requests that keep failing, and one when that is over."""
        outage = Trouble(grace=USUAL_GAP_S, remind=WARN_INTERVAL)
        while True:
            await self._scheduler.sleep(1.0)
            schedulers = (self._scheduler, *(task.scheduler for task in self.tasks.values()))
            problems = {
                partition: problem for scheduler in schedulers for partition, problem in scheduler.problems.items()
            }
            if problems and outage.note(self._host.clock()):
                others = f"{len(problems)} partitions, such as " if len(problems) > 1 else ""
                self._host.warn(f"waiting for {others}{problems[max(problems)]}")
            elif not problems and (self.tasks or not outage.is_logged):
                lasted = outage.end(self._host.clock())
                if lasted is not None:
                    self._host.warn("the cluster answers again, and the app goes on")

    # until_end ---

    async def _stop_at_end(self) -> None:
        """Stops once all tasks of the app have finished, whichever workers run them.

        A pipeline that reads the output of another learns where its input ends after that one has finished.
        """
        left = self._pipelines
        while left:
            free = [pipeline for pipeline in left if not any(_feeds(other, pipeline) for other in left)] or left
            await self._scheduler.gather(partial(self._run_to_end, pipeline) for pipeline in free)
            left = [pipeline for pipeline in left if pipeline not in free]
        for watch in self._join_watches:
            await watch.warn_if_unmatched()
        self.has_reached_end = True
        self.stop()

    async def _run_to_end(self, pipeline: Pipeline) -> None:
        ends = await end_offsets(self._scheduler, {source.topic for source in pipeline.sources})
        table = await describe(self._scheduler, [str(pipeline.output)], right="write") if pipeline.table else {}
        if version := table_version(pipeline, table):  # a new goal, since all rows are sent again without new input
            ends = {version: {}, **ends}
        self._ends[pipeline.name] = ends
        for task in self.tasks.values():
            task.scheduler.wake()
        for log in await partitions_of(self._scheduler, [stage.commit_log for stage in pipeline.stages]):
            while not await self._has_finished(log, goal_of(ends)):
                await self._scheduler.sleep(END_POLL if (log.topic.name, log.number) in self.tasks else 3 * END_POLL)

    async def _has_finished(self, log: RemotePartition, goal: Goal) -> bool:
        """Returns whether the task with a commit log has reached a goal, which stands for the ends of its inputs."""
        own = self.tasks.get((log.topic.name, log.number))
        if own is not None and not own.progress.finished:
            return False
        progress = await read_progress(log)
        if not progress.goal.covers(goal):
            return False
        if own is None and progress.goal != goal and not progress.finished:
            return True  # a worker that started later wants more, and waits for the tasks of this one
        if not progress.finished or any(output.queue for output in progress.outputs.values()):
            return False
        # An erasure adds no record, so it does not change the goal.
        inputs = await describe(self._scheduler, sorted({one.topic for one in progress.positions.values()}))
        if own is not None:
            own.look_for_erasures(inputs)
        return not is_behind(progress, inputs)


def _feeds(writer: Pipeline, reader: Pipeline) -> bool:
    return writer is not reader and any(source.topic in writer.outputs for source in reader.sources)
