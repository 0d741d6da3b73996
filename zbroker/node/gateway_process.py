"""Runs a node's Kafka gateway, plain port or MQTT server as a child process, and restarts it when it ends or hangs.

The node binds the ports and passes the sockets on. So clients that come during a restart of the gateway wait instead of
being refused. The gateway regularly writes a byte or a report to its standard output, and ends when its standard
input closes, so it never outlives the node.
"""

from __future__ import annotations

import contextlib
import os
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Sequence
from functools import partial
from typing import Generic, TypeVar

import msgspec

from zbroker.base.counts import Counts
from zbroker.base.plain_address import NO_SOCKET, PLAIN_SETTING, open_plain_port
from zbroker.base.service_reports import CERTIFICATE_MARK, REPORTS_VARIABLE, decode_certificate_report
from zbroker.base.system.node_processes import CAN_PASS_SOCKETS, OWN_GROUP, start_python
from zbroker.base.system.readiness import wait_until_ready
from zbroker.base.system.terminal import wait_for_input
from zbroker.base.units import Address
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.errors import AddressInUse, ZBrokerError
from zbroker.node.config import Config
from zbroker.node.restart_loop import keep_running
from zbroker.shared.kafka.metrics import decode_line
from zbroker.shared.kafka.settings import GatewaySettings, check_installed, open_listener, tls_context

SILENCE_MAX_S = 10
"""After so many seconds without a sign of life the gateway is killed, which tells its clients to connect anew."""
START_MAX_S = 60
"""Seconds that a new process has for its first sign of life."""
PAUSE_MAX_S = 10.0
STOP_TIMEOUT_S = 3.0
BIND_TIMEOUT_S = 2.0
STOP_LOOK_S = 0.25
"""How soon a gateway that waits for its first client notices that the node stops."""
FAILURES_MIN = 2
"""So many runs in a row that fail within `PAUSE_MAX_S` are a finding."""

R = TypeVar("R")


class GatewayProcess(Generic[R]):
    """A gateway, and the thread that watches it.

    Args:
        title: the gateway's name in sentences.
        listens: each opens one of its listening sockets.
        arguments: returns the arguments of `zbroker`, given the descriptors of the listening sockets.
        needs_port: whether the constructor raises if a port cannot be bound. Otherwise each start tries again.
        decode: returns the report in a line of the gateway's output, or None.
        awaits_client: whether the first start waits for a connection, so that an unused gateway takes no memory.

    Attributes:
        latest: the last report of the running process; None if there is none.
        certificate_problem: what the running process has last said of its certificate.
    """

    def __init__(
        self,
        title: str,
        listens: Sequence[Callable[[], socket.socket]],
        arguments: Callable[[Sequence[int]], list[str]],
        report: ReportEvent,
        *,
        needs_port: bool,
        decode: Callable[[bytes], R | None],
        awaits_client: bool = False,
    ) -> None:
        self.title = title
        self.latest: R | None = None
        self.certificate_problem = ""
        self._decode = decode
        self._listens = listens
        self._listeners = _bind_all(listens) if needs_port else []
        self._arguments = arguments
        self._awaits_client = awaits_client and bool(listens)
        self._report = report
        self._failures = 0
        self._reason = ""
        self._stopping = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._keep_running, name=title, daemon=True)
        self._thread.start()

    @property
    def problem(self) -> str:
        """How the gateway keeps failing; empty if it runs, or has failed only once."""
        return self._reason if self._failures >= FAILURES_MIN else ""

    @property
    def has_ended(self) -> bool:
        """Whether the gateway has stopped for good."""
        return not self._thread.is_alive()

    def begin_stop(self) -> None:
        """Asks the gateway to stop, and does not wait."""
        if not self._stopping.is_set():
            self._stopping.set()
            if self._process is not None:
                self._process.terminate()

    def close(self) -> None:
        """Stops the gateway and waits for that."""
        self.begin_stop()
        self._thread.join(STOP_TIMEOUT_S)
        if self._process is not None:
            self._process.kill()
        self._thread.join(STOP_TIMEOUT_S)
        for listener in self._listeners:
            listener.close()

    def _keep_running(self) -> None:
        keep_running(self._run_and_report, self._stopping.wait, PAUSE_MAX_S)

    def _run_and_report(self) -> None:
        try:
            self._listeners = self._listeners or _bind_all(self._listens)
            descriptors = [listener.fileno() for listener in self._listeners]
            if not self._await_client(descriptors):
                return
            reason = self._run_once(descriptors)
        except ZBrokerError as error:
            reason = f"could not be started ({error})"
        except OSError as error:
            reason = f"could not be started ({error.strerror})"
        self.latest = None
        self.certificate_problem = ""
        if not reason or self._stopping.is_set():
            return
        if self._listeners or reason != self._reason:  # a port may stay taken for months
            self._report("gateway_failed", gateway=self.title, reason=reason)
        self._reason = reason
        self._failures += 1

    def _await_client(self, descriptors: Sequence[int]) -> bool:
        """Waits for the first connection, if the gateway is to. Returns False if the node stops before it."""
        while self._awaits_client and not self._stopping.is_set():
            self._failures = 0  # the port is no longer taken
            self._awaits_client = not wait_until_ready(descriptors, [], STOP_LOOK_S)[0]
        return not self._stopping.is_set()

    def _run_once(self, descriptors: Sequence[int]) -> str:
        """Runs the gateway until it ends. Returns how it has failed; nothing if somebody has stopped it in order."""
        command = ["-P", "-m", "zbroker", *self._arguments(descriptors)]
        variables = {name: value for name, value in os.environ.items() if not name.startswith("ZBROKER_")}
        steady_at = time.monotonic() + PAUSE_MAX_S
        # In a process group of its own the gateway gets no Ctrl-C, and gets SIGHUP if the node dies while it is frozen.
        self._process = process = start_python(
            command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=descriptors,
            env=variables | {REPORTS_VARIABLE: "1"}, **OWN_GROUP,
        )  # fmt: skip
        with process:
            assert process.stdout is not None
            if self._stopping.is_set():  # `close` came before the process was there
                process.terminate()
            patience = START_MAX_S  # counts waits, so that a pause of the whole machine is one second at most
            unread = b""
            while patience:
                if not wait_for_input(process.stdout.fileno(), 1.0):
                    patience -= 1
                elif data := os.read(process.stdout.fileno(), 1 << 16):
                    if not data.startswith(CERTIFICATE_MARK):  # which comes from a thread that outlives a hang
                        patience = SILENCE_MAX_S
                    *lines, unread = (unread + data).split(b"\n")
                    for line in lines:
                        self._take(line)
                    if time.monotonic() > steady_at:
                        self._failures = 0
                else:
                    return f"ended with status {process.returncode}" if process.wait() else ""
            process.kill()
            return "hung and was killed"

    def _take(self, line: bytes) -> None:
        if (problem := decode_certificate_report(line)) is not None:
            self.certificate_problem = problem
        else:
            self.latest = self._decode(line) or self.latest


