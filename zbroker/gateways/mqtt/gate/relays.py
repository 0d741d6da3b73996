"""Relays a standby's clients: copies their bytes to and from the active server, without decoding or decrypting them.

Only the active server has sessions, and relaying lets a device connect to any node. The claim in the table `_mqtt` says
which node is active. Each client gets a connection of its own to that server, its *upstream*, which begins with a line
that names the client.

On one further connection, the standby sends beats, and the active server answers them. New clients are relayed only
while the answers come. All relays are closed when the claim changes or the answers stop for `SILENCE_MAX_S`, so that
the clients connect again at once and need not wait for their keep-alive to expire.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING

from zbroker.base.units import Address
from zbroker.client.runner import result_of
from zbroker.gateways.mqtt.clock import AFTERMATH_S, TICK_S, RunClock
from zbroker.gateways.mqtt.gate.lines import proxy_line, standby_line
from zbroker.gateways.mqtt.gate.nodes import NodeAddresses
from zbroker.gateways.mqtt.interfaces import Socket
from zbroker.gateways.mqtt.sessions.standby import BEAT, BEAT_S, SILENCE_MAX_S
from zbroker.gateways.mqtt.snapshot import Claim
from zbroker.gateways.mqtt.tasks import Tasks

if TYPE_CHECKING:
    from zbroker.shared.mqtt.settings import MqttSettings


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


class _Beats:
    """The connection on which the active server answers this standby's beats."""

    def __init__(self, socket: Socket, clock: RunClock) -> None:
        self.is_open = True
        self._socket = socket
        self._clock = clock
        self._heard_at = clock.now()
        self._was_answered = False
        socket.receiver = self

    @property
    def is_answered(self) -> bool:
        return self.is_open and self._was_answered and self._clock.now() < self._heard_at + AFTERMATH_S

    @property
    def is_silent(self) -> bool:
        return self._clock.now() > self._heard_at + SILENCE_MAX_S

    def on_data(self, data: bytes) -> None:
        self._heard_at = self._clock.now()
        self._was_answered = data.startswith(BEAT)

    def on_end(self) -> None:
        self.is_open = False
        self._socket.close()

    def on_drained(self) -> None:
        pass


class Relays:
    """The relays of one standby.

    Attributes:
        upstreams: by each relayed client's socket, the socket to the active server.
    """

    def __init__(self, tasks: Tasks, nodes: NodeAddresses, clock: RunClock, settings: MqttSettings) -> None:
        self.upstreams: dict[Socket, Socket] = {}
        self._tasks = tasks
        self._nodes = nodes
        self._clock = clock
        self._settings = settings
        self._port = settings.addresses[0].port
        """The active server knows this standby by one port, whichever a client has used."""
        self._claim: Claim | None = None
        self._beats: _Beats | None = None
        self._failures = 0
        self._is_retired = False

    def problem(self, *, is_tls: bool) -> str:
        """Returns why the clients of a port cannot be relayed, as a clause; empty if they can."""
        if (claim := self._claim) is None:
            return "no server is active yet"
        address = self._address(claim, is_tls)
        if not address.port:
            return f"the active server, on {claim.node}, has no `{'tls_listen' if is_tls else 'listen'}`"
        if self._beats is None or not self._beats.is_answered:
            return f"the active server, on {claim.node}, does not answer at {address}"
        return ""

    def on_claim(self, claim: Claim | None) -> None:
        """Closes all relays, because another server is active, or none."""
        is_usable = claim is not None and claim.node != self._settings.node and not self._is_retired
        self._claim = claim if is_usable else None
        self._close_all()

    def retire(self) -> None:
        """Closes all relays for good, because this server takes over or stops."""
        self._is_retired = True
        self.on_claim(None)

    async def beat(self) -> None:
        """Shows the active server that this standby lives, and finds out whether that server does."""
        while True:
            claim = self._claim
            if claim is None or (socket := await self.connect(is_tls=not claim.port)) is None:
                await self._tasks.sleep(TICK_S)
                continue
            beats = self._beats = _Beats(socket, self._clock)
            socket.write(standby_line(self._port))
            while beats.is_open:
                socket.write(BEAT)
                await self._tasks.sleep(BEAT_S)
                if beats.is_silent:  # its clients would only notice by their keep-alive
                    self._close_all()

    async def connect(self, *, is_tls: bool) -> Socket | None:
        """Returns a new connection to a port of the active server, or None."""
        if (claim := self._claim) is None:
            return None
        socket: Socket | None = None
        if self._nodes.of(claim.node):
            address = self._address(claim, is_tls)
            source = self._nodes.source_for(self._settings.node, address.host)
            socket = await result_of(partial(self._tasks.host.connect, address, source))
        if socket is None:
            self._failures += 1
            self._nodes.resolve()
        elif claim is not self._claim:
            socket.close()
            return None
        return socket

    def begin(self, client: Socket, upstream: Socket, received: bytes, age: float, on_end: Callable[[], None]) -> None:
        """Relays a client, beginning with the bytes that it has sent so far. Its connection is `age` seconds old."""
        self.upstreams[client] = upstream
        end = partial(self._on_end, client, on_end)
        _Side(upstream, client, end)
        line = proxy_line(client.peer, Address(client.local.host, self._port), age)
        _Side(client, upstream, end).on_data(line + received)

    def close(self, client: Socket) -> None:
        """Closes a client's relay, if it has one."""
        if (upstream := self.upstreams.pop(client, None)) is not None:
            upstream.close()
            client.close()

    def _address(self, claim: Claim, is_tls: bool) -> Address:
        hosts = self._nodes.of(claim.node) or (claim.node,)
        return Address(hosts[self._failures % len(hosts)], claim.tls_port if is_tls else claim.port)

    def _on_end(self, client: Socket, on_end: Callable[[], None]) -> None:
        self.close(client)
        on_end()

    def _close_all(self) -> None:
        """Closes the connection of the beats, and then all relays.

        In this order, the active server sees that the standby is the cause, and gives the clients time to return before
        it publishes their wills.
        """
        if self._beats is not None:
            self._beats.on_end()
        for client in list(self.upstreams):
            self.close(client)
