"""One service on one node, and the thread that starts, watches and stops its process.

Other threads only say what is wanted, and read the state. So nothing that a process does can hold up the reactor.
"""

from __future__ import annotations

import errno
import math
import os
import selectors
import signal
import threading
import time
from collections.abc import Callable, Mapping
from contextlib import closing
from typing import NamedTuple

import msgspec

from zbroker._util.child_processes import Child, Keeper
from zbroker._util.text import escape_text
from zbroker.broker.interfaces import ReportEvent
from zbroker.config.schedule import Schedule, next_time
from zbroker.config.services import ServiceConfig
from zbroker.errors import ConfigError
from zbroker.metadata.health.service_checks import FailingService
from zbroker.node.restart_loop import keep_running
from zbroker.node.services import launch
from zbroker.node.services.history import OVERDUE_S, Exit, History
from zbroker.node.services.last_runs import LastRun, LastRuns
from zbroker.node.services.output import Output
from zbroker.protocol.messages import ServiceCopy, ServiceState

PAUSE_MAX_S = 30.0
POLL_S = 0.25
"""How soon a running service notices that it is to stop."""
IDLE_S = 1.0
"""How often a waiting service looks at the clock, which may jump."""
READ_BYTES = 1 << 16
FLOOD_PAUSE_S = 0.05
"""The pause between two reads of a flood. A process that writes more than 1 MiB a second has to wait."""


class Surroundings(NamedTuple):
    """What all services of a node share.

    Attributes:
        variables: the environment that all services get.
        may_run_schedules: False while a node that has just started waits for its cluster.
    """

    node: str
    variables: Mapping[str, str]
    keeper: Keeper
    last_runs: LastRuns
    report: ReportEvent
    may_run_schedules: Callable[[], bool]


