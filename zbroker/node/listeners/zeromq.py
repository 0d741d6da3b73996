"""Connects the broker to its clients: receives their requests, and sends replies and pushes, through two sockets.

A ROUTER on the base port carries requests and replies. An XPUB on the next port pushes committed batches to
subscribers, under a *subject* that names the partition. The listener also limits the number of clients, and tracks how
many bytes of large replies each client has not read yet, so that the broker can limit its memory.

No call blocks, and a client that does not read never holds up the others. A message that cannot be sent is dropped.
That loses no record: the records are in the log, and clients repeat their requests and fetch what they have missed.
"""

from __future__ import annotations

import os
import socket
import time
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from math import inf

import zmq

from zbroker.base.log_limits import LogLimiter
from zbroker.base.system import sockets
from zbroker.base.system.node_support import HAS_PRODUCTION_NODE
from zbroker.base.zmq_calls import MORE, NOBLOCK, POLLIN, poll, send
from zbroker.core.broker.interfaces import ReportEvent, RequestContext
from zbroker.errors import InvalidRequest, Overloaded, ZBrokerError
from zbroker.node.limits.connection_limiter import Connection, close_connection, inspect_connection
from zbroker.node.limits.flood_guard import FloodGuard
from zbroker.node.listeners import acceptor, bind_address, routing_ids
from zbroker.node.listeners.acceptor import BACKLOG
from zbroker.node.listeners.connection_counter import ConnectionCounter
from zbroker.node.listeners.push_meter import PushMeter
from zbroker.node.listeners.routing_ids import RANDOM_ID_MIN, RoutingIds
from zbroker.node.listeners.subscriptions import Subscriber, Subscriptions
from zbroker.node.listeners.zap import HANDSHAKE_MS, KEY_SIZE, PUSHES, REQUESTS, ZapHandler
from zbroker.protocol import frames as wire
from zbroker.protocol.batch import Buffer
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import ClusterChange, ErrorReply, FetchReply, ProduceReply, Push, Reply
from zbroker.shared.security.keys import KeyFile
from zbroker.shared.topics import FORBIDDEN_TOPIC

REPLIES_MAX = 1000
"""Replies that may wait for one client before more are dropped."""
PUSHES_MAX = 200
"""Pushed messages that may wait for one subscriber before more are dropped; it fetches what it missed."""
PUSHED_BATCH_MAX = 640 << 10
"""Larger batches are announced by a beacon and fetched: so a subscriber that does not read holds 125 MiB at most."""
SUBSCRIPTION_MAX = 1024
"""Bytes of a frame to the XPUB, with room for a handshake. Each byte of a subject costs libzmq 70 bytes."""
SMALL_FRAME = 1024
"""Frames up to this size are copied out of libzmq's buffers: a head, or a batch that is not worth a view."""
COPY_MAX = 128 << 10
"""Bodies up to this size are copied into the message: cheaper than to be told when a larger one is sent."""
CLIENT_IDLE_MS = 60_000
"""How long a silent client counts towards the limit on clients."""
SEEN_EVERY_MS = 1000
"""How often it is noted that a client is not silent."""
KEPT_FRAMES_MAX = wire.ROUTING_FRAMES_MAX + wire.FRAMES_MAX
"""Of a request with more frames, one more is kept: enough to refuse it."""
ADMIT_EVERY = 16
"""How many requests are taken before new connections are looked at again."""
UNREAD_EVERY_S = 0.01
"""Seconds from one look at what all clients have taken to the next: it costs as much as there are clients."""
SUBSCRIBER_WINDOW = 4096
"""The receive buffer of a subscriber's connection, in bytes. It is small, so that `FloodGuard` comes in time."""
SUBJECT_CACHE_MS = 600_000
"""How long the listener remembers who reads a subject, whose topic may have been deleted since."""
CHECK_MS, REPORT_MS = 1000, 60_000
"""How often the listener looks for peers of a wrong kind, and how often it logs the same fault."""
WRONG_CONNECTIONS_MIN = 3
"""How many connections of a wrong type between two looks tell their address from those of other clients."""

