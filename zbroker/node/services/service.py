"""Runs one service on one node, on a thread of its own that carries out what the service's `Lifecycle` decides.

The thread has the process started, reads its output, sends it signals, and stores the times of scheduled runs. Any of
this may block. So other threads only replace the `Orders`, which say what the node wants of the service, and read the
state. Nothing that a process does can then hold up the reactor.

The *keeper* is a helper process that kills the service's process at a deadline, or when the node dies. For a `one_of`
service, that deadline follows the *lease*: the limited time for which the controller lets this node run it.
"""

from __future__ import annotations

import math
import signal
import threading
import time
from collections.abc import Mapping
from contextlib import closing
from datetime import UTC
from typing import NamedTuple

from zbroker.base.service_reports import Wait
from zbroker.base.system.children import Keeper
from zbroker.base.text import escape_text
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.node.config.services import ServiceConfig
from zbroker.node.services import launch
from zbroker.node.services.contents import Contents, is_outdated
from zbroker.node.services.last_runs import LastRuns
from zbroker.node.services.lifecycle import Lifecycle, Orders, State
from zbroker.node.services.output import Output
from zbroker.node.services.process import Process, Start
from zbroker.protocol.messages import ServiceCopy, ServiceState

POLL_S = 0.25
"""How soon a running service notices that it is to stop."""
IDLE_S = 1.0
"""How often a waiting service looks at the clock, which may jump."""
HUNG_STARTS_MAX = 10
"""Abandoned starts of one entry that still hang. Each holds a thread and a process."""
LEFT_PROCESSES = (
    "the program exited before its background processes, so they were stopped; if they have work to finish, run them "
    "in the foreground, or end the script with `wait`"
)
FOREIGN_KILL = "the node sent no SIGKILL; `sudo dmesg` shows whether the kernel killed the process for lack of memory"


class Surroundings(NamedTuple):
    """What all services of a node share.

    Attributes:
        variables: the environment that all services get.
    """

    node: str
    variables: Mapping[str, str]
    keeper: Keeper
    contents: Contents
    last_runs: LastRuns
    report: ReportEvent


