"""Measures how long a queue's jobs take, and for how long they have waited without a worker attending to them.

The health findings need both to notice that a queue's workers are gone or stuck. A wait alone does not show that: ten
minutes without progress are alarming if jobs take a second, and normal if they take an hour.

Jobs are *unattended* while they wait, and no worker asks for a job or finishes a job. Times are run times, which do not
advance while the cluster is off. They are stored with the queue's first cursor. So the count goes on after a fail-over,
and after a night without power.

The longest job is forgotten when a job finishes, and no job of at least half its length has finished in the
`REMEMBERED_DAYS` before.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Protocol

from zbroker.core.queues.records import CursorValue
from zbroker.shared.topics import DAY

SHORT_MS = 120_000
"""Shorter jobs count as this long, and shorter waits are not stored, so a busy queue writes nothing more."""
REMEMBERED_DAYS = 8
"""For how many days a long job counts. It is over a week, so that a weekly report still counts as usual."""


class Source(Protocol):
    """What the pace needs of a partition; see `reader.Source`."""

    cursor: CursorValue | None
    is_checked: bool

    @property
    def backlog(self) -> int:
        """The number of jobs that wait for a worker."""

    def set_cursor(self, cursor: CursorValue | None) -> None:
        """Marks the cursor for writing."""


class Pace:
    """The pace of one queue.

    Attributes:
        longest_job: the longest recent lease that was acknowledged, in ms; 0 before the first.
    """

    def __init__(self) -> None:
        self.longest_job = 0
        self._longest_day = 0
        self._unattended_since = 0

    def on_attended(self) -> None:
        """Ends the unattended time, since a worker has come or gone, has asked for a job, or has reported a failure."""
        self._unattended_since = 0

    def on_finished(self, leased_at: int, run_time: int) -> None:
        """Measures a job that a worker has acknowledged."""
        self.on_attended()
        duration = max(run_time - leased_at, SHORT_MS)
        day = run_time // DAY
        if day > self._longest_day + REMEMBERED_DAYS:
            self.longest_job = 0
        if 2 * duration >= self.longest_job:
            self.longest_job = max(self.longest_job, duration)
            self._longest_day = day

    def unattended(self, run_time: int) -> int:
        """Returns for how many ms jobs have been unattended."""
        return max(0, run_time - self._unattended_since) if self._unattended_since else 0

    def observe(self, sources: Collection[Source], run_time: int) -> None:
        """Starts the unattended time if jobs wait, and ends it if none does.

        A new coordinator knows that no job waits only when all leaders have answered.
        """
        if any(source.backlog for source in sources):
            self._unattended_since = self._unattended_since or run_time
        elif all(source.is_checked for source in sources):
            self._unattended_since = 0

    def load(self, sources: Collection[Source]) -> None:
        """Continues from the stored pace."""
        for source in sources:
            if source.cursor is not None and source.cursor.pace is not None:
                self._unattended_since, self.longest_job, self._longest_day = source.cursor.pace

    def store(self, sources: Collection[Source], run_time: int) -> None:
        """Puts the pace into the first cursor if it has changed, and removes it from the other cursors."""
        since = self._unattended_since if self.unattended(run_time) >= SHORT_MS else 0
        pace = (since, self.longest_job, self._longest_day) if since or self.longest_job else None
        for source in sources:
            if source.cursor is None:
                continue
            if source.cursor.pace != pace:
                source.cursor.pace = pace
                source.set_cursor(source.cursor)
            pace = None
