"""Owns a client's ZeroMQ sockets: for each node a DEALER for requests, and a SUB if the client subscribes to pushes.

It runs on the client's thread (`connection`). The pure core leaves *effects* in its `NetworkClient`: messages to send,
connections to close and subscriptions to change. This module carries them out, and passes on what arrives. It never
decides what to send, and never retries. Host names are resolved in threads of their own, never by libzmq. If a name has
several addresses, they are tried one after the other. "Outbox" here is only a socket's queue of unsent messages.

A DEALER is closed when its connection is lost or refused, or when an answer is overdue. The next message opens another,
so that a node which restarts gets nothing that was queued for it before. A socket that cannot be opened (no file
descriptors left, or an invalid address) counts as a lost connection. A SUB reconnects by itself, and is reopened when
its beacons do not arrive, or were not read for long. What it misses is fetched.

The thread waits for the sockets' descriptors, not for the sockets, so that another thread may send meanwhile. A
descriptor signals only new events, and any call on its socket may swallow the signal. So a socket is read until it is
empty, and is queried before the next wait if it was `used` in any other way.

While the application computes, each call that releases the GIL (a large send, a receive, a poll) costs this thread
5 ms. Querying a socket keeps the GIL, so it is queried rather than read in vain.
"""

from __future__ import annotations

import contextlib
import math
import sys
import threading
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from ipaddress import ip_address
from time import monotonic

import zmq
from zmq.utils.garbage import gc as frame_collector

from zbroker.base.dns import has_route, is_numeric, resolve_host
from zbroker.base.gil_send import send_keeping_gil
from zbroker.base.tcp_progress import TcpProgress
from zbroker.base.units import Address
from zbroker.base.zmq_calls import EVENTS, MORE, NOBLOCK, POLLIN, POLLOUT, send
from zbroker.client.logger import log
from zbroker.client.network.context import next_affinity, shared_context
from zbroker.client.network.descriptors import NO_DESCRIPTORS, can_open, is_shortage
from zbroker.client.network.handshakes import Handshakes, Reason, read_mechanism
from zbroker.client.network.loop_handler import LoopHandler, SendOutcome
from zbroker.client.network.monitor import EVENT_STRUCT, close_monitor, open_monitor
from zbroker.client.network.network_client import Body, Disconnect, LinkProgress, SubjectSubscription, Transmit
from zbroker.errors import Forbidden, KeyRefused, ZBrokerError
from zbroker.protocol import frames, messages
from zbroker.shared.security.keys import KeyFile
from zbroker.version import __version__

ZERO_COPY_MIN = 64 * 1024
"""Bytes from which on a frame is not copied."""
MESSAGES_PER_TURN = 200
"""Most messages that are read from one socket in one turn of the loop."""
BEACON_TIMEOUT = 3.0
"""Seconds without a message after which a SUB is reopened. Nodes send a beacon every 0.5 s."""
STALL_MAX = 10.0
"""Seconds without a read after which a SUB is reopened unread. A node that sends ZMTP's pings, as older ones do, resets
a connection after 15 s without an answer. If the queue was full then, libzmq 4.3 aborts the process at a later read."""
HELD_MIN = 2.5
"""A handshake that fails after so many seconds has timed out, as at a node that does not know its users yet."""
SUBJECT_BYTES_MAX = frames.SUBSCRIBER_BYTES_MAX - len(frames.CLUSTER_SUBJECT) - frames.SUBJECT_EXTRA
"""The most bytes of partitions' subjects that are subscribed to at one node.

Further partitions get no pushes, and are fetched instead. If the limit were exceeded, the node would close the SUB each
time it connects, and bar its key.
"""
SEND_HWM = 1000
CONNECT_TIMEOUT = 2000
"""Milliseconds that a node has to accept a connection before the name's next address is tried."""
NODE_DESCRIPTORS = 6
"""For the sockets to one node: the DEALER, the two ends of its monitor, the SUB, and two TCP connections."""
COLLECTOR_DESCRIPTORS = 7
"""For the context that pyzmq starts when the process first sends a frame without copying it."""

