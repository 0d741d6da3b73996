"""Starts and stops one node: `run_node` is the body of `zbroker run`.

The node locks its data folder, binds its ports, reads its logs and serves. After a signal it finishes the requests in
progress, flushes and closes its logs, and removes the lock. An error during the start is raised as a `ZBrokerError`.
"""

from __future__ import annotations

import contextlib
import gc
import os
import random
import sys
import threading
import time
from pathlib import Path

from zbroker.base.system.files import is_readable_by_all
from zbroker.base.system.interfaces import carried_bytes
from zbroker.base.system.memory import use_one_arena
from zbroker.base.system.node_support import HAS_PRODUCTION_NODE
from zbroker.base.system.waiting import SHORTEST_WAIT_S
from zbroker.base.units import Address
from zbroker.core.broker.broker import Broker
from zbroker.core.broker.interfaces import BrokerSettings, ReportEvent
from zbroker.core.log.packs.packer import SWAP_DELAY_MS, PackTools
from zbroker.errors import DataFolderError
from zbroker.node import development, systemd
from zbroker.node.config import Config
from zbroker.node.disk import data_folder_info
from zbroker.node.disk.column_cleaner import ColumnCleaner
from zbroker.node.disk.data_folder import DataFolder
from zbroker.node.disk.disk_monitor import INTERVAL_S, DiskMonitor
from zbroker.node.disk.file_system_flush import FileSystemFlush
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.pack_process import PackProcess
from zbroker.node.disk.reports_file import ReportsFile
from zbroker.node.disk.storage import ThreadedStorage
from zbroker.node.gateways import Gateways
from zbroker.node.limits import descriptors
from zbroker.node.limits.connection_limiter import ConnectionLimiter
from zbroker.node.limits.memory import MemoryGuard
from zbroker.node.listeners import address_check, bind_address
from zbroker.node.listeners.zeromq import ZmqListener
from zbroker.node.monitoring import event_log, metrics
from zbroker.node.peers.peer_transport import ZmqPeerTransport
from zbroker.node.reactor import Reactor, monotonic_ms
from zbroker.node.services.deployment import Deployed
from zbroker.node.services.launch import state_folder
from zbroker.node.services.supervisor import Supervisor
from zbroker.node.signals import Signals
from zbroker.protocol.frame_size import FRAME_MAX
from zbroker.shared.security.keys import KeyFile
from zbroker.version import __version__

STOP_TIMEOUT_MS = 30_000
"""How long a node that stops waits for each write. The whole shutdown may take longer."""
LINGER_MS = 1000
METRICS_AGE_MAX_S = 1.0
"""How old a metrics snapshot may be, and how long an HTTP request waits for a new one."""
SWITCH_INTERVAL_S = 0.0005
"""How long a thread may keep the interpreter while others wait. Python's 5 ms are too long for storage threads."""
GC_THRESHOLDS = (100_000, 50, 100)
"""The arguments of `gc.set_threshold`. They make collections rare, because a node creates few reference cycles.

A full collection visits every object of thousands of partitions, and the node answers nobody meanwhile. `HeapKeeper`
starts a full collection when it is worth that.
"""


