"""Serves a process's metrics for Prometheus on an HTTP port of their own.

The port answers only if the `Host` header names this machine or the address that it listens on. Otherwise a foreign web
page could read the metrics by DNS rebinding, as `http_hosts` explains.
"""

from __future__ import annotations

from http import HTTPStatus

from prometheus_client import CollectorRegistry, MetricsHandler

from zbroker.base import listening
from zbroker.base.http_hosts import host_name, is_this_machine
from zbroker.base.http_server import BACKLOG, Handler, HttpPort
from zbroker.base.units import Address
from zbroker.errors import AddressInUse


def open_metrics_port(address: Address, served: CollectorRegistry, way_out: str = "choose another port") -> HttpPort:
    """Serves metrics on a thread until the port is closed. Raises `AddressInUse` if it cannot be opened."""

    class RegistryHandler(Handler, MetricsHandler):
        registry = served

        def do_GET(self) -> None:
            name = host_name(self.headers.get("Host", "localhost"))
            if is_this_machine(name) or name == host_name(address.host):
                super().do_GET()
            else:
                self.send_error(HTTPStatus.MISDIRECTED_REQUEST, "ask by IP address, or by the name that it listens on")

    try:
        listener = listening.listen(address.host, address.port, BACKLOG)
    except OSError as error:
        raise AddressInUse(f"http: cannot listen on {address} ({error.strerror}); {way_out}") from None
    return HttpPort(listener, RegistryHandler, "zbroker-metrics")