_MONITORED_EVENTS = (
    zmq.EVENT_DISCONNECTED | zmq.EVENT_CONNECT_RETRIED | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL | zmq.EVENT_HANDSHAKE_FAILED_AUTH | zmq.EVENT_HANDSHAKE_SUCCEEDED
)  # fmt: skip
_NAMES_KEYS = (messages.HelloReply, messages.MetadataReply)


class ServerSockets:
    """The sockets to one node."""

    def __init__(self, address: Address) -> None:
        self.address = address
        self.addresses: list[str] = []
        """The host's numeric addresses, once resolved."""
        self.address_index = 0
        self.dealer: zmq.Socket[bytes] | None = None
        self.monitor: zmq.Socket[bytes] | None = None
        self.progress: TcpProgress | None = None
        """Of the DEALER's connection, once that is made."""
        self.sub: zmq.Socket[bytes] | None = None
        self.outbox: deque[Transmit] = deque()
        """Messages that the DEALER has not taken yet."""
        self.blocked = False
        """Whether the DEALER is full; its descriptor tells when it takes more."""
        self.subjects: dict[bytes, int] = {}
        """Each with its share of `subject_bytes`."""
        self.subject_bytes = 0
        self.heard_at = 0.0
        self.opened_at = 0.0
        """When the DEALER was opened, for telling a refused connection from a slow one."""


