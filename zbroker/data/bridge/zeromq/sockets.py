"""Opens and watches a bridge's own ZeroMQ socket, and converts between a message's frames and a record.

A message with one frame is a value without a key. Otherwise the first frame is the key, the second is the value, and
further frames become headers.

ZeroMQ reports no error if nobody listens at an address, or if the peer has the wrong socket type. A mistyped bridge
would just stay silent. So `BridgeSocket` reads the socket's monitor events, and warns of both. The events also name the
open connections, which shows whether a large message is still moving over a slow link.
"""

from __future__ import annotations

import contextlib
import errno
import os
import socket as plain
import stat
import struct
from collections.abc import Mapping, Sequence
from math import inf
from time import monotonic, sleep
from typing import TYPE_CHECKING

import zmq

from zbroker.base.system.unix_sockets import connections_at, has_unread
from zbroker.base.tcp_progress import TcpProgress
from zbroker.base.wait_reasons import Reason
from zbroker.base.zmq_calls import POLLIN, poll
from zbroker.client.lasting_warning import REMIND_S
from zbroker.data.bridge.endpoint import TICK_S, BridgeError, BridgeRun
from zbroker.data.bridge.reasons import place_of
from zbroker.data.bridge.settings import HWM, PEERS, BridgeSettings
from zbroker.formats.message_parts import FRAME_HEADER, further_parts

if TYPE_CHECKING:
    from zbroker.client.records import Headers, Record

KEEP_ALIVE = {zmq.TCP_KEEPALIVE: 1, zmq.TCP_KEEPALIVE_IDLE: 10, zmq.TCP_KEEPALIVE_INTVL: 5, zmq.TCP_KEEPALIVE_CNT: 3}
"""A silent peer that has lost its power is given up after 25 seconds."""
OPENINGS = zmq.EVENT_CONNECTED | zmq.EVENT_ACCEPTED
EVENTS = OPENINGS | zmq.EVENT_HANDSHAKE_SUCCEEDED | zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED
LINGER_MAX_S = 2_000_000
"""In milliseconds it has to fit into 31 bits."""
GIVEN_UP_S = 1.0
"""After an ordinary end of a connection, libzmq announces its next attempt at once."""
FAILED_HANDSHAKES = 5
"""So many in a row are no coincidence. A single one may meet a program that is ending."""
_EVENT = struct.Struct("=HI")
"""An event's number and value. For the start and the end of a connection, the value is its descriptor."""


def split_frames(frames: list[bytes]) -> tuple[bytes | None, bytes, Headers]:
    """The key, the value and the headers of a message."""
    if len(frames) == 1:
        return None, frames[0], ()
    headers = []
    for frame in frames[2:]:  # a comprehension is a call in Python 3.11
        headers.append((FRAME_HEADER, frame))
    return frames[0], frames[1], tuple(headers)


def frames_of(record: Record) -> list[bytes]:
    """The reverse of `split_frames`."""
    frames = [record.key or b"", record.value or b""]
    if record.headers:
        frames += further_parts(record.headers)
    return frames if record.key is not None or len(frames) > 2 else frames[1:]


def property_of(frame: zmq.Frame, name: str) -> str:
    """Returns a property of a frame's connection; nothing if it has none. `__fd` is what `ZMQ_SRCFD` reads."""
    try:
        return str(frame[name])
    except zmq.ZMQError:
        return ""


