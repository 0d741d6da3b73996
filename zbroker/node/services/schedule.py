"""Decides when a scheduled service runs, also across restarts, jumps of the clock and edits of its entry. No I/O.

Plain cron would skip a nightly backup if the machine was off at that hour. Here, the next run is due at the first time
of the cron expression after the last run began. So with `0 2 * * *` and a node that was off from Monday noon to
Thursday noon, one run is due at once, and stands for all three missed runs. A run that was interrupted is repeated, up
to `ATTEMPTS_MAX` starts. With `catch_up: false`, missed and interrupted runs are not made up.

A run on a clock that was far ahead would block all runs until that time. So if the clock is more than `CLOCK_RESET_S`
behind the last run, the next run is counted from `LastRun.reset` instead.

Times are seconds since the epoch. Whatever a restart needs is in `Schedule.last`, which the caller stores.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from datetime import datetime, tzinfo
from typing import Annotated

import msgspec
from msgspec.structs import replace

from zbroker.node.config.schedule import next_time
from zbroker.node.config.services import SERVICES_MAX

CLOCK_RESET_S = 3 * 3600
"""A clock that goes back by less is being corrected, and repeats no run. A clock that goes back by more was reset."""
JUMP_S = 60
"""Ticks that are further apart show that the clock has jumped, or that the machine has slept."""
ATTEMPTS_MAX = 3
"""Starts of a run that keeps being interrupted. The run itself may be what ends the node."""

Time = Annotated[float, msgspec.Meta(ge=0, le=2**37)]

_next_time = functools.lru_cache(maxsize=2 * SERVICES_MAX)(next_time)  # each tick asks the same question


class LastRun(msgspec.Struct, frozen=True):
    """The last start of a scheduled service, and the last outcome.

    Attributes:
        schedule: the cron expression.
        began: when the last run began or was skipped; before a schedule's first run, when it was first seen.
        ended: the time of the last outcome; None before the first outcome.
        status: its exit status; None if there is none.
        succeeded: when the last successful run ended.
        problem: a clause that says why the run has failed, if the status does not say so.
        attempts: how often a run that has no outcome yet has been started.
        began_before: the value of `began` before the last run.
        reset: stands in for `began` after the clock has gone back by more than `CLOCK_RESET_S`.
    """

    schedule: str
    began: Time
    ended: Time | None = None
    status: int | None = None
    succeeded: Time | None = None
    problem: str = ""
    attempts: int = 0
    began_before: Time | None = None
    reset: Time | None = None


class Schedule:
    """The runs of one service. However many runs were missed, at most one run is due."""

    def __init__(self, last: LastRun, zone: tzinfo, note: Callable[[str], None], *, catch_up: bool = True) -> None:
        """
        Args:
            note: takes a sentence about a run that is skipped or repeated.
        """
        self.last = last
        self.catch_up = catch_up
        self._zone = zone
        self._note = note
        self._ticked: float | None = None

    @property
    def next_run(self) -> float:
        """When the run after the last start is due, which may be in the past."""
        return _next_time(self.last.schedule, self._served_until, self._zone)

    @property
    def _served_until(self) -> float:
        return self.last.began if self.last.reset is None else self.last.reset

    def is_due(self, now: float) -> bool:
        """Returns whether a service that does not run is to start."""
        return self.last.attempts > 0 or now >= self.next_run

    def set_expression(self, expression: str, now: float) -> None:
        """Follows a changed entry. The outcome stays: moving a backup to another hour must not hide that it fails."""
        if expression == self.last.schedule:
            return
        old_due = self.next_run
        self.last = replace(self.last, schedule=expression)
        first, second = sorted((old_due, self.next_run))
        if first <= now < second:  # a run that both schedules ask for stays due
            self._skip(first, now, "the schedule has changed")

    def on_tick(self, now: float, zone: tzinfo) -> None:
        """Follows the clock, and the time zone, which is often set only after the node has been installed."""
        self._zone = zone
        ticked = self._ticked
        self._ticked = now
        if ticked is not None and abs(now - ticked) <= JUMP_S:
            return
        self._follow_clock(now, is_first_tick=ticked is None)
        missed_until = now if ticked is None else now - JUMP_S
        if not self.catch_up and self.next_run <= missed_until:
            self._skip(self.next_run, missed_until, "it was missed, and catch_up is false")

    def on_pause(self) -> None:
        """Notes that the service is stopped. Runs until the next tick count as missed."""
        self._ticked = None

    def on_start(self, now: float, *, is_requested: bool = False) -> None:
        """Notes a start, which stands for all runs that were due until now."""
        attempts = 1 if is_requested else self.last.attempts + 1
        self.last = replace(self.last, attempts=attempts)
        # An extra start on a clock that is behind must not make the last run due again once the clock is corrected.
        if now >= min(self.last.began, self.next_run):
            self.last = replace(self.last, began=now, began_before=self._served_until, reset=None)

    def on_outcome(self, now: float, status: int | None, problem: str = "") -> None:
        """Notes the end of a run that is not to be repeated."""
        succeeded = now if status == 0 and not problem else self.last.succeeded
        self.last = replace(self.last, ended=now, status=status, problem=problem, succeeded=succeeded, attempts=0)

    def on_interrupted(self, now: float) -> None:
        """Notes that a run was cut off. The run stays due, or fails if it may not be repeated."""
        if not self.catch_up:
            self.on_outcome(now, None, "was interrupted, and is not repeated because catch_up is false")
        elif self.last.attempts >= ATTEMPTS_MAX:
            self.on_outcome(now, None, f"was interrupted {ATTEMPTS_MAX} times, and is not repeated again")
        else:
            self._note(f"the run of {self._format(self.last.began)} was interrupted, and will be repeated")

    def on_cancelled(self) -> None:
        """Notes that a user has stopped the service during a run, which is no failure."""
        self.last = replace(self.last, attempts=int(self.catch_up))
        fate = "will be repeated when the service is started" if self.catch_up else "is not repeated"
        self._note(f"the run of {self._format(self.last.began)} was stopped, and {fate}")

    def _follow_clock(self, now: float, *, is_first_tick: bool) -> None:
        """Handles a clock behind the last run. Either time may be wrong, so `began` stays until the next run."""
        last = self.last
        if now >= last.began - CLOCK_RESET_S:
            # While the node was down, a correct clock may have reached the wrong time of the last run.
            if not (is_first_tick and last.reset is not None and self._is_plausible(last.reset)):
                self.last = replace(last, reset=None)
        elif last.reset is None and is_first_tick and self._is_plausible(now):
            self.last = replace(last, reset=last.began_before)  # runs may have been missed since then
        elif last.reset is None or now < last.reset:
            self.last = replace(last, reset=now)
        if now < last.began - JUMP_S:
            self._note(
                f"the clock is behind the last run, of {self._format(last.began)}; the next run is due at "
                f"{self._format(self.next_run)}"
            )

    def _is_plausible(self, moment: float) -> bool:
        """Returns whether a time is not before the last run but one, so that the clock may well be right."""
        return self.last.began_before is not None and moment >= self.last.began_before

    def _skip(self, due: float, until: float, why: str) -> None:
        self.last = replace(self.last, began=until, reset=None)
        self._note(
            f"the run of {self._format(due)} is skipped: {why}; the next run is due at {self._format(self.next_run)}"
        )

    def _format(self, moment: float) -> str:
        return datetime.fromtimestamp(moment, self._zone).strftime("%Y-%m-%d %H:%M:%S")