class ClientSockets:
    """The sockets of one client to all nodes.

    Args:
        post: has the client's thread call a function with the time, in its next turn.
    """

    def __init__(
        self,
        handler: LoopHandler,
        name: str,
        post: Callable[[Callable[[float], None]], object],
        sub_rcvhwm: int = 1000,
        key: KeyFile | None = None,
    ) -> None:
        self.descriptors: list[tuple[int, int]] = []
        """What the thread waits for, with the events."""
        self.used: dict[zmq.Socket[bytes], None] = {}
        """Sockets that may have events although their descriptors do not signal it."""
        self._descriptor_of: dict[zmq.Socket[bytes], int] = {}
        self._readers: dict[int, tuple[zmq.Socket[bytes], ServerSockets]] = {}
        self.check_subs_at = 0.0
        """When to call `reopen_silent_subs`; 0 while there is no SUB."""
        self.refusal: KeyRefused | None = None
        """Why the client cannot go on with its key, or without one."""
        self.sent_oneway = False
        """Whether the core may send more at once, since a `oneway` request has left in the last step."""
        self.on_opened: Callable[[int], object] = lambda _descriptor: None
        """Called when a descriptor is added to `descriptors`."""
        self.on_closing: Callable[[int], object] = lambda _descriptor: None
        """Called when a descriptor is removed from `descriptors`, before its socket is closed."""
        self._handshakes = Handshakes(key)
        self._has_warned = False
        handler.network.has_key = key is not None
        handler.network.key_file = key
        handler.network.link_progress = self._link_progress
        self._handler = handler
        self._name = name
        self._post = post
        self._sub_rcvhwm = sub_rcvhwm
        self._context = shared_context()
        self._affinity = next_affinity()
        self._servers: dict[Address, ServerSockets] = {}

    def close(self, linger: int) -> None:
        """Closes all sockets, and waits until they have sent what is queued, for at most `linger` milliseconds."""
        for server in self._servers.values():
            self._close_sub(server)
        self._close_dealers(self._servers.values(), linger)

    def _link_progress(self, address: Address, now: float) -> LinkProgress:
        progress = self._server(address).progress
        if progress is None:
            return LinkProgress()
        progress.update(now)
        return LinkProgress(progress.sent_at, progress.received_at)

    # Reading ---

    def unsignalled(self) -> list[tuple[int, int]]:
        """The descriptors of the `used` sockets that have events, as a poll would return them."""
        found = []
        for sock in self.used:
            descriptor = self._descriptor_of[sock]
            server = self._readers[descriptor][1]
            if int(sock.get(EVENTS)) & (POLLIN | POLLOUT if server.blocked and sock is server.dealer else POLLIN):
                found.append((descriptor, POLLIN))
        self.used.clear()
        return found

    def read(self, descriptor: int, now: float) -> bool:
        """Reads the socket behind a descriptor, if there is one. False if the core needs no step because of it."""
        reader = self._readers.get(descriptor)
        if reader is None:
            return True
        sock, server = reader
        if sock is server.sub:
            return self._read_sub(sock, server, now)
        if sock is server.dealer:
            if server.blocked:
                self._flush_outbox(server, now)
            self._read_dealer(sock, server, now)
        else:
            self.used[sock] = None
            self._read_monitor(sock, server, now)
        return True

    def _read_dealer(
        self, sock: zmq.Socket[bytes], server: ServerSockets, now: float, limit: int = MESSAGES_PER_TURN
    ) -> None:
        network, address = self._handler.network, server.address
        for _ in range(limit):
            parts = _receive(sock) if int(sock.get(EVENTS)) & POLLIN else None
            if not parts:
                return
            try:
                reply = frames.decode_reply(parts[0])
            except ZBrokerError as error:
                log.warning("%s: %s sent what is not a reply: %s", self._name, address, error)
                continue
            body = parts[1] if len(parts) > 1 else None
            if body is not None and frames.has_foreign_body(reply, body):
                self._drop_connection(server, "frames were removed on their way here", now)
                return
            if isinstance(reply, _NAMES_KEYS):
                self._handshakes.on_announced(address, reply.cluster_keys)
            elif isinstance(reply, messages.ErrorReply) and self._on_denied(server, reply, now):
                return
            if reply.id == 0 and isinstance(reply, messages.ErrorReply):
                network.on_heard(address)
                # To the hello. A node that is starting says so to every request too, which is then repeated.
                say = log.debug if frames.from_error_reply(reply).retriable else log.warning
                say("%s: %s refuses: %s", self._name, address, reply.message)
                continue
            network.on_reply(address, reply, body, now)
            if sock.closed:
                return
        self.used[sock] = None

    def _on_denied(self, server: ServerSockets, reply: messages.ErrorReply, now: float) -> bool:
        """Looks at an error for a missing right or a removed key. Returns whether it has closed the connection."""
        if self._handler.network.acts_for_users:
            return False
        if reply.code == Forbidden.code and reply.id not in self._handler.network.requests and not self._has_warned:
            self._has_warned = True  # with `acks="none"`, nobody else would hear of it
            log.warning("%s: %s", self._name, reply.message)
        if reply.code == KeyRefused.code:  # the key file may have a new key by now
            self._handshakes.is_removed = True
            self._drop_connection(server, reply.message, now)
            self._reopen_sub(server, now)
        return reply.code == KeyRefused.code

    def _read_sub(self, sock: zmq.Socket[bytes], server: ServerSockets, now: float) -> bool:
        handler, must_step = self._handler, False
        for _ in range(MESSAGES_PER_TURN):
            if monotonic() - server.heard_at > STALL_MAX:  # not `now`: the process may stand still in this very loop
                self._reopen_sub(server, monotonic())
                return True
            parts = _receive(sock)
            if not parts:
                return must_step
            server.heard_at = now
            try:
                if len(parts) > 1 and parts[0] == frames.CLUSTER_SUBJECT:
                    must_step = True
                    handler.metadata.on_change(frames.decode_cluster_change(parts[1]), now)
                elif len(parts) > 1:
                    push, body = frames.decode_push(parts[1]), parts[2] if len(parts) > 2 else None
                    if push.body_crc < 0 or not frames.has_foreign_body(push, body):
                        must_step |= not handler.on_push(server.address, push, body, now)
            except ZBrokerError as error:
                must_step = True
                log.warning("%s: %s pushed what is not known here: %s", self._name, server.address, error)
            if not int(sock.get(EVENTS)) & POLLIN:
                return must_step
        self.used[sock] = None
        return True

    def _read_monitor(self, sock: zmq.Socket[bytes], server: ServerSockets, now: float) -> None:
        lost, is_closed = None, False
        refusal: Reason | None = None
        for _ in range(MESSAGES_PER_TURN):
            try:
                head, *_ = sock.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                break
            event, value = EVENT_STRUCT.unpack_from(head)
            if event == zmq.EVENT_CONNECTED:
                server.progress = TcpProgress(value)
            elif event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
                if self._handshakes.on_success(server.address):
                    self._reopen_sub(server, now)
            elif event == zmq.EVENT_DISCONNECTED:
                lost = "the connection was lost"
            elif event == zmq.EVENT_CONNECT_RETRIED:
                lost = lost or _why_not_connected(server, now)
            elif event & _MONITORED_EVENTS:
                is_cut = event == zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL  # any gap in the network can cause that
                lost = "the handshake was not finished" if is_cut else "the server does not speak ZeroMQ as expected"
                is_closed = is_cut and now - server.opened_at < HELD_MIN
                if (event, value) == (zmq.EVENT_HANDSHAKE_FAILED_AUTH, 400):
                    refusal = "unknown_key"
                elif value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH:
                    refusal = self._handshakes.mismatch()
        if lost is not None:
            if refusal or not is_closed:
                self._on_failure(server, refusal)
            elif self._handshakes.on_closed(server.address):
                self._look_at_greeting(server)
            if server.dealer is not None:  # the node may have answered before the connection was lost
                self._read_dealer(server.dealer, server, now, sys.maxsize)
            if self.refusal is None:
                self._drop_connection(server, self._handshakes.sentence(server.address) or lost, now)

    def _on_failure(self, server: ServerSockets, refusal: Reason | None = None) -> None:
        self._handshakes.on_failure(server.address, refusal)
        self._check_refusals()

    def _check_refusals(self) -> None:
        if self._handler.outlasts_refused_keys:
            return
        metadata = self._handler.metadata
        self.refusal = self._handshakes.final_error((*metadata.bootstrap_servers, *metadata.addresses()))

    def _look_at_greeting(self, server: ServerSockets) -> None:
        """Finds out, in a thread, why a server closes handshakes."""
        host = server.addresses[server.address_index % len(server.addresses)]

        def on_greeting(mechanism: bytes, _now: float) -> None:
            self._handshakes.on_greeting(server.address, mechanism)
            self._check_refusals()

        def look() -> None:
            self._post(partial(on_greeting, read_mechanism(host, server.address.port)))

        with contextlib.suppress(RuntimeError):  # there are too many threads, or the interpreter exits
            threading.Thread(target=look, name="zbroker-client-greeting", daemon=True).start()

    def _drop_connection(self, server: ServerSockets, reason: str, now: float) -> None:
        """The connection to a node is lost, or could not be made."""
        self._disconnect(server)
        self._handler.network.on_disconnect(server.address, reason, now)

    def _disconnect(self, server: ServerSockets) -> None:
        """Closes the DEALER to a node and drops its queued messages. The next one uses the name's next address."""
        server.address_index += 1
        self._close_dealers([server], 0)
        server.outbox.clear()

    # Effects ---

    def step(self, now: float) -> float:
        """Lets the core decide, and carries out its effects. Returns when the next step is due."""
        handler = self._handler
        network = handler.network
        network.expire_requests(now)
        step_at = handler.step(now)
        refresh_at = handler.metadata.step(now)
        self.sent_oneway = False
        if network.effects:
            self.apply_effects(now)
        if self.check_subs_at and now >= self.check_subs_at:
            self.reopen_silent_subs(now)
        wake_at = self.check_subs_at or math.inf
        for due in (step_at, refresh_at, network.next_deadline()):
            if due is not None and due < wake_at:
                wake_at = due
        return wake_at

    def apply_effects(self, now: float) -> None:
        """Carries out the core's effects."""
        network = self._handler.network
        while network.effects:
            for effect in network.take_effects():
                if isinstance(effect, Transmit):
                    self._transmit(effect, now)
                elif isinstance(effect, Disconnect) and effect.has_failed:
                    self._disconnect(self._server(effect.address))
                    self._on_failure(self._server(effect.address))
                elif isinstance(effect, Disconnect):
                    self._close_dealers([self._server(effect.address)], 0)
                else:
                    self._subscribe(effect, now)

    def send_frames(self, address: Address, head: bytes, body: Body) -> SendOutcome:
        """Sends a request from another thread, while the client's thread sleeps."""
        server = self._servers.get(address)
        if server is None or server.dealer is None or server.outbox or not _send(server.dealer, head, body):
            return "refused"
        self.used[server.dealer] = None  # first, as Ctrl-C may interrupt the query
        if int(server.dealer.get(EVENTS)) & POLLIN:
            return "sent, with messages to read"
        self.used.clear()
        return "sent"

    def _server(self, address: Address) -> ServerSockets:
        server = self._servers.get(address)
        if server is None:
            server = self._servers[address] = ServerSockets(address)
            host = address.host
            if is_numeric(host):
                server.addresses = [host]
        return server

    def _transmit(self, effect: Transmit, now: float) -> None:
        server = self._server(effect.address)
        server.outbox.append(effect)
        if server.dealer is None and self._is_resolved(server):
            self._open_dealer(server)
        self._flush_outbox(server, now)

    def _flush_outbox(self, server: ServerSockets, now: float) -> None:
        """Sends queued messages until the DEALER is full."""
        dealer, outbox = server.dealer, server.outbox
        if dealer is None:
            return
        self.used[dealer] = None
        while outbox:
            effect = outbox[0]
            if not _send(dealer, effect.head, effect.body):
                server.blocked = True
                return
            outbox.popleft()
            if effect.oneway:
                self._handler.network.on_sent(effect.oneway, now)
                self.sent_oneway = True
        server.blocked = False

    def _open_dealer(self, server: ServerSockets) -> None:
        """Opens and connects a DEALER. If that fails, the core learns of it in the next turn of the loop."""
        try:
            self._connect_dealer(server)
        except zmq.ZMQError as error:
            self._close_dealers([server], 0)
            reason = NO_DESCRIPTORS if is_shortage(error) else f"no connection can be opened ({error})"
            self._post(lambda now: self._drop_connection(server, reason, now))

    def _connect_dealer(self, server: ServerSockets) -> None:
        server.opened_at = monotonic()
        server.dealer = dealer = self._context.socket(zmq.DEALER)
        dealer.affinity = self._affinity
        dealer.linger = 0
        dealer.sndhwm = SEND_HWM
        dealer.rcvhwm = 0
        dealer.reconnect_ivl = 100
        dealer.reconnect_ivl_max = 1000
        dealer.connect_timeout = CONNECT_TIMEOUT
        dealer.handshake_ivl = 5000
        dealer.tcp_keepalive = 1
        dealer.ipv6 = True
        self._handshakes.prepare(dealer, server.address)
        server.monitor = open_monitor(dealer, _MONITORED_EVENTS | zmq.EVENT_CONNECTED)
        self._register(dealer, server)
        self._register(server.monitor, server)
        dealer.connect(self._endpoint(server, 0))
        hello = messages.Hello(software=f"zbroker-python {__version__}", client_id=self._name[:255])
        _send(dealer, frames.encode(hello), None)  # fails only if the node has refused already, which the monitor tells

    @staticmethod
    def _endpoint(server: ServerSockets, port_offset: int) -> str:
        host = server.addresses[server.address_index % len(server.addresses)]
        name = f"[{host}]" if ":" in host else host
        return f"tcp://{name}:{server.address.port + port_offset}"

    def _close_dealers(self, servers: Iterable[ServerSockets], linger: int) -> None:
        """Closes DEALERs, and waits until libzmq has sent or dropped their messages. They linger side by side."""
        monitors = []
        for server in servers:
            dealer, monitor = server.dealer, server.monitor
            server.dealer = server.monitor = server.progress = None
            server.blocked = False
            if dealer is not None:
                self._unregister(dealer)
                dealer.close(linger)
            if monitor is not None:
                self._unregister(monitor)
                monitors.append(monitor)
        for monitor in monitors:
            close_monitor(monitor)

    def _register(self, sock: zmq.Socket[bytes], server: ServerSockets) -> None:
        descriptor = self._descriptor_of[sock] = int(sock.get(zmq.FD))
        self._readers[descriptor] = (sock, server)
        self.descriptors.append((descriptor, POLLIN))
        self.used[sock] = None
        self.on_opened(descriptor)

    def _unregister(self, sock: zmq.Socket[bytes]) -> None:
        self.used.pop(sock, None)
        descriptor = self._descriptor_of.pop(sock, None)
        if descriptor is not None:
            del self._readers[descriptor]
            self.descriptors.remove((descriptor, POLLIN))
            self.on_closing(descriptor)

    # Subscriptions ---

    def _subscribe(self, effect: SubjectSubscription, now: float) -> None:
        server = self._server(effect.address)
        if server.sub is not None:
            self.used[server.sub] = None
        if effect.action == "add":
            size = 0 if effect.subject == frames.CLUSTER_SUBJECT else len(effect.subject) + frames.SUBJECT_EXTRA
            if effect.subject not in server.subjects and server.subject_bytes + size <= SUBJECT_BYTES_MAX:
                server.subjects[effect.subject] = size
                server.subject_bytes += size
                if server.sub is not None:
                    server.sub.subscribe(effect.subject)
            if server.sub is None and self._is_resolved(server):
                self._open_sub(server, now)
        elif effect.action == "drop":
            if effect.subject in server.subjects:
                server.subject_bytes -= server.subjects.pop(effect.subject)
                if server.sub is not None:
                    server.sub.unsubscribe(effect.subject)
            if not server.subjects:
                self._close_sub(server)
        else:
            self._reopen_sub(server, now)

    def _reopen_sub(self, server: ServerSockets, now: float) -> None:
        self._close_sub(server)
        if server.subjects and self._is_resolved(server):
            self._open_sub(server, now)

    def _open_sub(self, server: ServerSockets, now: float) -> None:
        """Opens a SUB. If that fails, `reopen_silent_subs` tries again."""
        if not self.check_subs_at:
            self.check_subs_at = now + BEACON_TIMEOUT
        try:
            self._connect_sub(server)
        except zmq.ZMQError as error:
            self._close_sub(server)
            log.debug("%s: no SUB to %s can be opened (%s)", self._name, server.address, error)
        server.heard_at = now

    def _connect_sub(self, server: ServerSockets) -> None:
        server.sub = sub = self._context.socket(zmq.SUB)
        sub.affinity = self._affinity
        sub.linger = 0
        sub.rcvhwm = self._sub_rcvhwm
        sub.sndhwm = 0  # all subscriptions are queued at once for each connection, and those beyond a limit are dropped
        sub.reconnect_ivl = 100
        sub.reconnect_ivl_max = 1000
        sub.handshake_ivl = 5000
        sub.ipv6 = True
        self._handshakes.prepare(sub, server.address)
        for subject in server.subjects:
            sub.subscribe(subject)
        sub.connect(self._endpoint(server, 1))
        self._register(sub, server)

    def _close_sub(self, server: ServerSockets) -> None:
        sub = server.sub
        server.sub = None
        if sub is not None:
            self._unregister(sub)
            sub.close(0)

    def reopen_silent_subs(self, now: float) -> None:
        """Reopens SUBs whose beacons do not arrive, and those that could not be opened."""
        self.check_subs_at = 0.0
        for server in self._servers.values():
            if not (server.subjects and server.addresses):
                continue
            self.check_subs_at = now + BEACON_TIMEOUT / 2
            if server.sub is None or now - server.heard_at > BEACON_TIMEOUT:
                self._close_sub(server)
                server.address_index += 1
                self._open_sub(server, now)

    # Names ---

    def _is_resolved(self, server: ServerSockets) -> bool:
        """Whether the node's numeric address is known; if not, has it resolved."""
        if is_numeric(server.address.host):
            return True
        if server.addresses and server.address_index < len(server.addresses):
            return True
        resolving = self._handler.network.resolving
        if server.address not in resolving:
            resolving.add(server.address)
            resolve_in_background(
                server.address.host, lambda found: self._post(lambda now: self._on_resolved(server, found, now))
            )
        return False

    def _on_resolved(self, server: ServerSockets, found: list[str] | str, now: float) -> None:
        self._handler.network.resolving.discard(server.address)
        if isinstance(found, str):
            server.outbox.clear()
            self._on_failure(server)
            self._handler.network.on_disconnect(server.address, found, now)
            return
        server.addresses = found
        server.address_index = 0
        if server.outbox:
            if server.dealer is None:
                self._open_dealer(server)
            self._flush_outbox(server, now)
        if server.subjects and server.sub is None:
            self._open_sub(server, now)


