"""The optional HTTP port: `/metrics` for Prometheus, `/health` for whatever restarts or balances nodes.

Owns one small server on a thread, and which names it answers to. Never touches the broker: it serves the last snapshot.

A web page can have a browser ask this port, but cannot read the answer, for no header allows it. It could if the page's
own name led here (DNS rebinding), and a browser always says in `Host` which name it used. So only names that belong to
the node are answered.
"""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Collection
from http import HTTPStatus

from zbroker.base.http_hosts import host_name, is_this_machine
from zbroker.base.http_server import BACKLOG, Handler, HttpPort
from zbroker.base.log_limits import LogLimiter
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.core.metadata.health.checks import without_data
from zbroker.node.listeners import bind_address
from zbroker.node.monitoring.metrics import NodeMetrics, exposition

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
REPORT_EVERY_S = 60.0
"""How often the log tells of a refused name: any web page can cause as many refusals as it likes."""
NAME_SHOWN_MAX = 100
"""Characters of a refused name that are shown."""
_FINDING_FIELDS = ("code", "subject", "sentence", "command", "unhealthy")
"""Anybody may ask this port, so it shows none of the fields that have a record's key or another detail."""


class _Server(HttpPort):
    def __init__(
        self,
        listener: socket.socket,
        latest_metrics: Callable[[], NodeMetrics],
        names: Collection[str],
        report: ReportEvent,
        more_metrics: Callable[[], bytes],
    ) -> None:
        self.latest_metrics, self.more_metrics = latest_metrics, more_metrics
        self._names = frozenset(host_name(name) for name in names)
        self._report = report
        self._lock = threading.Lock()
        self._log_limiter = LogLimiter(REPORT_EVERY_S)
        self._cache: tuple[NodeMetrics, bytes] | None = None
        super().__init__(listener, _Handler, "http")

    def rendered_metrics(self) -> bytes:
        """The last snapshot as Prometheus wants it, made once: with a thousand partitions that takes 100 ms."""
        snapshot = self.latest_metrics()
        with self._lock:
            if self._cache is None or self._cache[0] is not snapshot:
                self._cache = snapshot, exposition(snapshot)
            return self._cache[1]

    def accepts_host(self, host: str) -> bool:
        """Whether a `Host` header names this node, or nobody."""
        name = host_name(host)
        return name in self._names or is_this_machine(name)

    def report_refused(self, name: str) -> None:
        """Has the log tell of a refused name, but not of each."""
        now = time.monotonic()
        with self._lock:
            if not self._log_limiter.admits(now=now):
                return
        self._report("http_host_refused", host=name)


class _Handler(Handler):
    server: _Server

    def do_HEAD(self) -> None:
        self.do_GET()

    def do_GET(self) -> None:
        # Only programs leave it out, such as load balancers that speak HTTP/1.0; a browser never does.
        for host in self.headers.get_all("Host", ()):
            if not self.server.accepts_host(host):
                self._refuse(host)
                return
        path = self.path.partition("?")[0]
        if path == "/metrics":
            self._respond(HTTPStatus.OK, CONTENT_TYPE, self.server.rendered_metrics() + self.server.more_metrics())
        elif path == "/health":
            snapshot = self.server.latest_metrics()
            # The status is about this node alone: one that serves is not to be restarted for what others lack.
            body = {
                "node": snapshot.node,
                "state": snapshot.state,
                "waiting_for": snapshot.waiting_for,
                "disk_full": snapshot.disk_full,
                "can_lose": snapshot.can_lose,
                "limited_by": snapshot.limited_by,
                "findings": [
                    {name: getattr(finding, name) for name in _FINDING_FIELDS}
                    for finding in map(without_data, snapshot.findings)
                ],
            }
            status = HTTPStatus.OK if snapshot.healthy else HTTPStatus.SERVICE_UNAVAILABLE
            self._respond(status, "application/json", json.dumps(body).encode() + b"\n")
        else:
            self._respond(HTTPStatus.NOT_FOUND, CONTENT_TYPE, b"there are /metrics and /health\n")

    def _refuse(self, host: str) -> None:
        # Without its port, which `http_hosts` does not take.
        name = ascii(host_name(host)[:NAME_SHOWN_MAX])
        self.server.report_refused(name)
        sentence = (
            f"{name} is not known as a name of this node: add it to http_hosts in the node's "
            "configuration, or use the node's IP address\n"
        )
        # Prometheus and others show the status line and nothing else.
        reason = "Host Not In http_hosts"
        self._respond(HTTPStatus.MISDIRECTED_REQUEST, CONTENT_TYPE, sentence.encode(), reason)

    def _respond(self, status: HTTPStatus, content_type: str, body: bytes, reason: str | None = None) -> None:
        self.send_response(status, reason)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)


class HttpServer:
    """Serves a node's metrics and health until closed."""

    def __init__(
        self,
        host: str,
        port: int,
        latest_metrics: Callable[[], NodeMetrics],
        *,
        names: Collection[str],
        report: ReportEvent,
        more_metrics: Callable[[], bytes] = bytes,
    ) -> None:
        """
        Args:
            names: host names that are answered to, beside `localhost`, the machine's own and IP addresses.
            report: is called with the names that were refused, at most once a minute.
            more_metrics: those of the Kafka gateway and the MQTT server, in Prometheus's format.

        Raises:
            AddressInUse: the port is taken.
        """
        listener = bind_address.open_server_socket(host, port, BACKLOG, setting="http")
        self._server = _Server(listener, latest_metrics, names, report, more_metrics)

    def close(self) -> None:
        """Stops serving."""
        self._server.close()
