"""The console's process: its start, its link, and its end."""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from time import monotonic

from zbroker.base.listening import open_listener
from zbroker.base.units import Address
from zbroker.client.admin.admin import Admin
from zbroker.errors import ConfigError, KeyRefused
from zbroker.gateways.http.server import HttpServer, TlsFiles
from zbroker.operations.console.access import Visits
from zbroker.operations.console.app import Console, ConsoleSettings
from zbroker.operations.console.client import CLIENT_ID, Clients


class _Server(HttpServer):
    def __init__(self, console: Console, tls: TlsFiles, visits: Visits, *, shared: bool) -> None:
        super().__init__(console, tls)
        self._visits = visits
        self._shared = shared

    async def on_tick(self, counter: int) -> bool:
        if self._shared:
            self._visits.end_idle(monotonic())
        return await super().on_tick(counter)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        self._visits.end_idle(math.inf)  # uvicorn would wait for their streams
        await super().shutdown(sockets)


def serve(settings: ConsoleSettings, listen: Address, tls: TlsFiles, on_link: Callable[[str, bool], None]) -> None:
    """Serves the console until a signal ends it.

    Args:
        on_link: is told each link, and whether it is the first.

    Raises:
        ConfigError: the address or the certificate cannot be used, or a shared console's cluster has no keys.
        ServersUnreachable, KeyRefused: the cluster cannot be reached.
    """
    if listen.host == "localhost" and not settings.shared:
        listen = Address("127.0.0.1", listen.port)  # browsers would take the token to whoever listens on ::1
    address = _public_address(settings, listen, has_tls=bool(tls[0]))
    visits = Visits(lambda token: on_link(f"{address}#token={token}", False))
    server = _Server(Console(settings, _connect(settings), visits), tls, visits, shared=settings.shared)
    with open_listener(listen, "the console") as listener:
        on_link(address if settings.shared else f"{address}#token={visits.token}", True)
        server.run([listener])


def _public_address(settings: ConsoleSettings, listen: Address, *, has_tls: bool) -> str:
    if not settings.shared:
        return f"http://{listen}/"
    host = next(iter(settings.hosts), socket.gethostname() if listen.host in ("0.0.0.0", "::") else listen.host)
    return f"https://{Address(host, listen.port) if has_tls else host}/"


def _connect(settings: ConsoleSettings) -> Clients:
    """Asks the cluster once, so that a wrong address or key is an error of the command."""
    clients = Clients(settings.servers, settings.timeout)
    try:
        with Admin(settings.servers, settings.timeout, key=settings.key or "", client_id=CLIENT_ID) as admin:
            clients.remember(next(admin.watch()).cluster.nodes)
    except KeyRefused:
        if settings.shared:
            return clients
        raise
    if settings.shared:
        raise ConfigError(
            "visitors of a shared console sign in with their key files, and this cluster has no keys; "
            "turn keys on, or run the console on loopback and reach it by `ssh -L 5540:127.0.0.1:5540`"
        )
    return clients
