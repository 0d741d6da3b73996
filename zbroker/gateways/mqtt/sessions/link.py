"""Sends packets to one connected client, in order, and counts how many bytes still wait for it.

Packets are collected until the event loop's turn ends, so that a client gets one write for many of them. A packet that
promises a state, such as SUBACK, is *held* until that state is saved, and later packets wait behind it. The count lets
callers stop sending messages to a client that reads slowly.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from zbroker.gateways.mqtt.interfaces import Host, Socket
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.wire.decoding import Connect
from zbroker.gateways.mqtt.wire.encoding import PACKET_MAX
from zbroker.gateways.mqtt.wire.properties import Property
from zbroker.gateways.mqtt.wire.reasons import Refusal


class Link:
    """The sending side of a connection.

    Attributes:
        is_bridge: whether the client is a bridge of Mosquitto's, before MQTT 5.
        window: how many deliveries may be unacknowledged.
        packet_max: the bytes of the largest packet that the client takes.
        unsent: bytes that are held, collected, or waiting in the socket.
        was_forbidden: whether a subscription was refused for lack of a right.
        on_room: called when the link was full, and has room again.
        end: ends the connection.
    """

    __slots__ = (
        "_collected", "_held", "_in_socket", "_largest", "_links", "_socket", "end", "is_bridge", "is_open",
        "on_room", "packet_max", "unsent", "unsent_max", "version", "was_forbidden", "window",
    )  # fmt: skip

    def __init__(self, links: Links, socket: Socket, connect: Connect, limits: Limits) -> None:
        self.version = connect.version
        self.is_bridge = connect.is_bridge
        self.window: int = min(connect.properties.get(Property.RECEIVE_MAXIMUM, 0xFFFF), limits.unacknowledged)
        self.packet_max: int = connect.properties.get(Property.MAXIMUM_PACKET_SIZE, PACKET_MAX)
        self.unsent = 0
        self.unsent_max = limits.unsent_bytes
        self.is_open = True
        self.was_forbidden = False
        self.on_room: Callable[[], None] = _nothing
        self.end: Callable[[Refusal], None] = _nothing
        self._links = links
        self._socket = socket
        self._collected: list[bytes] = []
        self._held: deque[list[bytes]] | None = None
        self._in_socket = 0
        self._largest = 0

    @property
    def has_room(self) -> bool:
        """Whether the link takes another message, of any size."""
        return self.unsent < self.unsent_max

    @property
    def is_flooded(self) -> bool:
        """Whether answers pile up. Messages alone cannot cause that, since they wait for room."""
        return self.unsent > 2 * self.unsent_max + self._largest

    def send(self, packet: bytes) -> None:
        """Sends a packet, behind those that are held."""
        size = len(packet)
        self.unsent += size
        if size > self._largest:
            self._largest = size
        if self._held:
            self._held[-1].append(packet)
            return
        if not self._collected:
            self._links.flush_soon(self)
        self._collected.append(packet)

    def send_ahead(self, packet: bytes) -> None:
        """Sends a packet that need not wait for those that are held."""
        self.unsent += len(packet)
        if not self._collected:
            self._links.flush_soon(self)
        self._collected.append(packet)

    def hold(self) -> None:
        """Holds back what is sent from now on, until the matching call of `release`."""
        if self._held is None:
            self._held = deque()
        self._held.append([])

    def release(self) -> None:
        """Sends the packets of the oldest `hold`."""
        if self._held:
            self._links.flush_soon(self)
            self._collected += self._held.popleft()
            self._held = self._held or None

    def flush(self) -> None:
        """Gives the collected packets to the socket."""
        if self._collected and self.is_open:
            data = b"".join(self._collected)
            self._collected.clear()
            self._in_socket += len(data)
            self.on_written(self._socket.write(data))

    def on_written(self, left: int = 0) -> None:
        """Notes how many bytes still wait in the socket."""
        was_full = self.unsent >= self.unsent_max
        self.unsent -= self._in_socket - left
        self._in_socket = left
        if was_full and self.has_room:
            self._links.host.call_later(0, self.on_room)

    def close(self, last: bytes) -> None:
        """Sends what is collected and a last packet, drops what is held, and closes the socket."""
        if data := b"".join(self._collected) + last:
            self._socket.write(data)
        self._socket.close()
        self._collected.clear()
        self._held = None
        self.is_open = False
        self.on_room = self.end = _nothing  # a cycle would keep the connection until a collection


def _nothing(*_arguments: object) -> None:
    pass


class Links:
    """Flushes links when the turn ends."""

    def __init__(self, host: Host) -> None:
        self.host = host
        self._unflushed: list[Link] = []

    def flush_soon(self, link: Link) -> None:
        """Has a link flushed."""
        if not self._unflushed:
            self.host.call_later(0, self._flush)
        self._unflushed.append(link)

    def _flush(self) -> None:
        unflushed, self._unflushed = self._unflushed, []
        for link in unflushed:
            link.flush()