class Service:
    """One service, and its thread."""

    def __init__(self, name: str, orders: Orders, surroundings: Surroundings) -> None:
        self.name = name
        self.orders = orders
        self._around = surroundings
        self._output = Output(name, surroundings.report)
        self._stored = surroundings.last_runs.get(name)
        self._lifecycle = Lifecycle(name, time.monotonic(), self._stored, surroundings.report, self._output.note)
        self._followed = orders
        """The orders of the last tick."""
        self._last_started: ServiceConfig | None = None
        self._started_with: Mapping[str, str] = {}
        self._abandoned: list[Start] = []
        self._changed = threading.Event()
        self._thread = threading.Thread(target=self._work, name=f"service {name}", daemon=True)
        self._thread.start()

    # For the reactor's thread ---

    def order(self, orders: Orders) -> None:
        """Replaces the orders, without waiting."""
        if orders != self.orders:
            self.orders = orders
            self._changed.set()

    def restart(self) -> bool:
        """Ends and starts the process, or runs a scheduled service now. Returns False if it does not run here."""
        if not self._is_wanted:
            return False
        self.order(self.orders._replace(restarts=self.orders.restarts + 1))
        return True

    @property
    def has_ended(self) -> bool:
        """Whether it is closed, and its process is gone."""
        return not self._thread.is_alive()

    @property
    def is_held(self) -> bool:
        """Whether this node runs the service, is about to, or still stops it."""
        return self._is_wanted or self._lifecycle.is_busy

    @property
    def is_outdated(self) -> bool:
        """Whether the process keeps running, although its files have changed since its start."""
        config = self._last_started
        if config is None or self._lifecycle.state != "running":
            return False
        return is_outdated(config, self._started_with, self._around.contents.of(self.name))

    def failure(self) -> FailingService | None:
        """Returns how the service fails, if it does."""
        return self._lifecycle.failure(self.orders, time.monotonic())

    @property
    def waits(self) -> dict[str, Wait]:
        """The wait of each of its waiting bridges."""
        if self.orders.is_stopped:
            return {}
        return self._output.waits()

    @property
    def certificate_problem(self) -> str:
        """A clause if the running process has a certificate that ends soon."""
        return self._output.certificate_problem

    def describe(self, *, include_output: bool) -> ServiceCopy | None:
        """Returns the state; None if this node neither runs the service nor stands by for it."""
        lifecycle = self._lifecycle
        config = self.orders.config or lifecycle.config
        if config is None or not (self._around.node in config.nodes or self.is_held):
            return None
        now = time.monotonic()
        copy = ServiceCopy(
            name=self.name,
            state=self._shown_state(config),
            pid=lifecycle.pid,
            age=_to_ms(now - lifecycle.since),
            restarts=lifecycle.restarts,
            one_of=config.one_of,
            schedule=config.schedule,
        )
        if (schedule := lifecycle.schedule) is not None:
            copy.next_run = None if self.orders.is_stopped else _optional_ms(schedule.next_run)
            copy.last_success = _optional_ms(schedule.last.succeeded)
        if (last_exit := lifecycle.history.last_exit) is not None:
            copy.last_exit = str(last_exit)
            copy.last_status = last_exit.status
            copy.last_exit_ago = _to_ms(now - last_exit.at)
        if not config.needs.is_notifier:  # a quiet URL is good news, and must not raise the alert for idle bridges
            for bridge, moved_at in self._output.bridges.copy().items():
                copy.bridges[bridge] = None if moved_at is None else _to_ms(now - moved_at)
        for bridge, wait in self._output.waits().items():
            copy.waiting[bridge] = _to_ms(wait.seconds)
            copy.waiting_causes[bridge] = escape_text(wait.cause)
            copy.waiting_reasons[bridge] = wait.reason.sentence
        copy.groups = self._output.groups.copy()
        copy.reads = self._output.reads.copy()
        copy.writes = self._output.writes.copy()
        if include_output:
            copy.output = self._output.last_lines()
        return copy

    def _shown_state(self, config: ServiceConfig) -> ServiceState:
        if self.failure() is not None:
            return "failing"
        if self.waits:
            return "waiting"
        if self._lifecycle.pid is not None:
            return "running"
        if not self._is_wanted:
            return "standby"
        return "scheduled" if config.schedule else "restarting"

    @property
    def _is_wanted(self) -> bool:
        return self.orders.is_wanted(time.monotonic())

    # The service's thread ---

    def _work(self) -> None:
        while (state := self._tick()) != "closed":
            if state == "starting":
                self._run()
            elif state == "idle":
                self._changed.wait()
            else:
                pause = self._lifecycle.start_at - time.monotonic()
                self._changed.wait(pause if 0 < pause < IDLE_S else IDLE_S)

    def _tick(self) -> State:
        """Lets the lifecycle decide, and stores what it has recorded before anything is done about it."""
        self._changed.clear()
        orders = self._followed = self.orders
        is_scheduled = any(config and config.schedule for config in (orders.config, self._lifecycle.config))
        zone = launch.local_zone() if is_scheduled else UTC
        self._lifecycle.on_tick(orders, time.monotonic(), time.time(), zone)
        self._store()
        return self._lifecycle.state

    def _store(self) -> None:
        schedule = self._lifecycle.schedule
        last = None if schedule is None else schedule.last
        if last != self._stored or (last is not None and not self._around.last_runs.is_written):
            self._around.last_runs.save(self.name, last)
            self._stored = last

    def _run(self) -> None:
        """Starts the process, and watches it until it has ended."""
        status = None
        try:
            started = self._start()
            if isinstance(started, Process):
                with closing(started):
                    status = self._watch(started)
            elif started is not None:
                self._report_not_started(started)
        except Exception as error:  # if this thread ended, the node would hold the service and never run it
            self._report_not_started(repr(error))
        self._output.finish(time.monotonic())
        fault = self._lifecycle.on_ended(status, self._followed, time.monotonic(), time.time())
        self._store()
        if fault is not None and status is not None:
            if fault.is_foreign_kill:
                self._output.note(FOREIGN_KILL)
            self._output.keep_last_lines(str(fault))

    def _start(self) -> Process | str | None:
        """Returns the process, or why there is none. Returns None if the start was abandoned."""
        config = self._lifecycle.config
        assert config is not None
        if self._last_started is not None and self._last_started.process != config.process:
            self._output.bridges.clear()
            self._output.groups.clear()
            self._abandoned.clear()
        self._last_started = config
        self._abandoned = [start for start in self._abandoned if not start.has_ended]
        if len(self._abandoned) >= HUNG_STARTS_MAX:
            return _describe_hang(self._abandoned[-1])
        start = Start(config, self._around.variables, self._around.keeper, self._around.contents, self._permit)
        result = self._await(start)
        self._started_with = start.fingerprints
        return result

    def _await(self, start: Start) -> Process | str | None:
        is_reported = False
        while (result := start.wait(POLL_S)) is None:
            if self._tick() == "stopping":
                start.abandon()
                self._abandoned.append(start)
                self._output.note(f"the start was given up while it waited for {start.waits_for}")
                return None
            if not is_reported and self._lifecycle.is_start_hanging(time.monotonic()):
                is_reported = True
                self._report_not_started(_describe_hang(start))
        return result

    def _permit(self) -> float | None:
        orders = self.orders
        return self._lifecycle.kill_at(orders) if orders.may_start(time.monotonic()) else None

    def _watch(self, process: Process) -> int:
        """Returns the exit status."""
        self._lifecycle.on_started(process.child.pid, time.monotonic())
        is_signalled = False
        sent_deadline = None
        while (status := process.wait(self._output, POLL_S)) is None:
            if process.child.has_left_processes:
                self._lifecycle.on_program_exited()
            if self._output.is_hung:
                self._lifecycle.on_hung(time.monotonic())
            if self._tick() == "stopping" and not is_signalled:
                is_signalled = True
                process.child.send_signal(signal.SIGTERM)
                process.child.send_signal(signal.SIGCONT)  # a suspended process cannot handle SIGTERM
            # The keeper has the deadline, so a lease ends even if the whole node is frozen.
            deadline = self._lifecycle.kill_at(self._followed)
            if deadline != sent_deadline:
                sent_deadline = deadline
                process.child.kill_after(deadline - time.monotonic())
            self._output.on_tick(time.monotonic())
        if status == 0 and not is_signalled and process.child.has_left_processes:
            self._output.note(LEFT_PROCESSES)
        return status

    def _report_not_started(self, reason: str) -> None:
        self._output.add_line(f"zbroker: could not be started: {reason}")
        self._around.report("service_not_started", service=self.name, reason=reason)


def _describe_hang(start: Start) -> str:
    return f"{start.waits_for} does not answer; bring its disk or share back, or change the entry and reload"


def _to_ms(seconds: float) -> int:
    return max(0, int(seconds * 1000))


def _optional_ms(seconds: float | None) -> int | None:
    return None if seconds is None or seconds == math.inf else _to_ms(seconds)
