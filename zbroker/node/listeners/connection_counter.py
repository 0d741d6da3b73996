"""Counts the connections of a ZeroMQ socket, and notices peers that use a wrong kind of socket.

A ZeroMQ socket does not show its connections. So this module reads libzmq's monitor events, which report each one that
begins or ends. The node needs that for its limit on clients, its metrics and its clients' addresses. The node also logs
a program that connects with a wrong socket type or without a key, since that program gets no error.

There is no thread. The events pile up until `count` reads them, so it must be called regularly.
"""

from __future__ import annotations

import struct
import uuid
from collections.abc import Callable

import zmq

_EVENT = struct.Struct("=HI")
"""What happened, and its value: the connection's descriptor, or an error."""
_NOBLOCK = int(zmq.NOBLOCK)
ACCEPTED, DISCONNECTED = int(zmq.EVENT_ACCEPTED), int(zmq.EVENT_DISCONNECTED)
HANDSHAKE_ENDED = int(
    zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL | zmq.EVENT_HANDSHAKE_FAILED_AUTH
)
PROTOCOL_ERROR = int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
"""Not asked for with CURVE: if libzmq (4.3.5) reports a forged message, it leaves the connection open and stuck."""
_OTHER_MECHANISM = (PROTOCOL_ERROR, int(zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH))


class ConnectionCounter:
    """Counts the connections to one socket, which is not bound yet.

    libzmq (4.3.5) reports how every handshake ends, except with a socket of the wrong type. These reports do not name
    their connection, so a connection counts as of a wrong type if no handshake at all has ended while it was open.

    Attributes:
        addresses: those of the connections that `identify` was called for, by routing id.
        wrong_types: connections of such sockets, since its reader last reset it. With CURVE: those without it too.
        wrong_mechanisms: the same for those that use CURVE where this socket does not.
    """

    def __init__(
        self,
        socket: zmq.Socket[bytes],
        on_accepted: Callable[[int], None] = lambda _: None,
        *,
        on_gone: Callable[[bytes], object] = lambda _: None,
        on_wrong: Callable[[int], None] = lambda _: None,
        curve: bool = False,
    ) -> None:
        """
        Args:
            on_accepted: gets the descriptor of each new connection.
            on_gone: gets each id that leaves `addresses`.
            on_wrong: gets the former descriptor of each connection that has ended because it lacks the socket's key,
                or has a key where the socket has none.
        """
        self._on_accepted, self._on_gone, self._on_wrong = on_accepted, on_gone, on_wrong
        self._curve = curve
        self._has_other_mechanism = False
        """Whether libzmq has just reported a mismatch of mechanisms. The next connection to end is the one meant."""
        endpoint = f"inproc://connected-{uuid.uuid4().hex}"
        socket.monitor(endpoint, ACCEPTED | DISCONNECTED | HANDSHAKE_ENDED | (0 if curve else PROTOCOL_ERROR))
        self._watched = socket
        self._socket = socket.context.socket(zmq.PAIR)
        self._socket.set(zmq.LINGER, 0)
        # libzmq's thread would wait for this side where the queue is full, and everybody's messages with it.
        self._socket.set(zmq.RCVHWM, 0)
        self._socket.connect(endpoint)
        self.wrong_types = self.wrong_mechanisms = self._handshakes = 0
        self._open: dict[int, int] = {}
        """By descriptor: how many handshakes had ended when it was accepted."""
        self.addresses: dict[bytes, str] = {}
        self._routing_ids: dict[int, bytes] = {}
        self._gone: bytes | None = None

    def identify(self, routing_id: bytes, frame: zmq.Frame) -> None:
        """Notes a frame's connection in `addresses`. If that has ended already, only until the next `count`."""
        self.count()
        try:
            descriptor, address = frame.get(zmq.SRCFD), str(frame.get("Peer-Address"))
        except zmq.ZMQError:  # from within the process
            return
        self.addresses[routing_id] = address.removeprefix("::ffff:")
        if descriptor in self._open:
            self._forget(self._routing_ids.get(descriptor))  # a frame that had waited took it, of an earlier connection
            self._routing_ids[descriptor] = routing_id
        else:
            self._gone = routing_id

    def _forget(self, routing_id: bytes | None) -> None:
        if routing_id is not None:
            self.addresses.pop(routing_id, None)
            self._on_gone(routing_id)

    def count(self) -> int:
        """Reads the waiting events, and returns the number of open connections."""
        self._forget(self._gone)
        self._gone = None
        while True:
            try:
                frames = self._socket.recv_multipart(_NOBLOCK)
            except zmq.Again:
                return len(self._open)
            event, value = _EVENT.unpack_from(frames[0])
            if event == ACCEPTED:
                self._open[value] = self._handshakes
                self._on_accepted(value)
            elif event == DISCONNECTED:
                if self._open.pop(value, None) == self._handshakes:
                    self.wrong_types += 1
                    if self._curve:
                        self._on_wrong(value)
                elif self._has_other_mechanism:
                    self._on_wrong(value)
                self._has_other_mechanism = False
                self._forget(self._routing_ids.pop(value, None))
            else:
                self._handshakes += 1
                if (event, value) == _OTHER_MECHANISM:
                    self.wrong_mechanisms += 1
                    self._has_other_mechanism = True

    def fileno(self) -> int:
        """Returns a descriptor that becomes readable when there is something new for `count`."""
        return int(self._socket.fileno())

    def close(self) -> None:
        """To be called before the socket that it counts for is closed."""
        self._watched.disable_monitor()  # first: libzmq would wait for somebody to tell
        self._socket.close(linger=0)