class BridgeSocket:
    """A socket in a context of its own, since only the end of a context tells when its messages have left."""

    def __init__(
        self, job: BridgeRun, kind: int, options: dict[int, int] | None = None, prefixes: Sequence[bytes] = ()
    ) -> None:
        """Binds or connects. A SUB gets its `prefixes` first, so that they arrive together. Raises `BridgeError`."""
        self._job, settings = job, job.settings
        self._connections: dict[int, TcpProgress] = {}
        self._greeting: list[int] = []
        """The descriptors of the connections whose handshake is not over."""
        self._failed_handshakes = 0
        """How many there were since the last handshake that succeeded."""
        self._has_had_peer = False
        self._watch_at = -inf
        self._event, self._event_at = int(zmq.EVENT_CONNECT_RETRIED), monotonic()
        self._address = address = settings.outside.address
        self._context = zmq.Context()
        self.socket: zmq.Socket[bytes] = self._context.socket(kind)
        self.socket.monitor("inproc://events", EVENTS)
        self._monitor: zmq.Socket[bytes] = self._context.socket(zmq.PAIR)
        self._monitor.set(zmq.RCVHWM, 0)  # a full queue of events would block libzmq's thread
        self._monitor.connect("inproc://events")
        hwm = settings.hwm or HWM
        # With IPV6 a name would stand for its IPv6 address, on which most programs do not listen.
        common = {zmq.LINGER: 0, zmq.SNDHWM: hwm, zmq.RCVHWM: hwm, zmq.IPV6: int(address.startswith("tcp://["))}
        try:
            for option, value in (common | KEEP_ALIVE | (options or {})).items():
                self.socket.set(option, value)
            for prefix in prefixes:
                self.socket.subscribe(prefix)
            if settings.bind:
                self._bind(address)
            else:
                self.socket.connect(address)
        except (zmq.ZMQError, OSError) as error:
            self.close()
            raise BridgeError(_explain(settings, error.errno or 0)) from None

    def _bind(self, address: str) -> None:
        # With a domain, libzmq refuses ZMTP 1.0 and 2.0, for which it would take a web page's request. Without a
        # handler for the domain it lets every other peer in.
        self.socket.set(zmq.ZAP_DOMAIN, b"bridge")
        if address.startswith("ipc://"):
            _check_unused(address.removeprefix("ipc://"))
        self.socket.bind(address.replace("tcp://localhost:", "tcp://127.0.0.1:"))

    def watch(self) -> None:
        """Warns of a peer that is missing or of the wrong kind. Looks once in a tick, however often it is called."""
        now = monotonic()
        if now >= self._watch_at:
            self._watch_at = now + TICK_S
            self._read_events()
            if not self._job.settings.bind:
                self._watch_listener()

    def connections(self) -> Mapping[int, object]:
        """Returns a token for each open connection, by its descriptor. Descriptors are reused, and tokens are not."""
        self._read_events()
        return self._connections

    @property
    def has_peer(self) -> bool:
        """Whether a connection is past its handshake."""
        return len(self.connections()) > len(self._greeting)

    def _read_events(self) -> None:
        while poll([(self._monitor, POLLIN)], 0):
            event, descriptor = _EVENT.unpack(self._monitor.recv_multipart()[0])
            if event & OPENINGS:
                self._connections[descriptor] = TcpProgress(descriptor)
                self._greeting.append(descriptor)
                continue
            if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                self._on_greeted()
            elif event == zmq.EVENT_DISCONNECTED:
                self._on_disconnected(descriptor)
            self._note_event(event)

    def on_handshake(self) -> None:
        """Notes a handshake that the owner of a STREAM socket has made itself."""
        self._read_events()
        self._on_greeted()
        self._note_event(int(zmq.EVENT_HANDSHAKE_SUCCEEDED))

    def _note_event(self, event: int) -> None:
        if event != self._event:
            self._event = event
            self._event_at = monotonic()

    def _on_greeted(self) -> None:
        del self._greeting[-1:]  # libzmq does not say whose it is
        self._has_had_peer = True
        self._failed_handshakes = 0
        self._job.waits.on_success("peer")
        self._job.waits.on_success("kind")

    def _on_disconnected(self, descriptor: int) -> None:
        self._connections.pop(descriptor, None)
        if descriptor not in self._greeting:
            return
        self._greeting.remove(descriptor)
        self._failed_handshakes += 1
        settings = self._job.settings
        peer = PEERS[settings.outside.kind].upper()
        if settings.bind:  # libzmq gives no reason for a wrong socket type or version
            self._job.warn_seldom(
                "kind",
                f"a program connected to {self._address} and was turned away, or left during the handshake; the "
                f"bridge requires a {peer} without a password or key that speaks ZMTP 3, as libzmq 4 does. An older "
                "program has to bind, and the bridge to connect",
            )
        elif self._failed_handshakes >= FAILED_HANDSHAKES:
            self._job.note_waiting(
                "kind",
                f"what listens at {self._address} is no {peer}, or hangs up at once; the bridge keeps trying",
                grace_s=0,
                reason=Reason("wrong_socket", place_of(settings.outside)),
            )

    def _watch_listener(self) -> None:
        """Connects again after a peer of the wrong kind, where libzmq gives up in silence."""
        age, settings = monotonic() - self._event_at, self._job.settings
        peer = PEERS[settings.outside.kind].upper()
        if self._event == zmq.EVENT_DISCONNECTED and age >= GIVEN_UP_S:
            self._job.note_waiting(
                "kind",
                f"what listens at {self._address} is no {peer}; the bridge keeps trying",
                grace_s=0,
                reason=Reason("wrong_socket", place_of(settings.outside)),
            )
            with contextlib.suppress(zmq.ZMQError):  # libzmq may have forgotten the address
                self.socket.disconnect(self._address)
            self.socket.connect(self._address)
            self._event, self._event_at = int(zmq.EVENT_CONNECT_RETRIED), monotonic()
        elif self._event == zmq.EVENT_CONNECT_RETRIED and age >= settings.timeout:
            advice = "The program has stopped, or cannot be reached"
            if not self._has_had_peer:
                advice = "Start the program. If it runs and connects too, add --bind"
            sentence = f"no {peer} listens at {self._address}; the bridge keeps trying. {advice}"
            if settings.source.kind == "topic":  # a sink waits only while a write is due, which its reader notes
                self._job.warn_seldom("peer", sentence, REMIND_S)
            else:
                self._job.note_waiting("peer", sentence, reason=Reason("no_connection", place_of(settings.outside)))

    @property
    def moved_at(self) -> float:
        """The monotonic time at which a TCP connection last carried data, in either direction."""
        self._read_events()
        moved_at = -inf
        for connection in self._connections.values():
            connection.update(monotonic())
            moved_at = max(moved_at, connection.sent_at, connection.received_at)
        return moved_at

    def drain(self) -> bool:
        """Closes the socket once its queue is sent, or at the job's deadline. Returns whether it was sent."""
        job = self._job
        # The time to linger cannot be changed once the socket is closed, so a deadline that moves is waited out here.
        while monotonic() < job.deadline < inf:
            job.note_progress(self.moved_at)
            if not any(connection.is_sending for connection in self._connections.values()):
                break
            sleep(TICK_S)
        return self.close(min(max(job.deadline - monotonic(), TICK_S), LINGER_MAX_S))

    def close(self, linger: float = 0.0) -> bool:
        """Gives queued messages so many seconds to leave. Returns whether they needed less."""
        deadline = monotonic() + linger - 0.002  # libzmq's clock counts whole milliseconds
        # Over ipc, a peer whose queue is full drops what it has not read once the connection ends.
        with contextlib.ExitStack() as stack:
            is_local = linger and self._address.startswith("ipc://")
            connections = connections_at(self._address.removeprefix("ipc://")) if is_local else ()
            held = [stack.enter_context(one) for one in connections]
            self.socket.monitor(None, 0)
            self._monitor.close(0)
            self.socket.close(int(linger * 1000))
            self._context.term()
            while monotonic() < deadline and any(map(has_unread, held)):
                sleep(0.01)
        return monotonic() < deadline


def _check_unused(path: str) -> None:
    """libzmq deletes whatever has the path, be it a file or the socket of a running program."""
    if not os.path.exists(path):
        return
    if not stat.S_ISSOCK(os.stat(path).st_mode):
        raise OSError(errno.EEXIST, path)
    with plain.socket(plain.AF_UNIX) as probe:
        probe.setblocking(False)
        if probe.connect_ex(path) != errno.ECONNREFUSED:
            raise OSError(errno.EADDRINUSE, path)


def _explain(settings: BridgeSettings, number: int) -> str:
    address, kind = settings.outside.address, settings.outside.kind
    if not settings.bind:
        return f"cannot connect to {address}: {zmq.strerror(number)}"
    advice = {
        errno.EADDRINUSE: (
            f"; stop the device or bridge whose {kind.upper()} has that address, or choose another address. "
            f"Only if your program's {PEERS[kind].upper()} binds it, leave out --bind"
        ),
        errno.EADDRNOTAVAIL: "; name an IP address of this machine, or leave out --bind",
        errno.ENODEV: "; name an IP address of this machine, or leave out --bind",
        errno.EEXIST: "; choose another path",
    }
    return f"cannot bind to {address}: {zmq.strerror(number)}{advice.get(number, '')}"