def kafka_gateway(settings: GatewaySettings, log_options: list[str], report: ReportEvent) -> GatewayProcess[Counts]:
    """Starts a Kafka gateway. Raises `ConfigError` or `AddressInUse`."""
    check_installed()
    tls_context(settings)

    def arguments(descriptors: Sequence[int]) -> list[str]:
        return ["kafka", *log_options, "--for-node", str(descriptors[0]), msgspec.json.encode(settings).decode()]

    bind = partial(open_listener, settings.listen)
    return GatewayProcess("Kafka gateway", [bind], arguments, report, needs_port=True, decode=decode_line)


def plain_port(listen: Address, config: Config, log_options: list[str], report: ReportEvent) -> GatewayProcess[Counts]:
    """Opens the plain port, whose process starts with the first client.

    New node files have it without being asked, so a taken port does not stop the node.
    """
    servers = ",".join(map(str, config.servers))
    key = ["--key", str(config.cluster.key)] if config.cluster.key else []

    def arguments(descriptors: Sequence[int]) -> list[str]:
        port = [f"--for-node={descriptors[0]}"] if descriptors else [f"--for-node={NO_SOCKET}", f"--listen={listen}"]
        return ["plain", *log_options, *port, "--servers", servers, *key]

    listens = [partial(open_plain_port, listen, PLAIN_SETTING)] if CAN_PASS_SOCKETS else []
    return GatewayProcess(
        "plain port", listens, arguments, report, needs_port=False, decode=decode_line, awaits_client=True
    )


def _bind_all(listens: Sequence[Callable[[], socket.socket]]) -> list[socket.socket]:
    """Opens all sockets, or none."""
    with contextlib.ExitStack() as stack:
        listeners = [stack.enter_context(_bind(listen)) for listen in listens]
        stack.pop_all()
    return listeners


def _bind(listen: Callable[[], socket.socket]) -> socket.socket:
    """After a crash of the node, its former gateway may still have the port for a moment."""
    deadline = time.monotonic() + BIND_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(AddressInUse):
            return listen()
        time.sleep(0.05)
    return listen()
