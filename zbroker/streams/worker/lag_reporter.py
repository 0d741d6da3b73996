"""Copies the tasks' committed positions to the app's consumer group, so that the app has a lag like any other group.

Tasks keep their positions in their own commit logs, where the tools that watch a group's lag would not see them. The
commit logs remain the truth: no task reads the group's offsets, so a report that fails does no harm.

The offsets are committed only when they have changed, so an idle app writes nothing. A group has one offset for a
partition. Where several tasks read a partition, the slowest task counts, and the positions of other workers' tasks are
read from their commit logs.

The same request carries three facts for the cluster's health findings:

- whether late records were dropped, and why, for `app_drops_late`;
- in each offset's metadata text, whether the app was started by hand and is meant to keep running, for
  `app_without_workers`;
- with each offset, the last of the topic's erasures that the app has applied (`Followed`), for `erasure_pending`.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator
from math import inf
from typing import NamedTuple

from zbroker.client.network.request_size import split_list
from zbroker.client.records import APP_NOTE
from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.features import FOLLOW_LEVEL
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.erasures import followed_at, least_followed
from zbroker.streams.task.late_keys import LateKeys
from zbroker.streams.task.partition import RemotePartition, describe
from zbroker.streams.task.progress import InputOffset, Position
from zbroker.streams.task.scheduler import TOPIC_GONE, Host, Scheduler
from zbroker.streams.task.task import Task
from zbroker.streams.task.task_manager import TaskId, TaskManager
from zbroker.streams.topology import Pipeline, is_app_topic

REPORT_INTERVAL = 1.0
WRITE_INTERVAL = 5.0
"""Seconds of pause after a report that has changed offsets, since each such report costs the cluster a flush."""
REREAD_INTERVAL = 5.0
"""Seconds between two reads of another worker's commit log. Each read takes a whole commit, which may be large."""
COMPARE_INTERVAL = 60.0
"""Seconds between two reads of the group's offsets, which a late commit of a task's former owner may have set back."""
LAST_REPORT_TIMEOUT = 3.0
RECOUNT_AFTER = 7200.0
"""Seconds without a dropped record after which the finding has ended, and the count begins again."""


class InputPartition(NamedTuple):
    """A partition that tasks read."""

    topic: str
    topic_id: str
    partition: int


class Reached(NamedTuple):
    """How far the slowest of some tasks has got in a partition. A repartition topic has no erasures to follow."""

    offset: int
    followed: messages.Followed | None = None


Offsets = dict[InputPartition, Reached]
_Followed = tuple[Position | InputOffset, messages.Followed | None]