def run_node(
    config: Config, *, log_format: event_log.LogFormat = "human", log_level: str = "info", file: Path | None = None
) -> int:
    """Runs a node in this thread until SIGTERM, Ctrl-C or a failure.

    Args:
        file: the configuration's file, from which SIGHUP reads `services:` again.

    Returns:
        The exit status: 0 after an orderly stop, 1 after a failure.

    Raises:
        ConfigError, DataFolderError, AddressInUse, UnsupportedVersion: the node could not start.
    """
    development.check_config(config)
    event_log.configure(log_format, log_level)
    sys.setswitchinterval(max(SWITCH_INTERVAL_S, SHORTEST_WAIT_S))
    use_one_arena()
    gc.freeze()
    gc.set_threshold(*GC_THRESHOLDS)
    own = config.this_node
    listen = bind_address.choose(own)
    key = bind_address.key_for(config, listen)
    is_exposed = bind_address.is_exposed(config, listen)
    address = str(Address(listen, own.address.port))
    report = event_log.reporter(node=config.node, cluster=config.cluster.name, address=address, data=str(config.data))
    report = systemd.report_ready(report)
    report(
        "starting",
        version=__version__,
        data=str(config.data),
        contents=data_folder_info.summarize(config.data, config.node),
    )
    if not HAS_PRODUCTION_NODE:
        report("for_development")
    if key is not None and is_readable_by_all(key.path):
        report("key_exposed", file=str(key.path))
    others = [each for each in config.cluster.nodes if each is not own]
    address_check.start_check(own, others, listen, report)
    allowance = descriptors.set_limit(config.limits.clients, report)
    with contextlib.ExitStack() as stack:
        folder = DataFolder(config.data, config.node, report, is_exposed=is_exposed)
        stack.callback(folder.close)
        limits = config.limits
        listener = ZmqListener(
            listen, own.address.port, frame_max=limits.frame,
            clients_max=min(limits.clients, allowance.clients),
            limited_by="limits: clients" if limits.clients <= allowance.clients else "its `ulimit -n`",
            backlog=allowance.backlog, key=key,
        )  # fmt: skip
        stack.callback(lambda: listener.close(LINGER_MS))
        peers = {each.name: each.address for each in config.cluster.nodes if each.name != config.node}
        # A replica must copy whatever its leader has stored, also under a higher limit or an earlier `max_batch`.
        peer_transport = ZmqPeerTransport(
            listener.context, listen, own.address.port, peers, frame_max=FRAME_MAX, key=key
        )
        stack.callback(lambda: peer_transport.close(LINGER_MS))
        file_system = FileSystemFlush(config.data)
        stack.callback(file_system.close)
        files = RealFiles(str(config.data), allowance.files, folder.reserve, file_system, folder.pack_reserve)
        stack.callback(files.close)
        storage = ThreadedStorage(files, file_system=file_system)
        stack.callback(storage.close)
        broker = Broker(
            _broker_settings(config, folder, key),
            storage=storage,
            transport=listener,
            peer_transport=peer_transport,
            new_id=lambda: os.urandom(16).hex(),
            random=random.random,
            clock=lambda: time.monotonic_ns() // 1000,
            report=report,
            raise_format=lambda: folder.raise_format(data_folder_info.JOURNAL_FORMAT),
            carried_bytes=carried_bytes,
            pack_tools=_pack_tools(folder, report, stack),
        )
        listener.is_known = broker.knows_subject
        broker.health.facts.is_exposed = is_exposed
        reports_file = ReportsFile(folder.path)
        stack.callback(reports_file.close)
        stack.callback(lambda: reports_file.save(broker.report_saver.saved))  # a stop may take less than a tick
        broker.report_saver.saved = reports_file.reports
        disk_monitor = DiskMonitor(folder)
        stack.callback(disk_monitor.close)
        metrics_cache = _MetricsCache(broker, listener, peer_transport, disk_monitor)
        log_options = ["--log-format", log_format, "--log-level", log_level]
        gateways = Gateways(config, log_options, report)
        stack.callback(gateways.close)
        if config.http is not None:
            from zbroker.node.monitoring.http import HttpServer  # it brings ssl and email, which are slow to load

            server = HttpServer(
                config.http.host,
                config.http.port,
                metrics_cache.get,
                names=_http_names(config),
                report=report,
                more_metrics=gateways.metrics,
            )
            stack.callback(server.close)
            report("http", address=str(config.http))
        supervisor = broker.services.host = Supervisor(config, file, report)
        stack.callback(supervisor.close)
        signals = stack.enter_context(Signals(report, supervisor.request_reload))

        deployed = Deployed(config.node, file)
        broker.health.facts.is_deployed = deployed.is_deployed

        column_cleaner = ColumnCleaner(state_folder(config), broker)
        stack.callback(column_cleaner.close)

        def on_tick() -> None:
            metrics_cache.on_tick()
            column_cleaner.on_tick(monotonic_ms())
            supervisor.on_tick()
            reports_file.save(broker.report_saver.saved)
            broker.health.facts.apps_left_stopped = deployed.apps_left_stopped(supervisor.names)
            broker.health.facts.service_certificates = supervisor.certificates()
            gateways.on_tick(broker.health.facts)

        listener.push_meter.throttle = broker.authorizer.throttle
        reactor = Reactor(
            broker,
            listener,
            peer_transport,
            storage,
            # Services and the MQTT server stop first, so that they can store what they hold.
            stop_requested=lambda: signals.stop_requested() and supervisor.stop() and gateways.stop(),
            waker=signals.waker,
            on_tick=on_tick,
            memory=MemoryGuard(limits.memory),
            connection_limiter=ConnectionLimiter(
                config.ports,
                allowance,
                listener.set_paused,
                report,
            ),
        )
        is_done = False
        try:
            reactor.run(stop_timeout_ms=STOP_TIMEOUT_MS)
            is_done = True
        finally:
            if not is_done or broker.state == "failed":
                # After a failure, closing the rest could only wait for the disk.
                stack.pop_all().callback(folder.close)
        if broker.state == "failed":
            assert broker.error is not None
            raise broker.error
        if broker.state != "stopped":
            report("stop_timed_out", seconds=STOP_TIMEOUT_MS // 1000)
            # Closing anything could wait for the same disk. The system closes everything when the process exits.
            stack.pop_all()
            return 1
        if broker.clean_shutdown_token:
            try:
                folder.record_clean_shutdown(broker.clean_shutdown_token)
            except DataFolderError as error:  # the next start only has more to check
                report("stop_not_noted", error=str(error))
    report("stopped")
    return 0


class _MetricsCache:
    """Keeps the last metrics snapshot. The reactor takes a new one only on request, since it visits every partition."""

    def __init__(
        self,
        broker: Broker,
        listener: ZmqListener,
        peers: ZmqPeerTransport,
        disk_monitor: DiskMonitor,
    ) -> None:
        self._broker, self._listener, self._peers, self._disk_monitor = (
            broker,
            listener,
            peers,
            disk_monitor,
        )
        self._disk_check_at = 0.0
        self._measured: object = None
        self._is_requested = False
        self._refreshed = threading.Event()
        self._refresh()

    def get(self) -> metrics.NodeMetrics:
        """Returns a snapshot of the last second, or an older one if the reactor hangs. For other threads."""
        if time.monotonic() - self._taken_at > METRICS_AGE_MAX_S:
            self._refreshed.clear()
            self._is_requested = True
            self._refreshed.wait(METRICS_AGE_MAX_S)
        return metrics.with_age(self._metrics, time.monotonic() - self._ticked_at)

    def on_tick(self) -> None:
        now = self._ticked_at = time.monotonic()
        if self._disk_monitor.error is not None:
            raise self._disk_monitor.error
        self._watch_disk(now)
        if self._is_requested or self._metrics.state != self._broker.state:
            self._refresh()

    def _watch_disk(self, now: float) -> None:
        monitor, replica_manager = self._disk_monitor, self._broker.replica_manager
        if (measured := monitor.measured) is not None and measured is not self._measured:
            self._measured = measured
            self._broker.disk_space.record(measured.free, monotonic_ms())
            replica_manager.disk_share.measure(measured)
            self._broker.health.on_set_aside(monitor.set_aside)
        if now >= self._disk_check_at:
            self._disk_check_at = now + INTERVAL_S
            monitor.producers = [len(each.log.producers) for each in replica_manager]
            monitor.check(replica_manager.disk_share.written())

    def _refresh(self) -> None:
        self._is_requested = False
        self._metrics = metrics.collect(self._broker, self._listener, self._peers)
        self._taken_at = self._ticked_at = time.monotonic()
        self._refreshed.set()


def _pack_tools(folder: DataFolder, report: ReportEvent, stack: contextlib.ExitStack) -> PackTools:
    """Returns the tools that pack in child processes. The stack ends these before the storage waits for its threads."""

    def on_failed(reason: str) -> None:
        report("pack_process_failed", reason=reason)

    yielding = stack.enter_context(contextlib.closing(PackProcess(yields=True, on_failed=on_failed)))
    urgent = stack.enter_context(contextlib.closing(PackProcess(yields=False, on_failed=on_failed)))
    return PackTools(
        yielding.encode, urgent.encode, lambda: folder.raise_format(data_folder_info.PACKS_FORMAT),
        swap_delay_ms=int(os.environ.get("_ZBROKER_PACK_REST_MS", SWAP_DELAY_MS)),  # private, for tests and benchmarks
    )  # fmt: skip


def _http_names(config: Config) -> set[str]:
    """The host names in the configuration: node names, the hosts of their addresses, and `http_hosts`."""
    nodes = config.cluster.nodes
    names = {name for node in nodes for name in (node.name, node.address.host)}
    names |= {node.advertised.host for node in nodes if node.advertised is not None}
    return names.union(config.http_hosts)


def _broker_settings(config: Config, folder: DataFolder, key: KeyFile | None) -> BrokerSettings:
    own = config.this_node
    return BrokerSettings(
        node=config.node,
        cluster_name=config.cluster.name,
        disk_id=folder.disk_id,
        incarnation=folder.incarnation,
        clean_shutdown_token=folder.clean_shutdown_token,
        host=own.address.host,
        port=own.address.port,
        rack=own.rack,
        session_timeout=config.cluster.session_timeout,
        max_transaction_timeout=config.cluster.max_transaction_timeout,
        peers=tuple(each.name for each in config.cluster.nodes if each.name != config.node),
        voters=config.cluster.voters,
        advertised=own.advertised,
        kafka="" if config.kafka is None else str(config.kafka.advertised),
        mqtt=() if config.mqtt is None else tuple((each.host, each.port) for each in config.mqtt.addresses),
        file=config.cluster.to_strings(),
        frame_max=config.limits.frame,
        memory_max=config.limits.memory,
        software=f"zbroker {__version__}",
        cluster_keys=() if key is None else key.cluster,
    )