def _why_not_connected(server: ServerSockets, now: float) -> str:
    """Returns why a connection could not be made, which libzmq does not say."""
    if not can_open(1):
        return NO_DESCRIPTORS
    if not any(map(has_route, server.addresses)):
        return "this machine has no network that leads there"
    if now - server.opened_at >= CONNECT_TIMEOUT / 1000:
        return "nobody answers"
    if all(ip_address(host).is_loopback for host in server.addresses):
        return "the connection was refused"
    # Where a link is down, the kernel or a router may give up as quickly as a machine refuses.
    return "the machine cannot be reached, or refuses the connection"


def resolve_in_background(host: str, on_resolved: Callable[[list[str] | str], object]) -> None:
    """Resolves a host name in a thread of its own, as that may take long.

    Args:
        on_resolved: called with the numeric addresses, IPv4 first, or with the reason why there are none.
    """

    def resolve() -> None:
        try:
            found: list[str] | str = list(resolve_host(host))
        except OSError as error:
            found = f"the name {host} cannot be resolved ({error.strerror or error})"
            if is_shortage(error) or not can_open(1):  # the resolver may report that as an unknown name
                found = NO_DESCRIPTORS
        on_resolved(found)

    try:
        threading.Thread(target=resolve, name="zbroker-client-names", daemon=True).start()
    except RuntimeError:  # there are too many, or the interpreter exits
        resolve()


