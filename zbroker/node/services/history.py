"""Decides from the ends of a service's processes whether the service counts as failing. Times are monotonic seconds.

A failing service is reported as a finding. A single crash should alarm nobody, and the finding should not come and go
with each restart.

A scheduled service is failing if its last run has failed. For a service that should always run, the ends are counted,
and it is failing from `FAILING_ENDS` ends on. The count returns to 0 once a process has run for `FAILING_WINDOW_S`.
`RECOVERED_S` is enough if the last processes all ended right after their start, as with a wrong password.
"""

from __future__ import annotations

import signal
from typing import NamedTuple

from zbroker.base.service_reports import BRIEF_RUN_S, FAILING_ENDS, FAILING_WINDOW_S, RECOVERED_S


class Exit(NamedTuple):
    """The end of a process.

    Attributes:
        status: negative for a signal; None if the process could not be started, or if its end is unknown.
        problem: a clause that says why the run has failed, whatever its status.
    """

    status: int | None
    at: float
    problem: str = ""

    @property
    def is_success(self) -> bool:
        """Whether a scheduled run has done its work."""
        return self.status == 0 and not self.problem

    @property
    def is_foreign_kill(self) -> bool:
        """Whether a SIGKILL that the node did not send has ended the process, or the last command of its shell."""
        return not self.problem and self.status in (-signal.SIGKILL, 128 + signal.SIGKILL)

    def __str__(self) -> str:
        if self.problem:
            return self.problem
        if self.status is None:
            return "could not be started"
        if self.status >= 0:
            return f"ended with status {self.status}"
        try:
            return f"was ended by {signal.Signals(-self.status).name}"
        except ValueError:
            return f"was ended by signal {-self.status}"


class History:
    """The ends of one service, apart from the stops that its node or a user has asked for."""

    def __init__(self) -> None:
        self.last_exit: Exit | None = None
        self.is_failing = False
        self._ends = 0
        self._brief_ends = 0
        """How many of the last ends in a row have come after a brief run."""
        self._ran_s = 0.0

    @property
    def ends_at_start(self) -> bool:
        """Whether the last ends have come after brief runs.

        Only the last `FAILING_ENDS` count. A service may run for days, crash, and then fail at every start, and that
        first long run must not hide this.
        """
        return self._brief_ends >= min(self._ends, FAILING_ENDS)

    def on_exit(self, end: Exit, *, is_scheduled: bool) -> None:
        """Notes an end. For a service that should always run, status 0 is an end like any other."""
        self.last_exit = end
        if is_scheduled:
            self.is_failing = not end.is_success
            return
        self._brief_ends = self._brief_ends + 1 if self._ran_s < BRIEF_RUN_S else 0
        self._ran_s = 0.0
        self._ends += 1
        if self._ends >= FAILING_ENDS:
            self.is_failing = True

    def on_running(self, seconds: float) -> None:
        """Notes for how long a service that should always run has been running."""
        self._ran_s = seconds
        if seconds >= (RECOVERED_S if self.ends_at_start else FAILING_WINDOW_S):
            self.forgive()

    def on_standby(self) -> None:
        """Notes that this node no longer runs the service, which ends the failure here.

        The count of ends stays, so that a service which fails and also moves back and forth is still reported.
        """
        self.is_failing = False

    def forgive(self) -> None:
        """Ends a failure, and resets the count of ends."""
        self.is_failing = False
        self._ends = self._brief_ends = 0
