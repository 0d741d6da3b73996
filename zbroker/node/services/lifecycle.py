"""Decides when one service's process starts and stops, and whether the service counts as failing. It does no I/O.

The service's thread passes in the time, the events of the process, and the `Orders`: what the node wants of the service
now. It then starts or signals the process as `state` says. The service's *entry* is its section under `services:`.

A `one_of` service is to run on only one node. The controller keeps granting it to that node, and moves it when the node
falls silent. A node that is cut off does not hear of the move. So its permission is a *lease*, which runs out unless
further grants renew it. The lease has two deadlines:

- `start_until`: no process is started from then on. This deadline is short, since the service may have moved already.
- `run_until`: the process is stopped then, and killed `stop_timeout` later. This deadline is longer, so that a few late
  grants do not interrupt the service.

For example, the last grant sets `start_until` to 102 and `run_until` to 110, and `stop_timeout` is 30 s. A process that
crashes at 105 is not started again. A process that keeps running gets SIGTERM at 110, and SIGKILL at 140. So a lease
limits for how long two nodes can both run the service, but does not rule that out.

A start begins only while `Orders.may_start` holds, and only after `on_ended` has reported the end of the previous
process or start. A process that is `stopping` stays so, even if a new lease arrives.

======== ============================================= ======== ===================================================
state    on                                            next     effect
======== ============================================= ======== ===================================================
idle     the service is wanted on this node            pending
pending  it is no longer wanted                        idle
pending  its pause is over, or a run is due            starting the start is recorded, and the process is started
starting the process exists                            running
starting an error                                      pending  counts as an exit
starting `START_MAX_S` have passed                     same     the service fails until the start ends
starting a `StopReason`                                stopping the start is abandoned
running  its processes have ended                      pending  a pause begins, or the run's outcome is recorded
running  a `StopReason`                                stopping SIGTERM, and SIGKILL at `kill_at`
stopping its processes have ended                      pending  a scheduled run is interrupted, or has timed out
idle     the node stops                                closed
======== ============================================= ======== ===================================================

Times are monotonic seconds, except where they are called `wall`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import tzinfo
from typing import Literal, NamedTuple

from zbroker.base.units import format_duration
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.node.config.services import ServiceConfig
from zbroker.node.restart_loop import next_pause
from zbroker.node.services.history import Exit, History
from zbroker.node.services.schedule import LastRun, Schedule

PAUSE_MAX_S = 30.0
"""The longest pause before a restart. The pause doubles while the process keeps ending early."""
START_MAX_S = 30.0
"""A start that takes longer counts as hanging. The disks of a NAS spin up in less time."""
KILL_MAX_S = 30.0
"""A process that outlasts SIGKILL by so long hangs in a system call."""
OVERDUE_S = 3600.0
"""A scheduled run that has held up the next run for this long is a failure. If it hangs, no run would ever follow."""

State = Literal["idle", "pending", "starting", "running", "stopping", "closed"]
StopReason = Literal["unwanted", "stopped", "changed", "restart", "timeout", "hung"]


class Orders(NamedTuple):
    """What a node wants of a service.

    Attributes:
        config: None if the files have no entry that this node may run.
        run_until: when a `one_of` service's process has to stop. 0 if the service is not granted to this node.
        start_until: until when a new process of a `one_of` service may be started.
        is_stopped: whether a user has stopped the service; None until the node knows.
        restarts: how many restarts users have requested.
        schedules_from: until then, scheduled runs wait for the cluster.
        is_closing: whether the node is shutting down.
    """

    config: ServiceConfig | None = None
    run_until: float = 0.0
    start_until: float = 0.0
    is_stopped: bool | None = None
    restarts: int = 0
    schedules_from: float = 0.0
    is_closing: bool = False

    def is_wanted(self, now: float) -> bool:
        """Returns whether the service is this node's to run."""
        if self.config is None or self.is_closing or self.is_stopped:
            return False
        return not self.config.one_of or now < self.run_until

    def may_start(self, now: float) -> bool:
        """Returns whether a new process is allowed."""
        if self.config is None or self.is_stopped is None or not self.is_wanted(now):
            return False
        return not self.config.one_of or now < self.start_until