class LagReporter:
    """Reports for the tasks of one worker.

    Attributes:
        is_done: whether the last report, after the last task has ended, is made or given up.
        metadata: the text that is committed with each offset. Any thread may change it.
    """

    def __init__(self, pipelines: list[Pipeline], host: Host, manager: TaskManager) -> None:
        self.is_done = False
        self.metadata = APP_NOTE
        self._app = pipelines[0].app
        self._stages = [stage for pipeline in pipelines for stage in pipeline.stages]
        self._host = host
        self._manager = manager
        self._tasks: dict[TaskId, Task] = {}
        """The worker's tasks. While the worker stops, also those that have ended."""
        self._logs: dict[str, messages.Topic] = {}
        self._others: dict[TaskId, tuple[float, Offsets]] = {}
        """The positions of tasks that run elsewhere, and when they were read."""
        self._reported: dict[InputPartition, tuple[Reached, str]] = {}
        """The group's offsets, and their metadata."""
        self._erasures: dict[str, tuple[messages.Erasure, ...]] = {}
        """Those of the inputs, by topic id."""
        self._stores_followed = False
        """Until the upgrade is finished, nodes drop `Followed`, which is no reason to commit it again."""
        self._compared_at = -inf
        self._has_warned = False
        self._has_dropped_late = False
        self._dropped = LateKeys()
        self._dropped_at = -inf
        self._scheduler = Scheduler(host, patient=False)
        self._scheduler.spawn(self._run())
        self._scheduler.spawn(self._give_up_later())

    def step(self) -> float:
        """Does what is due, after each step of the manager. Returns when to call again if no reply arrives before."""
        if self._manager.stopping:
            self._tasks |= self._manager.tasks
        else:
            self._tasks = dict(self._manager.tasks)
        if self._manager.is_done or self._scheduler.wake_at <= self._host.clock():
            self._scheduler.step()
        return self._scheduler.wake_at

    def close(self) -> None:
        """Ends the reporter at once."""
        self._scheduler.close()

    async def _run(self) -> None:
        pause = REPORT_INTERVAL
        is_last = False
        while not is_last:
            await self._scheduler.until(lambda: self._manager.is_done, self._host.clock() + pause)
            is_last = self._manager.is_done
            try:
                has_written = await self._report(is_last=is_last)
                pause = WRITE_INTERVAL if has_written else REPORT_INTERVAL
            except ZBrokerError as error:
                self._compared_at = -inf  # the commit may have been carried out
                if not (error.retriable or isinstance(error, TOPIC_GONE)):  # tasks report outages and lost topics
                    pause = COMPARE_INTERVAL
                    self._warn_once(error)
        self.is_done = True

    async def _give_up_later(self) -> None:
        await self._scheduler.until(lambda: self._manager.is_done)
        await self._scheduler.sleep(LAST_REPORT_TIMEOUT)
        self.is_done = True

    def _warn_once(self, error: ZBrokerError) -> None:
        if not self._has_warned:
            self._has_warned = True
            self._host.warn(f"group {self._app} does not show the app's lag ({error}); `zbroker app show` does")

    async def _report(self, *, is_last: bool) -> bool:
        """Commits the offsets that have changed, and returns whether there were any."""
        # `_tasks` may change at each `await`.
        own = {task_id: task for task_id, task in self._tasks.items() if task.committed_places()}
        is_at_end = is_last and self._manager.has_reached_end
        if not (own or is_at_end):
            return False
        for task in own.values():
            processor = task.processor
            self._has_dropped_late |= processor.has_dropped_late
            processor.has_dropped_late = False
            self._count_dropped(processor.late.take_dropped())
        if self._host.clock() >= self._compared_at + COMPARE_INTERVAL:
            await self._compare()
        inputs = [source for task in own.values() for source in task.inputs]
        self._erasures = {source.position.topic_id: source.partition.topic.erasures for source in inputs}
        positions: list[_Followed] = [
            (place, task.followed.get(name)) for task in own.values() for name, place in task.committed_places().items()
        ]
        slowest = self._lowest([*positions, *(await self._read_others(own) if is_at_end else ())])
        fresh_from = self._host.clock() - (0.0 if is_last else REREAD_INTERVAL)
        for place in slowest:
            for task_id in self._readers(place):
                if task_id not in own:
                    slowest[place] = await self._lower_to_task(task_id, place, slowest[place], fresh_from)
        changed = {
            place: offset for place, offset in slowest.items() if self._reported.get(place) != (offset, self.metadata)
        }
        has_news = bool(changed) or self._has_dropped_late
        await self._commit(changed)
        return has_news

    async def _read_others(self, own: Container[TaskId]) -> list[_Followed]:
        """Returns the other tasks' positions in the app's inputs.

        The last report of a run that stops at its inputs' ends needs these. Such a run does not open a task that has
        already finished. That task may have followed an erasure without reporting it, and no worker would report it
        later.
        """
        found: list[_Followed] = []
        for name, log in self._logs.items():
            for number in (one for one in range(len(log.partitions)) if (name, one) not in own):
                progress = await read_progress(RemotePartition(self._scheduler, log, number))
                inputs = (one for one in progress.positions.values() if not is_app_topic(one.topic))
                found += [(one, followed_at(self._app, progress, one)) for one in inputs]
        return found

    def _count_dropped(self, dropped: LateKeys) -> None:
        if not dropped.total:
            return
        if self._host.clock() > self._dropped_at + RECOUNT_AFTER:
            self._dropped = LateKeys()
        self._dropped_at = self._host.clock()
        self._dropped.merge(dropped)

    async def _compare(self) -> None:
        """Reads the group's offsets. The first time, deletes those in topics that the program no longer reads."""
        if not self._stores_followed:
            self._stores_followed = await self._feature_level() >= FOLLOW_LEVEL
        reply = await self._scheduler.request(messages.FetchOffsets(group=self._app))
        sent = {place: reached.followed for place, (reached, _) in self._reported.items()}
        self._reported = {}
        for one in reply.offsets:
            place = InputPartition(one.topic, one.topic_id, one.partition)
            followed = one.followed if self._stores_followed else sent.get(place)
            self._reported[place] = Reached(one.offset, followed), one.metadata
        if not self._logs:
            inputs = {planned.topic for stage in self._stages for planned in stage.inputs}
            await self._commit({place: Reached(-1) for place in self._reported if place.topic not in inputs})
        # Each time, because a restore gives the commit logs new ids.
        self._logs = await describe(self._scheduler, [stage.commit_log for stage in self._stages])
        self._compared_at = self._host.clock()

    async def _feature_level(self) -> int:
        status: messages.StatusReply = await self._scheduler.request(messages.Status())
        return status.cluster_feature_level

    def _readers(self, place: InputPartition) -> Iterator[TaskId]:
        """Yields the app's tasks that read a partition."""
        for stage in self._stages:
            for planned in stage.inputs:
                if planned.topic == place.topic and stage.commit_log in self._logs:
                    count = len(self._logs[stage.commit_log].partitions)
                    numbers = range(count) if planned.is_broadcast else [place.partition % count]
                    yield from ((stage.commit_log, number) for number in numbers)

    async def _lower_to_task(self, task_id: TaskId, place: InputPartition, own: Reached, fresh_from: float) -> Reached:
        """Returns the lower of a position and another task's position. Reads that only if the task may be behind."""
        read_at, known = self._others.get(task_id, (-inf, {}))
        if (place not in known or self._lower(place, own, known[place]) != own) and read_at < fresh_from:
            progress = await read_progress(RemotePartition(self._scheduler, self._logs[task_id[0]], task_id[1]))
            positions = progress.positions.values()
            known = self._lowest((one, followed_at(self._app, progress, one)) for one in positions)
            self._others[task_id] = (self._host.clock(), known)
        return self._lower(place, own, known.get(place, own))

    def _lowest(self, positions: Iterable[_Followed]) -> Offsets:
        """Returns the lowest position in each partition."""
        lowest: Offsets = {}
        for position, followed in positions:
            place = InputPartition(position.topic, position.topic_id, position.partition)
            reached = Reached(position.offset, followed)
            lowest[place] = self._lower(place, reached, lowest.get(place, reached))
        return lowest

    def _lower(self, place: InputPartition, one: Reached, other: Reached) -> Reached:
        if one.followed is None or other.followed is None:
            return Reached(min(one.offset, other.offset))
        followed = least_followed([one.followed, other.followed], self._erasures.get(place.topic_id, ()))
        return Reached(min(one.offset, other.offset), followed)

    async def _commit(self, offsets: Offsets) -> None:
        metadata = self.metadata
        named = [
            messages.GroupOffset(
                topic_id=place.topic_id, partition=place.partition, offset=offset, metadata=metadata, followed=followed
            )
            for place, (offset, followed) in offsets.items()
        ]
        parts = list(split_list(named))
        if self._has_dropped_late and not parts:  # a slower task keeps the offsets where they are
            parts.append([])
        for part in parts:
            cause = self._dropped.cause()[: messages.LATE_CAUSE_MAX] if self._has_dropped_late else ""
            request = messages.CommitOffsets(
                group=self._app,
                offsets=part,
                dropped_late=self._has_dropped_late,
                late_cause=cause,
                late_total=self._dropped.total if cause else 0,
            )
            await self._scheduler.request(request)
            self._has_dropped_late = False
        self._reported |= {place: (offset, metadata) for place, offset in offsets.items()}
