"""Manages all services of one node: creates them from its files, reloads these, and stops the services at the end.

The broker does no I/O, so it reaches the services through the interface `ServiceHost`, which `Supervisor` implements.
The broker says which services users have stopped, and which `one_of` services the controller has *granted* to this
node, and until when. It asks for their states and failures. Each service has a thread of its own, to which the
supervisor only hands new `Orders`.

A reload reads and checks the files on another thread. If they have a mistake, the services go on unchanged.

The reactor's thread calls every method, and none but `close` blocks.
"""

from __future__ import annotations

import subprocess
import sys
import threading
import time
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from queue import SimpleQueue

from zbroker.base.service_reports import Wait
from zbroker.base.system.children import Keeper
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.service_checks import FailingService
from zbroker.errors import ConfigError
from zbroker.node.config import Config, load, needing_restart
from zbroker.node.config.services import ServiceConfig
from zbroker.node.services import launch
from zbroker.node.services.contents import Contents
from zbroker.node.services.last_runs import LastRuns
from zbroker.node.services.lifecycle import Orders
from zbroker.node.services.service import Service, Surroundings
from zbroker.protocol.messages import ServiceCopy
from zbroker.protocol.peer_messages import DeclaredService, ServiceReport

CLUSTER_WAIT_S = 120.0
"""The longest time for which scheduled runs wait for the cluster after the node's start.

A backup that was missed is due at once, and would fail while the cluster is not ready.
"""
CHECK_TIMEOUT_S = 120.0
KILL_WAIT_S = 5.0
"""How long a node that stops waits beyond `stop_timeout`. A process that hangs in a system call cannot be killed."""


class Supervisor:
    """Runs the services of a configuration, once `set_stopped` has said which of them are stopped."""

    def __init__(self, config: Config, file: Path | None, report: ReportEvent) -> None:
        """
        Args:
            file: the node's file, for reloads; None if it has none.
        """
        self._config = config
        self._file = file and file.absolute()
        self._report = report
        self._keeper = Keeper(starts_max=sys.maxsize)  # starts that hang must not hold up the others
        self._contents = Contents()
        self._paths: dict[str, dict[str, str]] = {}
        self._stopped: frozenset[str] | None = None
        self._schedules_from = time.monotonic() + CLUSTER_WAIT_S
        self._surroundings = Surroundings(
            node=config.node,
            variables=launch.node_environment(config),
            keeper=self._keeper,
            contents=self._contents,
            last_runs=LastRuns(config.data, report),
            report=report,
        )
        self._services: dict[str, Service] = {}
        self._declared: list[DeclaredService] = []
        self._is_reload_wanted = False
        self._is_reading = False
        self._read: SimpleQueue[Config | str] = SimpleQueue()
        self._has_wrong_file = False
        self._stop_deadline: float | None = None
        self._align_last_runs(config.services)
        self._apply(config.services)

    @property
    def names(self) -> Iterator[str]:
        """The services in the node's files."""
        return (service.name for service in self._declared)

    def certificates(self) -> dict[str, str]:
        """Returns what each service has said of its certificate."""
        return {name: service.certificate_problem for name, service in self._services.items()}

    # For the broker ---

    def report(self) -> ServiceReport:
        """See `ServiceHost`."""
        held = [name for name, service in self._services.items() if service.is_held]
        return ServiceReport(
            services=self._declared,
            held=held,
            is_leaving=self._stop_deadline is not None,
            contents={name: paths | self._contents.of(name) for name, paths in self._paths.items()},
            outdated=[name for name, service in self._services.items() if service.is_outdated],
        )

    def grant(self, names: Collection[str], until: int, start_until: int) -> None:
        """See `ServiceHost`."""
        for name, service in self._services.items():
            if name in names:
                service.order(service.orders._replace(run_until=until / 1000, start_until=start_until / 1000))
            else:
                service.order(service.orders._replace(run_until=0.0, start_until=0.0))

    def set_stopped(self, names: Collection[str]) -> None:
        """See `ServiceHost`."""
        self._stopped = frozenset(names)
        for name, service in self._services.items():
            service.order(service.orders._replace(is_stopped=name in names))

    def on_cluster_ready(self) -> None:
        """See `ServiceHost`."""
        self._schedules_from = 0.0
        for service in self._services.values():
            service.order(service.orders._replace(schedules_from=0.0))

    def copies(self, *, include_output: bool = False) -> list[ServiceCopy]:
        """See `ServiceHost`."""
        described = (service.describe(include_output=include_output) for service in self._services.values())
        return [copy for copy in described if copy is not None]

    def restart(self, name: str) -> bool:
        """See `ServiceHost`."""
        return name in self._services and self._services[name].restart()

    def failing(self) -> list[FailingService]:
        """See `ServiceHost`."""
        return [failure for service in self._services.values() if (failure := service.failure()) is not None]

    def waiting(self) -> dict[str, dict[str, Wait]]:
        """See `ServiceHost`."""
        return {name: waits for name, service in self._services.items() if (waits := service.waits)}

    def wrong_file(self) -> str:
        """See `ServiceHost`."""
        return str(self._file) if self._has_wrong_file else ""

    # Reloading ---

    def request_reload(self) -> None:
        """Has the files read again. For a signal handler."""
        self._is_reload_wanted = True

    def on_tick(self) -> None:
        """Begins a scan that is due or a reload that was requested, and applies a reload that has been read."""
        if self._stop_deadline is not None:
            return
        self._contents.on_tick()
        if not self._read.empty():
            self._is_reading = False
            self._finish_reload(self._read.get())
        if self._is_reload_wanted and not self._is_reading:
            self._is_reload_wanted = False
            if self._file is None:
                self._report("signal_ignored", signal="SIGHUP")
                return
            self._is_reading = True
            threading.Thread(target=self._read_files, args=(self._file,), name="reload", daemon=True).start()

    def _read_files(self, file: Path) -> None:
        try:
            config = load(file)
            if config.node != self._config.node:
                raise ConfigError(f"{file} is the file of {config.node} now")
            if config.services:
                _check_commands(file)
            self._read.put(config)
        except Exception as error:  # whatever it is, the finding has to appear, and the next reload has to work
            self._read.put(str(error))

    def _finish_reload(self, result: Config | str) -> None:
        self._has_wrong_file = isinstance(result, str)
        if isinstance(result, str):
            self._report("services_not_reloaded", error=result)
        else:
            self._apply(result.services)
            self._report("services_reloaded", services=len(result.services))
            if settings := needing_restart(self._config, result):
                self._report("restart_needed", settings=settings)

    def _apply(self, configs: Sequence[ServiceConfig]) -> None:
        node = self._config.node
        here = [config for config in configs if node in config.nodes]
        self._contents.watch(here)
        self._paths = {config.name: _comparable_paths(config) for config in here if config.is_shared}
        # A `one_of` service of other nodes may be granted to this one if the files differ.
        wanted = {config.name: config for config in configs if config.one_of or node in config.nodes}
        for name, service in self._services.items():
            service.order(service.orders._replace(config=wanted.get(name)))
        for name, config in wanted.items():
            if name not in self._services:
                is_stopped = None if self._stopped is None else name in self._stopped
                orders = Orders(config, is_stopped=is_stopped, schedules_from=self._schedules_from)
                self._services[name] = Service(name, orders, self._surroundings)
        self._declared = [_declare(config) for config in configs]
        if configs:
            threading.Thread(target=self._warn_of_exposed_files, args=(configs,), name="exposed", daemon=True).start()

    def _align_last_runs(self, configs: Sequence[ServiceConfig]) -> None:
        scheduled = {each.name: each.schedule for each in configs if each.schedule and self._config.node in each.nodes}
        self._surroundings.last_runs.keep_only(scheduled)
        self._surroundings.last_runs.mark_unknown(scheduled, time.time())

    def _warn_of_exposed_files(self, configs: Sequence[ServiceConfig]) -> None:
        for file in launch.writable_by_others(configs):
            self._report("service_file_exposed", file=str(file))

    # Stopping ---

    def stop(self) -> bool:
        """Stops all services in parallel. Returns whether that is done; call it again until it is."""
        services = self._services.values()
        if not services:
            return True
        if self._stop_deadline is None:
            configs = [service.orders.config for service in services]
            longest = max((config.stop_timeout for config in configs if config is not None), default=0)
            self._stop_deadline = time.monotonic() + longest / 1000 + KILL_WAIT_S
            for service in services:
                service.order(service.orders._replace(is_closing=True))
        return all(service.has_ended for service in services) or time.monotonic() >= self._stop_deadline

    def close(self) -> None:
        """Kills whatever still runs, and waits for that."""
        self.stop()
        self._contents.close()
        self._keeper.close()


