"""Wraps a WebSocket as a `Socket`, so that the rest of the server sees only MQTT's bytes.

Browsers can speak MQTT only over a WebSocket. `arrival` handles their HTTP upgrade, and then puts this class between
the TCP socket, its *carrier*, and the MQTT connection, its *receiver*. The carrier calls `on_data` with frames, and the
receiver's `on_data` gets their content. `write` goes the other way.

A frame's bytes are passed on as they arrive. No frame is collected, so the limits for packets bound the memory.
"""

from __future__ import annotations

from collections.abc import Callable

from wsproto.connection import Connection, ConnectionState, ConnectionType
from wsproto.events import BytesMessage, CloseConnection, Event, Ping, Pong, TextMessage
from wsproto.frame_protocol import CloseReason

from zbroker.gateways.mqtt.interfaces import Host, Receiver, Socket
from zbroker.gateways.mqtt.wire.reasons import Refusal, malformed

FRAMES_A_TURN = 128
"""How many frames of one connection are decoded in a turn. One read may have 10,000, which would delay the others."""
FRAME_BYTES = 16 << 10
"""The largest frame that is sent. The client paho copies the frame for each packet in it, so a large frame of small
packets would slow it down."""


class WebSocket:
    """One WebSocket connection. `on_fault` is called for a wrong frame.

    It ends in up to three steps. `_has_carrier_ended`: TCP brings no more bytes, but received frames may still wait.
    `_has_ended`: the receiver gets no more bytes, because those frames are done, a frame has ended the connection, or
    the server has closed it. `_is_closed`: the server has called `close`, which implies `_has_ended`.

    Attributes:
        problem: why the carrier's TLS has failed, if it has.
        waited: the seconds for which the connection waited in the kernel before the server accepted it.
    """

    def __init__(self, host: Host, carrier: Socket, on_fault: Callable[[Refusal], None]) -> None:
        self.receiver: Receiver = carrier.receiver
        self.peer = carrier.peer
        self.local = carrier.local
        self.is_tls_port = carrier.is_tls_port
        self.problem = ""
        self.waited = carrier.waited
        self._host = host
        self._carrier = carrier
        self._on_fault = on_fault
        self._frames = Connection(ConnectionType.SERVER)
        self._close_code: int = CloseReason.NORMAL_CLOSURE
        self._unsent = 0
        self._pong: Pong | None = None
        self._is_reading = True
        self._is_behind = False
        """Whether received frames wait for a later turn."""
        self._has_carrier_ended = self._has_ended = self._is_closed = False
        carrier.receiver = self

    # For the server ---

    def write(self, data: bytes) -> int:
        """Sends bytes as binary frames. Returns how many bytes wait in this process, including earlier ones."""
        if self._frames.state is ConnectionState.OPEN:
            starts = range(0, len(data), FRAME_BYTES)
            self._send(*(BytesMessage(data[start : start + FRAME_BYTES]) for start in starts))
        return self._unsent

    def set_reading(self, is_reading: bool) -> None:
        """Stops or resumes reading from the carrier."""
        self._is_reading = is_reading
        self._update_reading()

    def has_ended(self) -> bool:
        """Returns whether the receiver will get no more bytes."""
        return self._has_ended or (not self._is_behind and self._carrier.has_ended())

    def start_tls(self, _received: bytes) -> None:
        """Must not be called: TLS is the carrier's job."""
        raise AssertionError("TLS begins before the WebSocket")

    def close(self) -> None:
        """Sends a closing frame, and closes the carrier."""
        if self._is_closed:
            return
        self._is_closed = self._has_ended = True
        self._send(CloseConnection(self._close_code))
        self._carrier.close()
        del self.receiver  # a cycle would keep the connection until a collection

    # For the carrier ---

    def on_data(self, data: bytes) -> None:
        """Takes the carrier's next bytes."""
        if self._has_ended:
            return
        self._frames.receive_data(data)
        if not self._is_behind:
            self._read_frames()

    def on_end(self) -> None:
        """Notes that the carrier brings no more bytes. The receiver is told once the waiting frames are done."""
        self._has_carrier_ended = True
        self.problem = self._carrier.problem
        if not self._is_behind:
            self._end()

    def on_drained(self) -> None:
        """Notes that the carrier has sent all bytes that waited, and tells the receiver."""
        self._unsent = 0
        self._answer_ping()
        if not self._is_closed:
            self.receiver.on_drained()

    def _read_frames(self) -> None:
        if self._has_ended:
            return
        was_behind = self._is_behind
        self._is_behind = is_last = False
        parts = []
        for count, event in enumerate(self._frames.events(), 1):
            if isinstance(event, BytesMessage):
                parts.append(event.data)
            elif isinstance(event, Ping):
                self._pong = event.response()
            elif isinstance(event, TextMessage | CloseConnection):
                self._note_last(event)
                is_last = True
                break
            if count == FRAMES_A_TURN:
                self._is_behind = True
                self._host.call_later(0, self._read_frames)
                break
        if self._is_behind != was_behind:
            self._update_reading()
        self._answer_ping()
        if data := b"".join(parts):
            self.receiver.on_data(data)
        if is_last or (self._has_carrier_ended and not self._is_behind):
            self._end()

    def _note_last(self, event: TextMessage | CloseConnection) -> None:
        if isinstance(event, TextMessage):
            self._close_code = CloseReason.UNSUPPORTED_DATA
            self._on_fault(malformed("its WebSocket has a text frame, and MQTT needs binary frames"))
        elif self._frames.state is ConnectionState.OPEN:
            # A client's closing frame would have changed the state. This event is how wsproto reports a wrong frame.
            self._close_code = event.code
            self._on_fault(malformed(f"its WebSocket has a malformed frame ({event.reason})"))

    def _answer_ping(self) -> None:
        """Answers only the latest ping, once all else is sent, so that a client that does not read costs no memory."""
        if self._pong is not None and not self._unsent and self._frames.state is ConnectionState.OPEN:
            self._send(self._pong)
            self._pong = None

    def _send(self, *events: Event) -> None:
        self._unsent = self._carrier.write(b"".join(map(self._frames.send, events)))

    def _update_reading(self) -> None:
        self._carrier.set_reading(self._is_reading and not self._is_behind and not self._has_ended)

    def _end(self) -> None:
        if not self._has_ended:
            self._has_ended = True
            self._update_reading()
            self.receiver.on_end()
