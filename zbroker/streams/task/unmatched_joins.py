"""Warns of a join that has matched none of many records, as when its two sides spell their keys differently.

Such a join, say of the key `M-7` with `m7`, raises no error. It only gives no results, which looks like missing input.
Each task counts its records without a match in its `Progress`, and keeps an example key of each side for the warning.

All tasks of a stage count together, since one task may get only keys that rightly have no match. The counts of other
workers' tasks are read from their commit logs. A worker warns at most once, and never of a join that has ever matched.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence

from zbroker.base.text import escape_text
from zbroker.errors import ZBrokerError
from zbroker.streams.operators.join_tally import MANY
from zbroker.streams.task.commit_log import read_progress
from zbroker.streams.task.partition import partitions_of
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import Node, PlannedStep, Repartition, Source, Stage

LOOK_INTERVAL = 5.0


class JoinWatch:
    """Watches one join for one worker. `own_tasks` returns the progress of the stage's tasks that run here."""

    def __init__(
        self, scheduler: Scheduler, stage: Stage, join: PlannedStep, own_tasks: Callable[[], Mapping[int, Progress]]
    ) -> None:
        self._scheduler = scheduler
        self._stage = stage
        self._join = join
        self._own_tasks = own_tasks
        self._is_settled = False
        """Whether the join has matched, or the warning is given."""

    async def run(self, commit_interval: float) -> None:
        """Looks at all tasks whenever this worker's tasks have more records without a match."""
        looked_at = 0, False
        while not self._is_settled:
            await self._scheduler.sleep(LOOK_INTERVAL)
            own = list(self._own_tasks().values())
            self._is_settled |= self._has_matched(own)
            seen = self._unmatched(own), self._right_key(own) is not None
            if seen != looked_at and await self._find_warning():
                await self._scheduler.sleep(commit_interval)  # another task may be about to commit a match
                await self.warn_if_unmatched()
            looked_at = seen

    async def warn_if_unmatched(self) -> None:
        """Gives the warning now if it is due, and only once."""
        warning = await self._find_warning()
        if warning and not self._is_settled:
            self._is_settled = True
            self._scheduler.host.warn(warning)

    async def _find_warning(self) -> str:
        if self._is_settled:
            return ""
        with contextlib.suppress(ZBrokerError):  # the tasks report what is wrong with their commit logs
            own = self._own_tasks()
            logs = await partitions_of(self._scheduler, [self._stage.commit_log])
            tasks = [own.get(log.number) or await read_progress(log) for log in logs]
            self._is_settled |= self._has_matched(tasks)
            return "" if self._is_settled else self._describe(tasks)
        return ""

    def _has_matched(self, tasks: Sequence[Progress]) -> bool:
        return any(tally.has_matched for task in tasks if (tally := task.joins.get(self._join.prefix)))

    def _unmatched(self, tasks: Sequence[Progress]) -> int:
        """Returns the number of left records without a match, except those whose time for a match is not over."""
        return sum(
            tally.unmatched
            for task in tasks
            if (tally := task.joins.get(self._join.prefix)) and (task.finished or task.watermark >= tally.final_at)
        )

    def _right_key(self, tasks: Sequence[Progress]) -> bytes | None:
        keys = (tally.right_key for task in tasks if (tally := task.joins.get(self._join.prefix)))
        return next((key for key in keys if key is not None), None)

    def _describe(self, tasks: Sequence[Progress]) -> str:
        """Returns the warning for a join without a match; nothing if that is no sign of a fault yet."""
        count = self._unmatched(tasks)
        if count < MANY:
            return ""
        tally = next(one for task in tasks if (one := task.joins.get(self._join.prefix)) and one.unmatched)
        left, right = (", ".join(dict.fromkeys(_topics_of(node))) for node in self._join.step.inputs)
        fact = (
            f"pipeline {self._stage.pipeline.name}: the join of {left} with {right} has matched none of "
            f"{count:,} records. A key of {left} is {_shown(tally.left_key)}"
        )
        if (right_key := self._right_key(tasks)) is None:
            waiting = f"{fact}, and the table {right} is empty; the records wait until it has their keys"
            return waiting if tally.needs_right else ""
        times = ", and that their times fit the join" if self._join.step.timed else ""
        return f"{fact}, and a key of {right} is {_shown(right_key)}; check that both sides spell keys alike{times}"


def _topics_of(node: Node) -> list[str]:
    """Returns the topics whose keys a stream has. Those of a pair are those of its left side."""
    if isinstance(node, Source):
        return [node.topic]
    if isinstance(node, Repartition):
        return _topics_of(node.input)
    return [topic for earlier in node.inputs[: 1 if node.is_join else None] for topic in _topics_of(earlier)]


def _shown(key: bytes) -> str:
    return f'"{escape_text(key.decode(errors="backslashreplace"))}"'