def _receive(sock: zmq.Socket[bytes]) -> list[frames.Frame]:
    """The frames of the next message; none if there is no message."""
    parts: list[frames.Frame] = []
    try:
        while True:
            frame = sock.recv(NOBLOCK, copy=False)
            parts.append(frame.buffer if len(frame) >= ZERO_COPY_MIN else frame.bytes)
            if not frame.more:
                return parts
    except zmq.Again:
        return []


def _can_send_without_copy() -> bool:
    """Returns whether pyzmq has the thread that frees such frames, or can start it without aborting the process."""
    return frame_collector.is_alive() or can_open(COLLECTOR_DESCRIPTORS)


def _send(dealer: zmq.Socket[bytes], head: bytes, body: Body) -> bool:
    """Whether a socket has taken a message."""
    try:
        send_keeping_gil(dealer, head, NOBLOCK if body is None else MORE)
        if body is not None and (len(body) < ZERO_COPY_MIN or not _can_send_without_copy()):
            send_keeping_gil(dealer, body, NOBLOCK)
        elif body is not None:
            try:
                dealer.send(body, NOBLOCK, copy=False)
            except RuntimeError:  # pyzmq needs a thread for that, and has none while the interpreter exits
                send(dealer, body, NOBLOCK)
    except zmq.Again:
        return False
    return True
