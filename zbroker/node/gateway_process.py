"""Runs a node's Kafka gateway as a child process, and starts it again when it ends or hangs.

The node binds the port and passes the socket on. So a port that is taken stops the node's start, and clients that come
during a restart of the gateway wait instead of being refused. The gateway regularly writes a byte or its metrics to
its standard output, and ends when its standard input closes, so it never outlives the node.
"""

from __future__ import annotations

import contextlib
import os
import selectors
import socket
import subprocess
import sys
import threading
import time

import msgspec

from zbroker.broker.interfaces import ReportEvent
from zbroker.errors import AddressInUse
from zbroker.kafka_shared.metrics import DOWN, Counts, decode_line, exposition
from zbroker.kafka_shared.settings import GatewaySettings, check_installed, open_listener, tls_context
from zbroker.node.restart_loop import keep_running

SILENCE_MAX_S = 10
"""After so many seconds without a sign of life the gateway is killed, which tells its clients to connect anew."""
START_MAX_S = 60
PAUSE_MAX_S = 10.0
STOP_TIMEOUT_S = 3.0
BIND_TIMEOUT_S = 2.0


class GatewayProcess:
    """A gateway, and the thread that watches it. The constructor raises `ConfigError` or `AddressInUse`."""

    def __init__(self, settings: GatewaySettings, log_format: str, log_level: str, report: ReportEvent) -> None:
        check_installed()
        tls_context(settings)
        self._listener = _bind(settings)
        self._command = [
            sys.executable, "-P", "-m", "zbroker", "kafka", "--log-format", log_format, "--log-level", log_level,
            "--for-node", str(self._listener.fileno()), msgspec.json.encode(settings).decode(),
        ]  # fmt: skip
        self._counts: Counts = DOWN
        self._report = report
        self._stopping = threading.Event()
        self._process: subprocess.Popen[bytes] | None = None
        self._thread = threading.Thread(target=self._keep_running, name="kafka gateway", daemon=True)
        self._thread.start()

    def metrics(self) -> bytes:
        """Its latest metrics in Prometheus's format."""
        return exposition(self._counts)

    def close(self) -> None:
        """Stops the gateway and waits for that."""
        self._stopping.set()
        for stop in (subprocess.Popen.terminate, subprocess.Popen.kill):
            if self._process is not None:
                stop(self._process)
            self._thread.join(STOP_TIMEOUT_S)
        self._listener.close()

    def _keep_running(self) -> None:
        keep_running(self._run_and_report, self._stopping.wait, PAUSE_MAX_S)

    def _run_and_report(self) -> None:
        try:
            reason = self._run_once()
        except OSError as error:
            reason = f"could not be started ({error.strerror})"
        self._counts = DOWN
        if reason and not self._stopping.is_set():
            self._report("gateway_failed", reason=reason)

    def _run_once(self) -> str:
        """Runs the gateway until it ends. Returns how it has failed; nothing if somebody has stopped it in order."""
        # In a process group of its own the gateway gets no Ctrl-C, and gets SIGHUP if the node dies while it is frozen.
        self._process = process = subprocess.Popen(
            self._command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, pass_fds=[self._listener.fileno()],
            process_group=0, env={name: value for name, value in os.environ.items() if not name.startswith("ZBROKER_")},
        )  # fmt: skip
        with process, selectors.DefaultSelector() as selector:
            assert process.stdout is not None
            selector.register(process.stdout, selectors.EVENT_READ)
            patience = START_MAX_S  # counts waits, so that a pause of the whole machine is one second at most
            unread = b""
            while patience:
                if not selector.select(1.0):
                    patience -= 1
                elif data := os.read(process.stdout.fileno(), 1 << 16):
                    patience = SILENCE_MAX_S
                    *lines, unread = (unread + data).split(b"\n")
                    self._counts = (lines and decode_line(lines[-1])) or self._counts
                else:
                    return f"ended with status {process.returncode}" if process.wait() else ""
            process.kill()
            return "hung and was killed"


def _bind(settings: GatewaySettings) -> socket.socket:
    """After a crash of the node, its former gateway may still have the port for a moment."""
    deadline = time.monotonic() + BIND_TIMEOUT_S
    while time.monotonic() < deadline:
        with contextlib.suppress(AddressInUse):
            return open_listener(settings.listen)
        time.sleep(0.05)
    return open_listener(settings.listen)