class Service:
    """One service. It waits until `configure` gives it an entry.

    Attributes:
        config: None once the entry is removed from the files.
    """

    def __init__(self, name: str, surroundings: Surroundings) -> None:
        self.name = name
        self.config: ServiceConfig | None = None
        self._around = surroundings
        self._output = Output(name, surroundings.report)
        self._history = History()
        self._changed = threading.Event()
        self._granted_until = 0.0
        self._is_restart_wanted = False
        self._is_closing = False
        self._applied: ServiceConfig | None = None
        """The entry that the thread goes by."""
        self._schedule: Schedule | None = None
        self._next_run: float | None = None
        self._succeeded: float | None = None
        self._overdue_at = math.inf
        """The monotonic time at which the current scheduled run counts as hanging."""
        self._is_busy = False
        self._pid: int | None = None
        self._since = time.monotonic()
        self._restarts = 0
        self._is_next_a_restart = False
        self._thread = threading.Thread(target=self._work, name=f"service {name}", daemon=True)
        self._thread.start()

    # For other threads ---

    def configure(self, config: ServiceConfig | None) -> None:
        """Sets or removes the entry. A running process is restarted only if what it runs has changed."""
        self.config = config
        self._changed.set()

    def grant(self, until: float) -> None:
        """Lets a `one_of` service run until a monotonic time."""
        if until != self._granted_until:
            self._granted_until = until
            self._changed.set()

    def restart(self) -> bool:
        """Ends and starts the process, or runs a scheduled service now. Returns False if it does not run here."""
        if not self._is_wanted(self.config):
            return False
        self._is_restart_wanted = True
        self._changed.set()
        return True

    def close(self) -> None:
        """Stops the process for good, without waiting."""
        self._is_closing = True
        self._changed.set()

    @property
    def has_ended(self) -> bool:
        """Whether it is closed, and its process is gone."""
        return not self._thread.is_alive()

    @property
    def is_held(self) -> bool:
        """Whether this node runs the service, is about to, or still stops it."""
        return self._is_wanted(self.config) or self._is_busy

    def failure(self) -> FailingService | None:
        """Returns how the service fails, if it does."""
        config = self.config
        if config is None or not self._is_wanted(config):
            return None
        if time.monotonic() >= self._overdue_at:
            return FailingService(self.name, "has not ended, and has held up the next run for over an hour", True)
        if not self._history.is_failing:
            return None
        return FailingService(self.name, str(self._history.last_exit), bool(config.schedule))

    @property
    def waited_s(self) -> int:
        """The longest time for which one of its bridges has tried in vain; 0 if none waits."""
        return max((wait.seconds for wait in self._output.waits().values()), default=0)

    def describe(self, *, include_output: bool) -> ServiceCopy | None:
        """Returns the state; None if this node neither runs the service nor stands by for it."""
        config = self.config or self._applied
        if config is None or not (self._is_listed(config) or self.is_held):
            return None
        now = time.monotonic()
        last_exit = self._history.last_exit
        copy = ServiceCopy(
            name=self.name,
            state=self._state(config),
            pid=self._pid,
            age=_to_ms(now - self._since),
            restarts=self._restarts,
            one_of=config.one_of,
            schedule=config.schedule,
            next_run=_optional_ms(self._next_run),
            last_success=_optional_ms(self._succeeded),
        )
        if last_exit is not None:
            copy.last_exit = str(last_exit)
            copy.last_status = last_exit.status
            copy.last_exit_ago = _to_ms(now - last_exit.at)
        for bridge, moved_at in self._output.bridges.copy().items():
            copy.bridges[bridge] = None if moved_at is None else _to_ms(now - moved_at)
        for bridge, wait in self._output.waits().items():
            copy.waiting[bridge] = _to_ms(wait.seconds)
            copy.waiting_causes[bridge] = escape_text(wait.cause)
        if include_output:
            copy.output = self._output.last_lines()
        return copy

    def _state(self, config: ServiceConfig) -> ServiceState:
        if self.failure() is not None:
            return "failing"
        if self.waited_s:
            return "waiting"
        if self._pid is not None:
            return "running"
        if not self._is_wanted(config):
            return "standby"
        return "scheduled" if config.schedule else "restarting"

    def _is_wanted(self, config: ServiceConfig | None) -> bool:
        if config is None or self._is_closing:
            return False
        if config.one_of:
            return time.monotonic() < self._granted_until
        return self._is_listed(config)

    # Waiting ---

    def _work(self) -> None:
        keep_running(self._run_once, self._wait, PAUSE_MAX_S)

    def _wait(self, pause: float) -> bool:
        """Waits until the process is to start. Returns True if the service is closed instead."""
        start_at = time.monotonic() + pause
        while True:
            self._changed.clear()
            if self._is_closing:
                return True
            if self._apply_config():
                start_at = 0.0
            if not self._is_wanted(self._applied):
                start_at = 0.0
                self._is_restart_wanted = False
                self._is_next_a_restart = False
                self._history.on_standby()
                self._changed.wait()
                continue
            remaining = start_at - time.monotonic()
            if self._schedule is not None:
                remaining = self._until_next_run(self._schedule)
            if remaining <= 0 or self._is_restart_wanted:
                self._is_restart_wanted = False
                return False
            self._changed.wait(min(remaining, IDLE_S))

    def _until_next_run(self, schedule: Schedule) -> float:
        now = time.time()
        schedule.set_zone(launch.local_zone())
        self._next_run = schedule.due(now)
        return self._next_run - now if self._around.may_run_schedules() else IDLE_S

    def _apply_config(self) -> bool:
        """Takes over the newest entry. Returns whether it runs something else than the entry before."""
        before = self._applied
        config = self._applied = self.config
        if config is None:
            return False
        is_same_process = before is not None and before.process == config.process
        if is_same_process and self._is_listed(before) == self._is_listed(config):
            return False
        self._history.forgive()
        self._output.bridges.clear()
        self._schedule = None
        self._next_run = None
        if config.schedule and self._is_listed(config):
            self._load_schedule(config.schedule)
        return True

    def _is_listed(self, config: ServiceConfig | None) -> bool:
        return config is not None and self._around.node in config.nodes

    def _load_schedule(self, expression: str) -> None:
        last = self._around.last_runs.get(self.name) or LastRun("", 0)
        if last.schedule != expression:
            # The outcomes stay: moving a backup to another hour must not hide that it fails.
            last = msgspec.structs.replace(last, schedule=expression, began=time.time())
            self._around.last_runs.save(self.name, last)
        if last.ended is not None:
            ended_at = time.monotonic() - max(0.0, time.time() - last.ended)
            self._history.on_exit(Exit(last.status, ended_at), is_scheduled=True)
        self._succeeded = last.succeeded
        self._schedule = Schedule(expression, launch.local_zone(), last.began)

    # Running ---

    def _run_once(self) -> bool:
        """Runs the process until it ends. Returns whether it has to pause before the next start."""
        config = self._applied
        assert config is not None
        began = time.time()
        if self._is_next_a_restart:
            self._restarts += 1
        self._is_next_a_restart = not config.schedule
        self._is_busy = True
        if config.schedule:
            interval = next_time(config.schedule, began, launch.local_zone()) - began
            self._overdue_at = time.monotonic() + interval + OVERDUE_S
        status = None
        was_stopped = False
        try:
            status, was_stopped = self._start_and_watch(config)
        except Exception as error:  # if this thread ended, the node would hold the service and never run it
            reason = _why_not_started(config, error)
            self._output.add_line(f"zbroker: could not be started: {reason}")
            self._around.report("service_not_started", service=self.name, reason=reason)
        self._pid = None
        self._overdue_at = math.inf
        self._since = time.monotonic()
        self._is_busy = False
        if was_stopped:
            self._around.report("service_stopped", service=self.name)
            return False
        self._on_exit(Exit(status, self._since), config, began)
        return not config.schedule

    def _on_exit(self, end: Exit, config: ServiceConfig, began: float) -> None:
        self._history.on_exit(end, is_scheduled=bool(config.schedule))
        if self._schedule is not None:
            if end.status == 0:
                self._succeeded = time.time()
            # Saved only now, so that a run which a power cut interrupts is made up.
            run = LastRun(config.schedule, began, time.time(), end.status, self._succeeded)
            self._around.last_runs.save(self.name, run)
            self._schedule.on_run(began)
        if config.schedule and end.status == 0:
            self._around.report("service_finished", service=self.name)
        elif end.status is not None:
            self._around.report("service_ended", service=self.name, how=str(end), status=end.status)

    def _start_and_watch(self, config: ServiceConfig) -> tuple[int, bool]:
        """Returns the exit status, and whether the node has stopped the process."""
        variables = launch.environment(config, self._around.variables)
        reader, writer = os.pipe()
        with open(reader, "rb", buffering=0):
            with open(writer, "wb", buffering=0):
                child = self._around.keeper.start(
                    launch.command(config), stdout=writer, stderr=writer, env=variables, folder=str(config.folder)
                )
            with closing(child):
                self._since = time.monotonic()
                self._pid = child.pid
                self._around.report("service_started", service=self.name, pid=child.pid)
                return self._watch(child, reader, config)

    def _watch(self, child: Child, reader: int, config: ServiceConfig) -> tuple[int, bool]:
        kill_at = math.inf
        stopped_at = None
        with selectors.PollSelector() as selector:
            selector.register(reader, selectors.EVENT_READ)
            while (status := child.wait(0 if selector.get_map() else POLL_S)) is None:
                now = time.monotonic()
                newest = self.config or config
                if stopped_at is None and self._must_stop(config):
                    stopped_at = now
                    child.send_signal(signal.SIGTERM)
                # The keeper has the deadline, so a lease ends even if the whole node is frozen.
                deadline = self._stop_time(newest, stopped_at) + newest.stop_timeout / 1000
                if deadline != kill_at:
                    kill_at = deadline
                    child.kill_after(deadline - now)
                if not config.schedule:
                    self._history.on_running(now - self._since)
                self._output.on_tick(now)
                if selector.get_map() and selector.select(POLL_S) and not self._read(reader):
                    selector.unregister(reader)
            # A descendant that runs as another user survives, and may keep the pipe open.
            give_up_at = time.monotonic() + IDLE_S
            while selector.get_map() and selector.select(0) and self._read(reader) and time.monotonic() < give_up_at:
                pass
        self._output.finish(time.monotonic())
        was_killed = status == -signal.SIGKILL and time.monotonic() >= kill_at
        if was_killed:
            self._around.report("service_killed", service=self.name)
        return status, stopped_at is not None or was_killed

    def _must_stop(self, running: ServiceConfig) -> bool:
        config = self.config
        if config is None or config.process != running.process:
            return True
        return self._is_restart_wanted or not self._is_wanted(config)

    def _stop_time(self, config: ServiceConfig, stopped_at: float | None) -> float:
        """Returns when the process got SIGTERM, or when it is due to get it."""
        if stopped_at is not None:
            return stopped_at
        return max(self._granted_until, time.monotonic()) if config.one_of else math.inf

    def _read(self, reader: int) -> bool:
        """Reads some output. Returns False at its end."""
        data = os.read(reader, READ_BYTES)
        self._output.feed(data, time.monotonic())
        if data and self._output.is_flooding:
            time.sleep(FLOOD_PAUSE_S)
        return bool(data)


def _why_not_started(config: ServiceConfig, error: Exception) -> str:
    if isinstance(error, ConfigError):
        return str(error)
    if not isinstance(error, OSError):
        return repr(error)
    if not os.path.isdir(config.folder):
        return f"there is no folder {config.folder}"
    program = launch.command(config)[0]
    if error.errno == errno.ENOENT:
        return (
            f"there is no program {program!r}, or no interpreter that its first line names; that line must end "
            "without CR"
        )
    return f"{program!r}: {error.strerror}"


def _to_ms(seconds: float) -> int:
    return max(0, int(seconds * 1000))


def _optional_ms(seconds: float | None) -> int | None:
    return None if seconds is None or seconds == math.inf else _to_ms(seconds)