def _declare(config: ServiceConfig) -> DeclaredService:
    return DeclaredService(
        name=config.name,
        nodes=list(config.nodes),
        one_of=config.one_of,
        is_shared=config.is_shared,
        is_scheduled=bool(config.schedule),
        digest=config.digest,
    )


def _comparable_paths(config: ServiceConfig) -> dict[str, str]:
    """Returns what the entry's paths say on any machine. An absolute folder may differ between machines."""
    parts = {} if config.env_file else {"env_file": "none"}
    if config.folder.is_relative_to(config.file.parent):
        parts["folder"] = ascii(str(config.folder.relative_to(config.file.parent)))
    return parts


def _check_commands(file: Path) -> None:
    """Has `zbroker config check` try each command's parser, which would bring the whole client into the node."""
    check = subprocess.Popen(
        [*launch.ZBROKER, "config", "check", "--only-services", str(file)],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.PIPE,
        text=True,
        errors="replace",
    )
    try:
        _, errors = check.communicate(timeout=CHECK_TIMEOUT_S)
    except subprocess.TimeoutExpired:
        check.kill()
        # A process that hangs on a share may outlast SIGKILL, and the next reload must not wait for it.
        threading.Thread(target=check.communicate, name="hung check", daemon=True).start()
        raise ConfigError(
            f"the check of the services has not ended within {CHECK_TIMEOUT_S:.0f} s; look for a disk or a share that "
            "does not answer, and reload again"
        ) from None
    if check.returncode:
        last_line = errors.strip().rpartition("\n")[2].removeprefix("zbroker: error: ")
        raise ConfigError(last_line or f"the check ended with status {check.returncode}")
