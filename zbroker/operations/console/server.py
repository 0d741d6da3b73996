"""Runs the process of `zbroker console`: checks that the cluster answers, announces the link, and serves HTTP.

A *personal* console acts with its process's key, so its link has a one-time token, and each use of a token announces a
new link. A *shared* console has a plain link, and each visitor signs in with a key file. A *visit* is the session of
one browser (`access`).
"""

from __future__ import annotations

import math
import socket
from collections.abc import Callable
from time import monotonic, sleep

from zbroker.base.listening import open_listener
from zbroker.base.units import Address, parse_servers
from zbroker.client.admin.admin import Admin
from zbroker.client.network.handshakes import read_mechanism
from zbroker.errors import ConfigError, ServersUnreachable
from zbroker.gateways.http.server import HttpServer, TlsFiles
from zbroker.operations.console.access import Visits
from zbroker.operations.console.app import Console, ConsoleSettings
from zbroker.operations.console.client import CLIENT_ID, Clients

GREETING_PAUSE_S = 0.2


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
        on_link: is called with each link, and whether it is the first.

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
    if not settings.shared:
        with Admin(settings.servers, settings.timeout, key=settings.key or "", client_id=CLIENT_ID) as admin:
            clients.remember(next(admin.watch()).cluster.nodes)
    elif not _has_keys(settings.servers, settings.timeout):
        raise ConfigError(
            "visitors of a shared console sign in with their key files, and this cluster has no keys; "
            "turn keys on, or run the console on loopback and reach it by `ssh -L 5540:127.0.0.1:5540`"
        )
    return clients


def _has_keys(servers: str, timeout: float) -> bool:
    """Returns whether a node's greeting asks for keys. A client without a key would make the nodes warn."""
    addresses = parse_servers(servers)
    deadline = monotonic() + timeout
    while True:
        for address in addresses:
            if mechanism := read_mechanism(address.host, address.port):
                return mechanism == b"CURVE"
        if monotonic() >= deadline:
            raise ServersUnreachable(
                f"no server answered in time ({servers}); is the node running, and are these its host and port?",
                servers=[str(address) for address in addresses],
            )
        sleep(GREETING_PAUSE_S)