_EncodedReply = tuple[RequestContext, bytes, Buffer | None]
_CHOSEN_ID = (
    "the client has chosen its own routing id, and could get the answers to another client's requests with it; "
    f"leave ZMQ_ROUTING_ID (ZMQ_IDENTITY) unset. A cluster without keys also takes {RANDOM_ID_MIN} or more random bytes"
)
_NEVER_PUSHED = (b"__", f"{FORBIDDEN_TOPIC}/".encode())
"""With keys. A subscription to a prefix would get these topics, which no right on a prefix covers."""


class ZmqListener:
    """ROUTER and XPUB of one node, bound; the broker's `Transport`."""

    def __init__(
        self,
        host: str,
        port: int,
        *,
        frame_max: int,
        clients_max: int,
        limited_by: str = "limits: clients",
        backlog: int = BACKLOG,
        key: KeyFile | None = None,
    ) -> None:
        """Binds both sockets.

        Args:
            limited_by: what to change where more clients are to be taken.
            backlog: connections that may wait to be accepted.

        Raises:
            AddressInUse: one of the ports is taken, or the address is not one of this machine's.
        """
        self._key = key
        # libzmq's threads do the encryption.
        self._context = zmq.Context(io_threads=2 if key is not None and (os.cpu_count() or 1) > 2 else 1)
        self._context.set(zmq.MAX_SOCKETS, 1023)
        self._frame_max = frame_max
        self._clients_max = clients_max
        self._limited_by = limited_by
        self._last_request_at: OrderedDict[bytes, int] = OrderedDict()
        self._unread: dict[bytes, deque[tuple[zmq.MessageTracker, int]]] = {}
        self._held: list[_EncodedReply] | None = None
        self._unread_total = 0
        self._unread_updated_at = 0.0
        self.to_poll: set[zmq.Socket[bytes]] = set()
        """Sockets that were sent through or not read to the end, until a poller has looked at them."""
        self.taken = 0
        """How many requests there were when `requests` last found any."""
        self.counters: Counter[str] = Counter()
        """What was dropped and refused, by reason."""
        self.is_known: Callable[[bytes], bool] = bool
        """Whether the node knows what a subject names; set once there is a broker."""
        routing_ids.randomize()
        self._server_sockets: list[socket.socket] = []
        self._connection_counter: ConnectionCounter | None = None
        self._subscriber_counter: ConnectionCounter | None = None
        self._ports = (port, port + 1)
        self._check_at = 0
        self._forget_subjects_at = 0
        self._log_limiter = LogLimiter(REPORT_MS)
        self._closed_subscribers: deque[tuple[Connection, str]] = deque()
        self._flood_guard = FloodGuard(
            port + 1, lambda closed: self._closed_subscribers.append((closed, "it sent a flood of subscriptions"))
        )
        try:
            self.zap = ZapHandler(self._context, key)
            """Asked about each connection to any socket of the context."""
            self.push_meter = PushMeter(port + 1, self.zap.bar_from_pushes)
            self._server_sockets += [bind_address.open_server_socket(host, each, backlog) for each in (port, port + 1)]
            self._server_sockets[1].setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, SUBSCRIBER_WINDOW)
            self.router, self._routing_ids, self._connection_counter = self._open_router()
            self.xpub, self._subscriptions, self._subscriber_counter = self._open_xpub()
        except BaseException:
            self.close(0)
            raise

    @property
    def context(self) -> zmq.Context[zmq.Socket[bytes]]:
        """What the node's other sockets are made in; it ends in `close`."""
        return self._context

    def reopen(self) -> None:
        """Exchanges both sockets: every connection ends, and clients come back by themselves.

        The last resort against connections whose messages never end: libzmq collects their frames without any limit,
        and shows them to nobody. The ports stay listened on meanwhile.

        Raises:
            OSError, zmq.ZMQError: there is nothing left to make the new sockets of; the old ones go on.
        """
        router, ids, counter = self._open_router()
        try:
            self.reopen_pushes()
        except BaseException:
            counter.close()
            router.close(linger=0)
            raise
        if self._connection_counter is not None:
            self._connection_counter.close()
        self.router.close(linger=0)
        self.router, self._routing_ids, self._connection_counter = router, ids, counter
        self._last_request_at.clear()
        self._unread.clear()
        self._unread_total = 0
        self.to_poll.clear()
        self.counters["sockets_reopened"] += 1

    def reopen_pushes(self) -> None:
        """Ends all subscriptions: libzmq cannot end a single one. Subscribers come back, and fetch what they missed.

        Raises as `reopen` does. Nothing is pushed until another call has succeeded.
        """
        old, old_counter = self.xpub, self._subscriber_counter
        if self._subscriptions.offender:
            self.zap.bar_from_pushes(self._subscriptions.offender)
        self._subscriptions.must_end = True
        self.push_meter.clear()
        self.xpub, self._subscriptions, self._subscriber_counter = self._open_xpub()
        if old_counter is not None:
            old_counter.close()
        self.to_poll.discard(old)
        old.close(linger=0)

    @property
    def must_reopen_pushes(self) -> bool:
        """Whether `reopen_pushes` is due."""
        return self._subscriptions.must_end

    def set_paused(self, paused: bool) -> None:
        """Lets no new connections come, or lets them again; those that there are notice nothing."""
        for server_socket in self._server_sockets:
            sockets.set_paused(server_socket, paused=paused)

    def close(self, linger_ms: int) -> None:
        """Sends what is queued for up to `linger_ms`, then closes."""
        for counter in filter(None, (self._connection_counter, self._subscriber_counter)):
            counter.close()
        self._flood_guard.close()
        self._context.destroy(linger=linger_ms)
        for server_socket in self._server_sockets:
            server_socket.close()

    def on_tick(self, now: int, report: ReportEvent) -> None:
        """Logs the peers that were turned away without an answer, since nothing else tells their owners."""
        if now < self._check_at:
            return
        self._check_at = now + CHECK_MS
        self.push_meter.on_tick()
        if now >= self._forget_subjects_at:
            self._forget_subjects_at = now + SUBJECT_CACHE_MS
            self._subscriptions.forget_matches()
            self.push_meter.forget_readers()
        events: list[tuple[str, dict[str, object]]] = []
        while self._closed_subscribers:
            connection, reason = self._closed_subscribers.popleft()
            self.counters["subscribers_closed"] += 1
            events.append(("subscriber_closed", {"peer": connection.address.removeprefix("::ffff:"), "reason": reason}))
        for port, domain, counter in zip(
            self._ports, (REQUESTS, PUSHES), (self._connection_counter, self._subscriber_counter), strict=True
        ):
            if counter is not None and (fault := self._find_fault(counter, domain)):
                events.append(("wrong_socket", {"port": port, **fault}))
        self.zap.recent.clear()
        for event, facts in events:
            if self._log_limiter.admits((event, facts.get("port")), now):
                report(event, **facts)

    def _find_fault(self, counter: ConnectionCounter, domain: bytes) -> dict[str, str]:
        """Which peer fails its handshake, and why. libzmq gives no address: it is the only one, or came most.

        One connection is enough, since the peer stops trying once it has noticed the mismatch before this side.
        """
        counter.count()
        types, mechanisms = counter.wrong_types, counter.wrong_mechanisms
        counter.wrong_types = counter.wrong_mechanisms = 0
        recent, peer = self.zap.recent[domain], "a program"
        address, connections = max(recent.items(), key=lambda item: item[1], default=("", 0))
        is_repeated = min(types, connections) >= WRONG_CONNECTIONS_MIN
        if is_repeated or (types and recent and self._key is None):
            expected = "DEALER or REQ" if domain == REQUESTS else "SUB"
            fault = f"with a socket such as PUSH or PUB, where it takes {expected}"
            if is_repeated or len(recent) == 1:
                peer += f" at {address}"
        elif mechanisms:  # such a peer notices it too, and does not try again
            fault = "with a key, and this cluster has none"
        elif types and self._key is not None:
            fault = "without this cluster's key, as a plain PUSH or PUB does"
        else:
            return {}
        return {"peer": peer, "fault": fault}

    # Receiving ---

    def admit(self, limit: int) -> None:
        """Lets up to `limit` new connections in, to whichever of the context's sockets."""
        count = self.zap.answer_requests(limit)
        if count and self._subscriber_counter is not None:
            self._subscriber_counter.count()  # a new subscriber is watched from now on
        if count == limit:
            self.to_poll.add(self.zap.socket)

    def requests(self, limit: int, now: int, until_ns: float = inf) -> Iterator[tuple[bytes, list[Frame], str]]:
        """Up to `limit` requests that have arrived: the routing id, the other frames, and the public key.

        Args:
            until_ns: `time.monotonic_ns` after which no further one is taken.
        """
        receive, seen, key = self.router.recv, self._last_request_at, ""
        for number in range(1, limit + 1):
            if not number % ADMIT_EVERY and poll([(self.zap.socket, POLLIN)], 0):
                # A busy node takes milliseconds for a turn, and a new client would wait for two: to be let in, and
                # for its first reply.
                self.admit(ADMIT_EVERY)
            try:
                client = receive(NOBLOCK)
            except zmq.Again:
                return
            self.taken = number
            frames: list[Frame] = []
            more = True
            while more:
                frame = receive(NOBLOCK, copy=False)
                more = frame.more
                if len(frames) <= KEPT_FRAMES_MAX:
                    # A batch is stamped where libzmq received it, and sent on to subscribers from there.
                    frames.append(frame.bytes if len(frame) <= SMALL_FRAME else frame.buffer)
            if self._key is not None:
                key = str(frame.get("User-Id"))[:KEY_SIZE]
            if client in seen and now - seen[client] < SEEN_EVERY_MS:
                refusal = None
            elif self._key is None or (key not in self._key.cluster and self.zap.knows(key)):
                refusal = self._check_client(client, now)
            else:  # a removed user's connections take nobody's place, and the cluster's key always gets in
                refusal = self._check_routing_id(client)
            if refusal is None:
                if (counter := self._connection_counter) is not None and client not in counter.addresses:
                    counter.identify(client, frame)
                yield client, frames, key
            else:
                self._reject(client, frames, refusal)
            if number == 1 < limit and not poll([(self.router, POLLIN)], 0):  # cheaper than `zmq.Again`
                self.to_poll.discard(self.router)
                return
            if time.monotonic_ns() > until_ns:
                break
        self.to_poll.add(self.router)

    def subscriptions(
        self, limit: int, allows: Callable[[str, bytes], bool] = lambda *_: False, until_ns: float = inf
    ) -> Iterator[bytes]:
        """Subjects that were newly subscribed to. With keys, `allows` decides on each public key and subject."""
        yield from self._subscriptions.read(limit, allows, until_ns)
        while self._subscriptions.surplus:
            self._close_subscriber(*self._subscriptions.surplus.pop())

    @property
    def has_more_subscriptions(self) -> bool:
        """Whether `subscriptions` has stopped at a limit. The remaining work does not make the socket readable."""
        return self._subscriptions.has_more

    # The broker's Transport ---

    def reply(self, to: RequestContext, message: Reply, body: Buffer | None = None) -> None:
        """Sends a reply, or drops it where the client is gone or does not read."""
        if self._held is not None and type(message) is ProduceReply:
            self._held.append((to, wire.encode(message), None))
            return
        if self._key is not None and isinstance(message, FetchReply):
            message.body_crc = wire.body_crc(body)
        self.send_acknowledgements()
        self._send_replies(((to, wire.encode(message), body),))

    def hold_acknowledgements(self) -> None:
        """From now on, the replies to producers wait for `send_acknowledgements`, or for another reply.

        Sent one by one between other work, each would wake libzmq's thread, which costs more than all that work.
        """
        self._held = []

    def send_acknowledgements(self) -> None:
        """Sends the replies to producers that `hold_acknowledgements` has kept back."""
        if self._held:
            self._send_replies(self._held)
            self._held.clear()

    def _send_replies(self, replies: Iterable[_EncodedReply]) -> None:
        router = self.router
        self.to_poll.add(router)
        for to, head, body in replies:
            try:
                send(router, to.client, MORE)
                for frame in to.envelope:
                    send(router, frame, MORE)
                send(router, head, NOBLOCK if body is None else MORE)
                if body is not None and len(body) <= COPY_MAX:
                    send(router, body, NOBLOCK)
                elif body is not None:
                    self._send_large(to.client, body)
            except zmq.Again:
                self.counters["replies_dropped_slow"] += 1
            except zmq.ZMQError as error:
                if error.errno != zmq.EHOSTUNREACH:
                    raise
                self.counters["replies_dropped_gone"] += 1
                self._forget(to.client)

    def publish(self, subject: bytes, head: Push | ClusterChange, batch: Buffer | None = None) -> None:
        """Pushes to those who subscribed; those who do not read miss it."""
        if self._key is not None and (subject.startswith(_NEVER_PUSHED) or not self._subscriptions.is_safe):
            return  # the empty prefix of a user who may read `*` would match an internal topic too
        if self._key is not None and isinstance(head, Push):
            head.body_crc = wire.body_crc(None if batch is None or len(batch) > PUSHED_BATCH_MAX else batch)
        xpub = self.xpub
        self.to_poll.add(xpub)
        send(xpub, subject, MORE)
        if batch is None or len(batch) > PUSHED_BATCH_MAX:
            send(xpub, wire.encode(head), NOBLOCK)
            return
        if self.push_meter.subscribers:
            self.push_meter.on_push(subject, len(batch))
        send(xpub, wire.encode(head), MORE)
        received: object = getattr(batch, "obj", None)
        if isinstance(received, zmq.Frame):
            xpub.send(received, NOBLOCK, copy=False)
        else:
            send(xpub, batch, NOBLOCK)

    def has_subscribers(self, subject: bytes) -> bool:
        """Whether anybody subscribed to the subject or a prefix of it."""
        return self._subscriptions.match(subject)

    def unread_bytes(self, client: bytes | None) -> int:
        """Bytes of chunks that a client, or (None) all together, have yet to take."""
        if client is None:
            self._update_all_unread()
            return self._unread_total
        return self._update_unread(client)

    @property
    def speaking_clients(self) -> int:
        """How many connections have sent a request. Cheaper than `client_count`."""
        return len(self._last_request_at)

    def client_count(self) -> int:
        """How many clients are connected."""
        return 0 if self._connection_counter is None else self._connection_counter.count()

    def client_addresses(self) -> dict[bytes, str]:
        """The IP address of each client that has sent a request."""
        return {} if self._connection_counter is None else self._connection_counter.addresses

    def subscription_count(self) -> int:
        """How many subscriptions there are."""
        return self._subscriptions.counts.total()

    # Within ---

    def _close_subscriber(self, subscriber: Subscriber, reason: str) -> None:
        if self._key is not None and subscriber.size > wire.SUBSCRIBER_BYTES_MAX:
            self.zap.bar_from_pushes(subscriber.user_id[:KEY_SIZE])
        connection = inspect_connection(subscriber.fd, self._ports[1:])
        if connection is None or 0 < connection.received < subscriber.sent // 8:
            return  # it has ended already, and the descriptor may be another's
        close_connection(connection)
        if connection.received:  # else the system has no such count, and it may have been another
            self._subscriptions.on_closed(subscriber)
        self._closed_subscribers.append((connection, reason))

    def _send_large(self, client: bytes, body: Buffer) -> None:
        """Sends a body without copying it, and notes how much the client has yet to take."""
        tracker = self.router.send(body, NOBLOCK, copy=False, track=True)
        assert tracker is not None
        self._unread.setdefault(client, deque()).append((tracker, len(body)))
        self._unread_total += len(body)

    def _update_unread(self, client: bytes) -> int:
        """Strikes off what a client has taken, or will never take; answers what is left."""
        unread = self._unread.get(client)
        if unread is None:
            return 0
        while unread and unread[0][0].done:
            self._unread_total -= unread.popleft()[1]
        if not unread:
            del self._unread[client]
        return sum(size for _, size in unread)

    def _update_all_unread(self) -> None:
        """Also of those who ask for nothing more: a client that is gone must not count for ever."""
        if time.monotonic() >= self._unread_updated_at + UNREAD_EVERY_S:
            for client in list(self._unread):
                self._update_unread(client)
            self._unread_updated_at = time.monotonic()

    def _check_routing_id(self, client: bytes) -> ZBrokerError | None:
        if self._routing_ids.was_issued(client) or (self._key is None and len(client) >= RANDOM_ID_MIN):
            return None
        self.counters["routing_ids_refused"] += 1
        return InvalidRequest(_CHOSEN_ID)

    def _check_client(self, client: bytes, now: int) -> ZBrokerError | None:
        """Why a client's requests are not taken; None where they are, and then it counts as one that spoke."""
        seen = self._last_request_at
        if client not in seen:
            if refusal := self._check_routing_id(client):
                return refusal
            self.client_count()  # those that have hung up leave their places
            if len(seen) >= self._clients_max:
                # Silent ones make room.
                oldest, last = next(iter(seen.items()))
                if now - last < CLIENT_IDLE_MS:
                    self.counters["clients_refused"] += 1
                    return Overloaded(
                        f"{self._clients_max} clients are connected, and the node takes no more ({self._limited_by})"
                    )
                del seen[oldest]
        seen[client] = now
        seen.move_to_end(client)
        return None

    def _reject(self, client: bytes, frames: list[Frame], error: ZBrokerError) -> None:
        envelope = wire.envelope_of(frames)
        to = RequestContext(client, envelope, wire.correlation_id(frames[len(envelope)]) if frames else 0)
        self.reply(to, ErrorReply(id=to.id, code=error.code, message=error.message, hint=error.hint))

    def _forget(self, client: bytes) -> None:
        self._last_request_at.pop(client, None)
        self._unread_total -= sum(size for _, size in self._unread.pop(client, ()))

    def _open_router(self) -> tuple[zmq.Socket[bytes], RoutingIds, ConnectionCounter]:
        router = self._context.socket(zmq.ROUTER)
        counter: ConnectionCounter | None = None
        try:
            router.set(zmq.ROUTER_MANDATORY, 1)
            router.set(zmq.SNDHWM, REPLIES_MAX)
            ids = RoutingIds(router, self.zap)
            counter = ConnectionCounter(
                router, on_gone=lambda client: self._last_request_at.pop(client, None), curve=self._key is not None
            )
            self._bind(router, self._server_sockets[0])
        except BaseException:
            if counter is not None:
                counter.close()
            router.close(linger=0)
            raise
        return router, ids, counter

    def _open_xpub(self) -> tuple[zmq.Socket[bytes], Subscriptions, ConnectionCounter]:
        xpub = self._context.socket(zmq.XPUB)
        counter: ConnectionCounter | None = None
        try:
            subscriptions = Subscriptions(
                xpub, manual=self._key is not None, is_known=lambda one: self.is_known(one), meter=self.push_meter
            )
            xpub.set(zmq.SNDHWM, PUSHES_MAX)
            counter = ConnectionCounter(xpub, self._flood_guard.watch, curve=self._key is not None)
            self._bind(xpub, self._server_sockets[1])
        except BaseException:
            if counter is not None:
                counter.close()
            xpub.close(linger=0)
            raise
        return xpub, subscriptions, counter

    def _bind(self, zmq_socket: zmq.Socket[bytes], server_socket: socket.socket) -> None:
        zmq_socket.set(zmq.LINGER, 0)
        # Without a limit on what waits to be received: where the queue is full, a connection that sends ZMTP's pings
        # and ends takes the whole process with it (libzmq 4.3.5, an assertion). `MemoryGuard` bounds it instead.
        zmq_socket.set(zmq.RCVHWM, 0)
        zmq_socket.set(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
        if HAS_PRODUCTION_NODE:  # any other has only clients on its own machine, which cannot vanish
            zmq_socket.set(zmq.TCP_MAXRT, 15_000)
        # TCP finds dead clients. libzmq would send its pings also to libraries of ZMTP 3.0, which take a ping for the
        # reply, and the assertion above would end a subscriber whose queue is full.
        zmq_socket.set(zmq.TCP_KEEPALIVE, 1)
        zmq_socket.set(zmq.TCP_KEEPALIVE_IDLE, 5)
        zmq_socket.set(zmq.TCP_KEEPALIVE_INTVL, 5)
        zmq_socket.set(zmq.TCP_KEEPALIVE_CNT, 3)
        domain = PUSHES if zmq_socket.type == zmq.XPUB else REQUESTS
        if domain == PUSHES:
            zmq_socket.set(zmq.MAXMSGSIZE, SUBSCRIPTION_MAX)
        else:
            # What is only a little too large is answered by the broker; what is more ends the connection unread.
            zmq_socket.set(zmq.MAXMSGSIZE, 2 * self._frame_max)
        acceptor.attach(zmq_socket, server_socket, domain, self._key)
