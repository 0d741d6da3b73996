"""Reads the first bytes of a new connection, until it is accepted as a client, relayed or refused.

These bytes may begin TLS or a WebSocket, and then have to be a CONNECT packet. The sender has not logged in yet, so the
connection counts its memory, and can be evicted if too many such connections pile up.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from functools import partial

from zbroker.base.units import Address
from zbroker.client.runner import Signal
from zbroker.gateways.mqtt.events import Events
from zbroker.gateways.mqtt.gate import upgrade
from zbroker.gateways.mqtt.gate.websocket import WebSocket
from zbroker.gateways.mqtt.interfaces import Host, Socket
from zbroker.gateways.mqtt.wire import decoding, encoding
from zbroker.gateways.mqtt.wire.decoding import CONNECT, MQTT_5, MQTT_311, Connect
from zbroker.gateways.mqtt.wire.fields import check_length, find_body
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal, malformed

BASE_BYTES = 6 << 10
TLS_BYTES = 64 << 10
WEBSOCKET_BYTES = 64 << 10
"""About the memory of any connection, of its TLS, and of the frames that its WebSocket has not read yet."""
_TLS_HANDSHAKE = 0x16


class Arrival:
    """Collects the first bytes of a connection.

    Attributes:
        socket: the connection, or the WebSocket on it.
        client: the peer's address, or the one that a standby has named.
        made_at: by the host's clock, when the client has made the connection.
        standby: the host and the port of the standby that relays it.
        received: the bytes that were not taken yet. After `start_tls`, they are decrypted.
        on_growth: called when `size` has grown.
        evict: closes the connection.
    """

    def __init__(self, host: Host, socket: Socket, deadline: float) -> None:
        self.socket = socket
        self.deadline = deadline
        self.client = socket.peer
        self.made_at = host.clock() - socket.waited
        self.received = bytearray()
        self.standby: Address | None = None
        self.has_ended = False
        self.on_growth: Callable[[], None] = lambda: None
        self.evict: Callable[[], None] = lambda: None
        self._host = host
        self._changed = Signal(host)
        self._held_bytes = BASE_BYTES
        self._version = MQTT_311
        self._packet_max = encoding.PACKET_MAX
        socket.receiver = self

    @property
    def size(self) -> int:
        """About the bytes of memory that the connection takes."""
        return self._held_bytes + len(self.received)

    def on_data(self, data: bytes) -> None:
        """See `Receiver`."""
        self.received += data
        self._changed.notify()
        self.on_growth()

    def on_end(self) -> None:
        """See `Receiver`."""
        self.has_ended = True
        self._changed.notify()

    def on_drained(self) -> None:
        """See `Receiver`."""

    async def until(self, condition: Callable[[], object]) -> None:
        """Waits until the received bytes fulfil a condition. Raises `EOFError` if they never will."""
        await self._changed.until(lambda: self.has_ended or condition())
        if not condition():
            raise EOFError

    async def wait_for_hang_up(self, seconds: float) -> None:
        """Waits until the client has hung up, or some time has passed."""
        is_over = False

        def give_up() -> None:
            nonlocal is_over
            is_over = True
            changed.notify()

        changed = self._changed  # the timer must not keep the received bytes
        self._host.call_later(seconds, give_up)
        await changed.until(lambda: is_over or self.has_hung_up())

    def has_hung_up(self) -> bool:
        """Returns whether the client has closed the connection, and all its bytes have come."""
        return self.has_ended or self.socket.has_ended()

    def take(self, size: int | None = None) -> bytes:
        """Removes and returns the first received bytes, or all of them."""
        data = bytes(self.received[:size])
        del self.received[:size]
        return data

    def start_tls(self) -> None:
        """Takes the received bytes as the beginning of a handshake."""
        self._held_bytes += TLS_BYTES
        self.socket.start_tls(self.take())
        self.on_growth()

    async def start_websocket_if_asked(
        self, origins: Collection[str] | None, ports: Collection[int], events: Events
    ) -> None:
        """Puts a WebSocket in the place of `socket`, if the client begins with HTTP. Raises `Refusal` or `EOFError`."""
        await self.until(self.received.__len__)
        if self.received[0] != upgrade.BEGINNING[0]:
            return
        await self.until(lambda: len(self.received) >= len(upgrade.BEGINNING))
        if not self.received.startswith(upgrade.BEGINNING):
            return
        if origins is None:
            raise malformed("it speaks HTTP, and this server has no WebSocket; `websocket_origins` turns that on")
        await self.until(partial(upgrade.request_size, self.received))
        request = self.take(upgrade.request_size(self.received))
        self.socket.write(upgrade.accept(request, origins, ports))
        on_fault = partial(events.on_refused, self.client.host, was_accepted=True)
        self.socket = websocket = WebSocket(self._host, self.socket, on_fault)
        self._held_bytes += WEBSOCKET_BYTES
        has_ended, self.has_ended = self.has_ended, False  # from now on, the WebSocket tells the end
        websocket.on_data(self.take())
        if has_ended:
            websocket.on_end()
        self.on_growth()

    async def read_connect(self, size_max: int) -> Connect:
        """Returns the first packet. Raises `Refusal` or `EOFError`."""
        await self.until(self.received.__len__)
        if self.received[0] >> 4 != CONNECT or self.received[0] == _TLS_HANDSHAKE:
            raise malformed(_describe_beginning(self.received))
        await self.until(lambda: find_body(self.received, 0))
        start, end = find_body(self.received, 0) or (0, 0)
        if end > size_max:
            raise Refusal(Reason.TOO_LARGE, f"its CONNECT has {end:,} bytes, and may have {size_max:,}")
        await self.until(lambda: len(self.received) >= end)
        packet = self.take(end)
        self._held_bytes += end
        self._version = decoding.protocol_level(packet[start:])
        if self._version == MQTT_5:
            check_length(packet, 0, start)
        connect = decoding.decode_connect(packet[0], packet[start:])
        self._packet_max = connect.properties.get(Property.MAXIMUM_PACKET_SIZE, self._packet_max)
        return connect

    def is_abandoned(self) -> bool:
        """Returns whether the client has given up, and has sent no more than its CONNECT.

        Such a CONNECT may have waited in a frozen server, and would take the session from the client's new connection.
        """
        return not self.received and self.has_hung_up()

    def refuse(self, refusal: Refusal) -> None:
        """Tells the client why it is refused, if MQTT has a way."""
        if isinstance(refusal, upgrade.HttpRefusal):
            self.socket.write(refusal.response)
        elif packet := encoding.refusing_connack(self._version, refusal, self._packet_max):
            self.socket.write(packet)


def _describe_beginning(data: bytearray) -> str:
    if data[0] == _TLS_HANDSHAKE:
        return "it speaks TLS, and this port does not; connect to the port of `tls_listen`"
    return "its first packet is not CONNECT"