class Lifecycle:
    """The state machine of one service. One thread calls its `on_` methods, and any thread may read it.

    Attributes:
        config: the entry of the current or the next process.
        since: when the process last started or ended.
        start_at: the end of the pause after an exit.
    """

    def __init__(
        self, name: str, now: float, stored: LastRun | None, report: ReportEvent, note: Callable[[str], None]
    ) -> None:
        """
        Args:
            stored: what the data folder has about the service's scheduled runs.
            note: takes a sentence for the service's output.
        """
        self.state: State = "idle"
        self.config: ServiceConfig | None = None
        self.schedule: Schedule | None = None
        self.history = History()
        self.pid: int | None = None
        self.since = now
        self.start_at = 0.0
        self.restarts = 0
        self._name = name
        self._stored = stored
        self._report = report
        self._note = note
        self._pause = 0.0
        self._restarts_served = 0
        self._is_next_a_restart = False
        self._stop_reason: StopReason | None = None
        self._has_run_ended = False
        self._stopped_at = math.inf
        self._held_up_since = math.inf

    @property
    def is_busy(self) -> bool:
        """Whether a process exists or is being started."""
        return self.state in ("starting", "running", "stopping")

    def kill_at(self, orders: Orders) -> float:
        """Returns when the processes get SIGKILL; infinity if never. Until the stop begins, a new lease delays it."""
        config = orders.config or self.config
        if config is None:
            return math.inf
        stop_at = self._stopped_at
        if config.one_of and self.state != "stopping":
            stop_at = orders.run_until
        return stop_at + config.stop_timeout / 1000

    def failure(self, orders: Orders, now: float) -> FailingService | None:
        """Returns how the service fails, if it does."""
        if not orders.is_wanted(now):
            return None
        is_scheduled = self.schedule is not None
        if hang := self._hang(orders, now):
            return FailingService(self._name, hang, is_scheduled, is_hanging=True)
        if self.history.is_failing:
            history = self.history
            return FailingService(self._name, str(history.last_exit), is_scheduled, ends_at_start=history.ends_at_start)
        return None

    def is_start_hanging(self, now: float) -> bool:
        """Returns whether the current start has taken too long."""
        return self.state == "starting" and now >= self.since + START_MAX_S

    def _hang(self, orders: Orders, now: float) -> str:
        if self.is_start_hanging(now):
            return "hangs in its start, probably on a disk or a share that does not answer"
        if self.state == "stopping" and now >= self.kill_at(orders) + KILL_MAX_S:
            return "has not ended after SIGKILL, and probably waits for a disk or a share that does not answer"
        if now >= self._held_up_since + OVERDUE_S:
            return "has not ended, and has held up the next run for over an hour"
        return ""

    # Events ---

    def on_tick(self, orders: Orders, now: float, wall: float, zone: tzinfo) -> None:
        """Follows the orders and the clocks."""
        self._apply_config(orders.config)
        self._follow_schedule(orders, now, wall, zone)
        if self.is_busy:
            self._watch(orders, now, wall)
        elif not orders.is_wanted(now):
            self._stand_by(orders)
        else:
            self.state = "pending"
            if orders.may_start(now) and self._is_due(orders, now, wall):
                self._start(orders, now, wall)

    def on_started(self, pid: int, now: float) -> None:
        """Notes that the process exists."""
        self.pid = pid
        self.since = now
        self.state = "running"
        self._report("service_started", service=self._name, pid=pid)

    def on_program_exited(self) -> None:
        """Notes that the program has exited, and has left background processes running.

        A scheduled run is then over, so a later stop of those processes does not count as an interruption.
        """
        if self.schedule is not None and self.state == "running":
            self._has_run_ended = True

    def on_hung(self, now: float) -> None:
        """Begins to stop a process that no longer gives signs of life."""
        if self.state == "running":
            self._stop_reason = "hung"
            self._stopped_at = now
            self.state = "stopping"

    def on_ended(self, status: int | None, orders: Orders, now: float, wall: float) -> Exit | None:
        """Notes the end of all processes, or of a start without a process. Returns the exit if it is a fault."""
        reason = self._stop_reason
        if status is not None and now >= self.kill_at(orders):
            self._report("service_killed", service=self._name)
            reason = reason or "unwanted"  # the lease has run out while the node was frozen
        if self._has_run_ended:
            reason = None
        ran_s = now - self.since
        self.state = "pending"
        self.pid = None
        self.since = now
        self._stop_reason = None
        self._has_run_ended = False
        self._stopped_at = math.inf
        self._held_up_since = math.inf
        if reason is None:
            return self._on_exit(Exit(status, now), ran_s, wall)
        if reason == "timeout":
            return self._on_exit(Exit(status, now, self._timeout_clause()), ran_s, wall)
        if reason == "hung":
            return self._on_exit(Exit(status, now, "hung, and was ended"), ran_s, wall)
        self._report("service_stopped", service=self._name)
        self._end_pause()
        if self.schedule is not None and (reason == "stopped" or orders.is_stopped):
            self.schedule.on_cancelled()
        elif self.schedule is not None and reason != "restart" and orders.config is not None:
            self._interrupt(self.schedule, now, wall)
        return None

    # Without a process ---

    def _apply_config(self, config: ServiceConfig | None) -> None:
        if self._is_same_process(config):
            self.config = config
        elif not self.is_busy:
            self.config = config
            self._end_pause()
            if config is None or not config.schedule:
                self.schedule = None
            if self.schedule is None:  # only a successful run ends the failure of a scheduled service
                self.history.forgive()

    def _is_same_process(self, config: ServiceConfig | None) -> bool:
        return config is not None and self.config is not None and config.process == self.config.process

    def _follow_schedule(self, orders: Orders, now: float, wall: float, zone: tzinfo) -> None:
        config = self.config
        if config is None or not config.schedule:
            return
        if self.schedule is None:
            self.schedule = self._open_schedule(config, now, wall, zone)
        self.schedule.catch_up = config.catch_up
        self.schedule.set_expression(config.schedule, wall)
        if orders.is_stopped:
            self.schedule.on_pause()
        else:
            self.schedule.on_tick(wall, zone)

    def _open_schedule(self, config: ServiceConfig, now: float, wall: float, zone: tzinfo) -> Schedule:
        last = self._stored or LastRun(config.schedule, wall)
        self._stored = None
        schedule = Schedule(last, zone, self._note, catch_up=config.catch_up)
        if last.ended is not None:
            ended_at = now - max(0.0, wall - last.ended)
            self.history.on_exit(Exit(last.status, ended_at, last.problem), is_scheduled=True)
        if last.attempts:
            self._interrupt(schedule, now, wall)
        return schedule

    def _stand_by(self, orders: Orders) -> None:
        self.state = "idle"
        self._end_pause()
        self._restarts_served = orders.restarts
        self._is_next_a_restart = False
        if self.schedule is None and orders.is_stopped:
            self.history.forgive()
        elif self.schedule is None:
            self.history.on_standby()
        if orders.is_closing:
            self.state = "closed"

    def _is_due(self, orders: Orders, now: float, wall: float) -> bool:
        if orders.restarts != self._restarts_served:
            return True
        if self.schedule is None:
            return now >= self.start_at
        return now >= orders.schedules_from and self.schedule.is_due(wall)

    def _start(self, orders: Orders, now: float, wall: float) -> None:
        if self.schedule is not None:
            self.schedule.on_start(wall, is_requested=orders.restarts != self._restarts_served)
        if self._is_next_a_restart:
            self.restarts += 1
        self._is_next_a_restart = self.schedule is None
        self._restarts_served = orders.restarts
        self.since = now
        self.state = "starting"

    def _end_pause(self) -> None:
        self._pause = 0.0
        self.start_at = 0.0

    # With a process ---

    def _watch(self, orders: Orders, now: float, wall: float) -> None:
        if self.state == "stopping":
            return
        if self.schedule is not None and wall >= self.schedule.next_run:
            self._held_up_since = min(self._held_up_since, now)
        if self.schedule is None and self.state == "running":
            self.history.on_running(now - self.since)
        self._stop_reason = self._reason_to_stop(orders, now)
        if self._stop_reason is not None:
            # A node that resumes after a freeze must not give an expired lease more time.
            self._stopped_at = orders.run_until if 0 < orders.run_until < now and self._is_leased else now
            self.state = "stopping"

    @property
    def _is_leased(self) -> bool:
        return self.config is not None and self.config.one_of

    def _reason_to_stop(self, orders: Orders, now: float) -> StopReason | None:
        if orders.is_stopped:
            return "stopped"
        if orders.config is None or not orders.is_wanted(now):
            return "unwanted"
        if orders.restarts != self._restarts_served:
            return "restart"
        if not self._is_same_process(orders.config):
            return "changed"
        if orders.config.timeout is not None and now >= self.since + orders.config.timeout / 1000:
            return "timeout"
        return None

    def _timeout_clause(self) -> str:
        if self.config is None or self.config.timeout is None:  # a reload has removed it meanwhile
            return "was ended after its timeout"
        return f"was ended after its timeout of {format_duration(self.config.timeout)}"

    def _on_exit(self, end: Exit, ran_s: float, wall: float) -> Exit | None:
        # The finding "keeps ending" stands for further ends of the same kind.
        is_repeated = self.schedule is None and self.history.is_failing and str(end) == str(self.history.last_exit)
        self.history.on_exit(end, is_scheduled=self.schedule is not None)
        if self.schedule is None:
            self._pause = next_pause(self._pause, ran_s, PAUSE_MAX_S)
            self.start_at = end.at + self._pause
        else:
            self.schedule.on_outcome(wall, end.status, end.problem)
            if end.is_success:
                self._report("service_finished", service=self._name)
                return None
        if end.status is not None or end.problem:
            self._report("service_ended", service=self._name, how=str(end), status=end.status, is_expected=is_repeated)
        return end

    def _interrupt(self, schedule: Schedule, now: float, wall: float) -> None:
        schedule.on_interrupted(wall)
        if not schedule.last.attempts:
            self.history.on_exit(Exit(None, now, schedule.last.problem), is_scheduled=True)
            self._report("service_ended", service=self._name, how=schedule.last.problem, status=None)
