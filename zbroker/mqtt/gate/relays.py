"""A standby's work: it copies bytes between its clients and the active server, also those of TLS."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from zbroker.mqtt.clock import RunClock
from zbroker.mqtt.gate.lines import ended_line, proxy_line
from zbroker.mqtt.gate.nodes import NodeAddresses
from zbroker.mqtt.interfaces import Socket
from zbroker.mqtt.snapshot import Claim
from zbroker.mqtt.tasks import Tasks, result_of
from zbroker.units import Address

if TYPE_CHECKING:
    from zbroker.mqtt_shared.settings import MqttSettings

PROBE_S = 0.1


class _Side:
    """The receiver of one socket of a relay. It stops reading while the other socket cannot take more."""

    __slots__ = ("_on_end", "_other", "_socket")

    def __init__(self, socket: Socket, other: Socket, on_end: Callable[[], None]) -> None:
        self._socket = socket
        self._other = other
        self._on_end = on_end
        socket.receiver = self

    def on_data(self, data: bytes) -> None:
        if self._other.write(data):
            self._socket.set_reading(False)

    def on_end(self) -> None:
        self._on_end()

    def on_drained(self) -> None:
        self._other.set_reading(True)


class Relays:
    """The relays of one standby.

    Attributes:
        upstreams: by each relayed client's socket, the socket to the active server.
        problem: why clients cannot be relayed, as a clause; empty if they can.
    """

    def __init__(self, tasks: Tasks, nodes: NodeAddresses, clock: RunClock, settings: MqttSettings) -> None:
        self.upstreams: dict[Socket, Socket] = {}
        self.problem = "no server is active yet"
        self._tasks = tasks
        self._nodes = nodes
        self._clock = clock
        self._settings = settings
        self._claim: Claim | None = None
        self._failures = 0
        self._is_retired = False

    def on_claim(self, claim: Claim | None) -> None:
        """Closes all relays, because another server is active, or none."""
        is_usable = claim is not None and claim.node != self._settings.node and not self._is_retired
        self._claim = claim if is_usable else None
        self.problem = "no server is active yet"
        for client in list(self.upstreams):
            self.close(client)

    def retire(self) -> None:
        """Closes all relays for good, because this server takes over or stops."""
        self._is_retired = True
        self.on_claim(None)

    async def probe(self) -> None:
        """Tries to reach the active server whenever that is in doubt, also while no client comes."""
        settings = self._settings
        while True:
            claim = self._claim
            if self.problem and claim is not None:
                has_plain = settings.listen is not None and claim.port
                if (socket := await self.connect(is_tls=not has_plain)) is not None:
                    socket.close()
            await self._tasks.sleep(PROBE_S)

    async def connect(self, *, is_tls: bool) -> Socket | None:
        """Returns a new connection to the active server's port, or None."""
        if (claim := self._claim) is None:
            return None
        port = claim.tls_port if is_tls else claim.port
        hosts = self._nodes.of(claim.node)
        socket: Socket | None = None
        address = Address(hosts[self._failures % len(hosts)] if hosts else claim.node, port)
        if hosts and port:
            socket = await result_of(partial(self._tasks.host.connect, address))
        if claim is not self._claim:
            if socket is not None:
                socket.close()
            return None
        if socket is not None:
            self.problem = ""
        elif not port:
            self.problem = f"the active server, on {claim.node}, has no `{'tls_listen' if is_tls else 'listen'}`"
        else:
            self.problem = f"the active server, on {claim.node}, does not answer at {address}"
            self._failures += 1
            self._nodes.resolve()
        return socket

    def begin(self, client: Socket, upstream: Socket, received: bytes, on_end: Callable[[], None]) -> None:
        """Relays a client, beginning with the bytes that it has sent so far."""
        self.upstreams[client] = upstream
        end = partial(self._on_end, client, on_end)
        _Side(upstream, client, end)
        _Side(client, upstream, end).on_data(proxy_line(client.peer, client.local) + received)

    def close(self, client: Socket) -> None:
        """Closes a relay without a word to the active server, which then gives the client's will its grace."""
        if (upstream := self.upstreams.pop(client, None)) is not None:
            upstream.close()
            client.close()

    def _on_end(self, client: Socket, on_end: Callable[[], None]) -> None:
        self.close(client)
        on_end()
        if not self._clock.was_paused():  # or the client may have given up because of this standby
            self._tasks.spawn(self._confirm(client))

    async def _confirm(self, client: Socket) -> None:
        if (socket := await self.connect(is_tls=client.is_tls_port)) is not None:
            socket.write(ended_line(client.peer))
            socket.close()
