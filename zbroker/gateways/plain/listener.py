"""Receives the plain port's requests on a ZeroMQ ROUTER socket, and sends the replies back.

libzmq accepts connections and buffers whole messages by itself, so a faulty client could fill the port's memory or its
file descriptors. `on_tick` therefore watches both, with the same classes as a node's ports, and closes connections. If
the memory stays exceeded and there is no connection to close, the port ends.

A ROUTER addresses each reply by the client's routing id. A client that chooses its own id could get another's replies,
so its requests are refused. The exception is a port without keys, which takes an id that is long enough to be random.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from functools import partial

import zmq

from zbroker.base.log_limits import LogLimiter
from zbroker.base.system import sockets
from zbroker.base.zmq_calls import MORE, NOBLOCK, send
from zbroker.core.broker.interfaces import ReportEvent
from zbroker.errors import InvalidRequest, NotReady, Overloaded
from zbroker.gateways.plain.answers import Respond, open_bytes_max
from zbroker.gateways.plain.replies import Frames, refusal
from zbroker.gateways.plain.requests import FRAMES_MAX, SMALL_REQUEST_BYTES, envelope_length, too_large
from zbroker.gateways.plain.strangers import Strangers
from zbroker.gateways.reading.tables import TABLES_BYTES_MAX
from zbroker.node.limits import descriptors
from zbroker.node.limits.connection_limiter import ConnectionLimiter, close_connection
from zbroker.node.limits.long_messages import LongMessages
from zbroker.node.limits.memory import MemoryGuard
from zbroker.node.listeners import acceptor, routing_ids
from zbroker.node.listeners.zap import HANDSHAKE_MS, KEY_SIZE, REQUESTS, ZapHandler
from zbroker.protocol.frame_size import DEFAULT_FRAME
from zbroker.shared.security.keys import KeyFile

CLIENTS_MAX = 10_000
REQUESTS_A_TURN = 128
FRAMES_A_TURN = 5000
REPORT_MS = 60_000
REPLIES_MAX = 1000
"""Replies that may wait for one client before more are dropped."""
_OPTIONS = {
    zmq.LINGER: 0,
    zmq.SNDHWM: REPLIES_MAX,
    zmq.RCVHWM: 0,  # libzmq can abort if this queue is full; `MemoryGuard` bounds it instead
    zmq.HANDSHAKE_IVL: HANDSHAKE_MS,
    # Not every library knows ZMTP's pings, so TCP finds the clients that are gone.
    zmq.TCP_KEEPALIVE: 1,
    zmq.TCP_KEEPALIVE_IDLE: 30,
    zmq.TCP_KEEPALIVE_INTVL: 10,
    zmq.TCP_KEEPALIVE_CNT: 3,
}
_NO_LIMIT = "no node has told this port yet how large a request may be; repeat the request"
_CHOSEN_ID = "with a routing id of its own, a client could get another client's replies; leave ZMQ_ROUTING_ID unset"


class Listener:
    """Receives requests, and sends their replies. With a `key`, it speaks CURVE.

    Args:
        on_request: takes the caller's public key, if any, the request's frames, and the way back.
    """

    def __init__(
        self,
        server_socket: socket.socket,
        key: KeyFile | None,
        on_request: Callable[[str, Frames, Respond], None],
        report: ReportEvent,
    ) -> None:
        self._has_keys = key is not None
        self._on_request = on_request
        self._loop = asyncio.get_running_loop()
        self._replies: list[Frames] = []
        self._is_woken = False
        self._request_max = DEFAULT_FRAME
        self._is_limit_known = False
        self._report = report
        self._log_limiter = LogLimiter(REPORT_MS)
        self._memory = MemoryGuard(open_bytes_max(self._request_max) + TABLES_BYTES_MAX)
        allowance = descriptors.set_limit(CLIENTS_MAX, lambda *_, **__: None)  # the node has warned of a low limit
        self._limiter = ConnectionLimiter(
            [server_socket.getsockname()[1]],
            allowance,
            lambda paused: sockets.set_paused(server_socket, paused=paused),
            report,
        )
        self._long_messages = LongMessages(self._limiter.list_connections)
        routing_ids.randomize()
        self._context = zmq.Context()
        self.zap = ZapHandler(self._context, key)
        self._router = self._context.socket(zmq.ROUTER)
        for option, value in _OPTIONS.items():
            self._router.set(option, value)
        self._ids = routing_ids.RoutingIds(self._router, self.zap)
        self._strangers = Strangers(self._router, server_socket.getsockname()[1], report, has_keys=self._has_keys)
        server_socket.setblocking(False)
        sockets.set_paused(server_socket, paused=False)  # the previous process may have left it paused
        acceptor.attach(self._router, server_socket, REQUESTS, key)
        self._strangers.on_bound()
        self._loop.add_reader(self._router.fileno(), self._wake)
        self._loop.add_reader(self.zap.socket.fileno(), self._admit)
        self._wake()

    def close(self) -> None:
        """Closes all connections."""
        self._loop.remove_reader(self._router.fileno())
        self._loop.remove_reader(self.zap.socket.fileno())
        self._strangers.close()
        self._context.destroy(linger=0)

    def set_request_max(self, size: int) -> None:
        """Sets the bytes of the largest request, which the nodes' limits decide."""
        self._request_max = size
        self._is_limit_known = True
        self._memory.set_limit(open_bytes_max(size) + TABLES_BYTES_MAX)

    def on_tick(self, now: int) -> None:
        """Keeps the limits; `now` is monotonic, in ms. Raises `Overloaded` if only a restart can free the memory."""
        self.zap.on_tick(now)
        self.zap.recent.clear()
        self._admit()
        self._limiter.enforce_limit(now)
        if self._has_keys and self._memory.has_grown() and self._limiter.close_strangers(now):
            self._memory.on_strangers_closed(now)
        self._close_long_senders(now)
        if self._memory.is_exceeded(now):
            match self._limiter.close_fastest():
                case "ended":
                    self._memory.pause(now)
                case "nobody":
                    raise Overloaded(
                        f"the plain port holds {self._memory.used() >> 20} MiB, and ends to free them; look for a "
                        "client that does not read its replies"
                    )

    def _close_long_senders(self, now: int) -> None:
        """Closes the connections whose request is too long to wait for its end and answer it."""
        for connection in self._long_messages.find(self._memory.used(), 2 * self._request_max):
            close_connection(connection)
            self._memory.pause(now)
            if self._log_limiter.admits(now=now):
                peer = connection.address.removeprefix("::ffff:")
                self._report("request_too_large", peer=peer, limit=self._request_max)

    def _admit(self) -> None:
        self.zap.answer_requests(CLIENTS_MAX)

    def _wake(self) -> None:
        if not self._is_woken:
            self._is_woken = True
            self._loop.call_soon(self._turn)

    def _reply(self, envelope: Frames, frames: Frames) -> None:
        """Holds a reply until the turn ends. Sent one by one, each reply would wake libzmq's thread."""
        self._replies.append(envelope + frames)
        self._wake()

    def _turn(self) -> None:
        """Sends, and then reads: the descriptor signals only new events, and a send may swallow the signal."""
        self._is_woken = False
        router = self._router
        if router.closed:
            return
        for *frames, last in self._replies:
            for frame in frames:
                send(router, frame, MORE)
            send(router, last, NOBLOCK)
        self._replies.clear()
        received = 0
        for _ in range(REQUESTS_A_TURN):
            try:
                sender = router.recv(NOBLOCK)
            except zmq.Again:
                return
            received += self._receive(sender)
            if received > FRAMES_A_TURN:
                break
        self._wake()

    def _receive(self, sender: bytes) -> int:
        """Reads the rest of a message, and passes it on. Returns the number of its frames."""
        receive = self._router.recv
        frames: Frames = []
        size = 0
        more = True
        while more:
            frame = receive(NOBLOCK, copy=False)
            more = frame.more
            size += len(frame)
            # One frame too many is enough to refuse the request.
            if len(frames) <= FRAMES_MAX and size <= self._request_max:
                frames.append(frame.bytes)
        if watched := self._long_messages.watched:
            watched.pop(int(frame.get(zmq.SRCFD)), None)
        split = envelope_length(frames)
        respond = partial(self._reply, [sender, *frames[:split]])
        if size > SMALL_REQUEST_BYTES and not self._is_limit_known:
            respond(refusal(NotReady(_NO_LIMIT)))
        elif size > self._request_max:
            respond(refusal(too_large(size, self._request_max)))
        elif self._ids.was_issued(sender) or (not self._has_keys and len(sender) >= routing_ids.RANDOM_ID_MIN):
            key = str(frame.get("User-Id"))[:KEY_SIZE] if self._has_keys else ""
            self._on_request(key, frames[split:], respond)
        else:
            respond(refusal(InvalidRequest(_CHOSEN_ID)))
        return len(frames)
