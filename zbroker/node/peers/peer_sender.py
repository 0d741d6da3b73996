"""Sends messages to one peer: one PUSH socket per lane, the peer's addresses, and the probes of its control port.

Sending never blocks. A message that cannot be sent now is lost, and the broker sends it again if it is still needed.

A *peer* is another node of the cluster. It is *linked* while the `control` lane has a connection with a finished
handshake. When that link is lost, *probes* find out whether the peer's process has ended: they are plain TCP connects,
which `FailureDetector` times. The result is an event `gone` or `up` for the broker, which can then elect new leaders
without waiting for a timeout.
"""

from __future__ import annotations

import contextlib
import selectors
import socket
import struct
import time
from collections.abc import Sequence
from typing import Literal, get_args

import zmq

from zbroker.base.dns import is_numeric
from zbroker.base.system.node_support import HAS_PRODUCTION_NODE
from zbroker.base.units import Address
from zbroker.base.zmq_calls import MORE, NOBLOCK, send
from zbroker.core.broker.cluster.pauses import ALLOWANCE_MAX_MS
from zbroker.core.broker.interfaces import KEY_ADVICE, PeerLane
from zbroker.node.listeners.zeromq import COPY_MAX
from zbroker.node.peers.failure_detector import FailureDetector, PeerEvent, Probe
from zbroker.node.peers.peer_address import PeerAddress
from zbroker.node.peers.resolver import Resolution, Resolver
from zbroker.protocol.batch import Buffer
from zbroker.shared.security.keys import KeyFile

Lane = Literal["control", "data"]
LANES: tuple[Lane, ...] = get_args(Lane)
"""The lanes that a node receives. It takes `bulk` for `data`."""
PORT_OFFSETS: dict[PeerLane, int] = {"control": 2, "data": 3, "bulk": 3}
"""The offset of each lane's port from the node's base port."""

QUEUE_MAX = 1000
"""The most messages that wait in one lane. The followers' credit limits their bytes."""
RECONNECT_MS, RECONNECT_MAX_MS = 20, 200
CONNECT_TIMEOUT_MS = 1000
"""How long a TCP connect may take. Without this limit, the system would retry ever more slowly, for minutes."""
UNACKNOWLEDGED_MS = 3000
"""How long TCP waits for a machine that may have vanished. A busy machine's kernel answers while its node does not."""
HANDSHAKE_MS = 10_000 + ALLOWANCE_MAX_MS
"""How long a peer's process has for a handshake. libzmq cannot change a connection's limits when nodes become busy."""
HEARTBEAT_MS, HEARTBEAT_TIMEOUT_MS, HEARTBEAT_TTL_MS = 1000, 3000 + ALLOWANCE_MAX_MS, 10_000 + ALLOWANCE_MAX_MS
"""ZMTP's heartbeats: they give TCP something to acknowledge, and close the dead connections that it does not notice."""
RESOLVE_MS = 2000
"""How often the peer's name is resolved while the peer is not linked."""

LINKED = int(zmq.EVENT_HANDSHAKE_SUCCEEDED)
LOST = (int(zmq.EVENT_DISCONNECTED), int(zmq.EVENT_CONNECT_RETRIED))
CLOSED, BROKEN = int(zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL), int(zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL)
"""The peer has closed a handshake, as it does with another key; libzmq has given a connection up for good."""
CLOSED_MAX = 4
"""After so many closed handshakes in a row, the peer's key is suspected."""
STUCK_S = 5.0
"""With keys, a lane that takes nothing for so long is connected again. One forged packet ends it for good in libzmq."""
_EVENT = struct.Struct("=Hi")


class PeerSender:
    """The sockets to one peer. They connect as soon as the peer's numeric address is known.

    Attributes:
        address: the address of the peer's base port.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        address: Address,
        selector: selectors.BaseSelector,
        resolver: Resolver,
        key: KeyFile | None = None,
    ) -> None:
        self._key = key
        self._key_index = 0
        """Which of the cluster's keys the peer is taken to have. Nodes differ during a rotation."""
        self._failed_handshakes = 0
        self._mechanisms_differ = False
        self._reconnect_at: int | None = None
        self._stuck_since: dict[PeerLane, float] = {}
        self.address = address
        self._peer_address = PeerAddress(address)
        self._events: list[PeerEvent] = []
        self._selector = selector
        self._resolver = resolver
        self._detector = FailureDetector()
        self._probe: Probe | None = None
        self._resolved_hosts: tuple[str, ...] = ()
        self._connected_host: str | None = None
        self._known_host: str | None = None
        self._resolve_error = ""
        """Why the peer's name could not be resolved; empty if it was."""
        self._resolve_at: int | None = None
        self._endpoints: dict[PeerLane, str] = {}
        self._pushes: dict[PeerLane, zmq.Socket[bytes]] = {lane: _open_push(context) for lane in PORT_OFFSETS}
        self._monitor = _open_monitor(context, self._pushes["control"])
        self._monitor_fd = int(self._monitor.get(zmq.FD))
        selector.register(self._monitor_fd, selectors.EVENT_READ, self._on_monitor)
        # libzmq makes the descriptor readable only after the monitor was read until nothing was left.
        self._on_monitor(self._monitor_fd, 0)
        self.set_address(address)

    def set_address(self, address: Address) -> None:
        """Connects to another address of the peer, and forgets the state of the old one."""
        self.address = address
        self._end_probe()
        self._disconnect()
        self._detector = FailureDetector()
        self._resolved_hosts, self._connected_host, self._known_host = (), None, None
        self._resolve_error = "no name server has answered yet"
        if is_numeric(address.host):
            self._resolve_at = None
            self._resolved_hosts = (address.host,)
            self._connect(address.host)
        else:
            self._resolve_at = 0

    def try_address(self, address: Address, now: int) -> None:
        """The peer does not receive this node's messages, and has announced this address; see `PeerAddress`."""
        chosen = self._peer_address.choose(address, now)
        if chosen != self.address:
            self.set_address(chosen)

    def send(self, lane: PeerLane, frames: Sequence[Buffer], allowance: int = 0) -> bool:
        """Sends a message, whose frames must not change afterwards. Returns False if the lane has no room for it."""
        push = self._pushes[lane]
        last = len(frames) - 1
        for number, frame in enumerate(frames):
            flags = MORE if number < last else NOBLOCK
            try:
                if len(frame) <= COPY_MAX:
                    send(push, frame, flags)
                else:
                    push.send(_received_frame(frame) or frame, flags, copy=False)
            except zmq.Again:
                if number == 0:
                    self._on_stuck(lane, STUCK_S + allowance / 1000)
                    return False
                # The connection was lost within the message. libzmq drops the rest, but must be given all frames.
        if self._stuck_since:
            self._stuck_since.pop(lane, None)
        return True

    def _on_stuck(self, lane: PeerLane, limit_s: float) -> None:
        now = time.monotonic()
        if self._key is not None and self._connected_host and now > self._stuck_since.setdefault(lane, now) + limit_s:
            self._connect(self._connected_host)

    def close(self, linger_ms: int) -> None:
        """Closes the sockets. Queued messages are still sent for up to `linger_ms` while the context lives."""
        self._end_probe()
        self._selector.unregister(self._monitor_fd)
        self._pushes["control"].disable_monitor()
        for push in self._pushes.values():
            push.close(linger_ms)
        self._monitor.close(0)

    # Time and names ---

    @property
    def due(self) -> int | None:
        """When to call `on_tick`, monotonic ms; None if nothing is due."""
        resolve_at = None if self._detector.is_linked else self._resolve_at
        return min(
            (due for due in (self._detector.due, resolve_at, self._reconnect_at) if due is not None), default=None
        )

    def on_tick(self, now: int) -> None:
        """Resolves the name, begins a probe, or ends one that takes too long, if that is due."""
        detector = self._detector
        if self._reconnect_at is not None and now >= self._reconnect_at:
            self._reconnect_at, self._key_index = None, self._key_index + 1
            if self._connected_host is not None:
                self._connect(self._connected_host)
        if self._resolve_at is not None and now >= self._resolve_at and not detector.is_linked:
            self._resolve_at = now + RESOLVE_MS
            self._resolver.request(self.address.host)
        if detector.due is None or now < detector.due:
            return
        if detector.is_probing:
            self._end_probe()
            self._add_event(detector.on_probe_outcome("nothing", now))
            return
        detector.begin_probe(now)
        port = self.address.port + PORT_OFFSETS["control"]
        self._probe = Probe(
            self._selector,
            [Address(host, port) for host in self._resolved_hosts],
            known_host=self._known_host,
            on_ready=self._on_probe,
        )
        self._finish_probe(now)

    def on_resolved(self, resolution: Resolution, now: int) -> None:
        """The peer's name was resolved. If that failed, the peer keeps its old addresses."""
        hosts = resolution.addresses
        self._resolve_error = resolution.error
        # The order does not matter: name servers rotate it.
        if not hosts or set(hosts) == set(self._resolved_hosts) or self._detector.is_linked:
            return
        self._end_probe()
        self._resolved_hosts, self._known_host = hosts, None
        self._connect(hosts[0])
        if len(hosts) > 1:
            # Probe all addresses to find the one that listens; libzmq tries only the first one.
            self._detector.on_lost(now)

    def connection_problem(self) -> str:
        """A sentence for people: the peer's address and why it cannot be reached. Empty while the cause is unknown."""
        if self._detector.is_linked:
            return f"{self.address} takes connections, but no answer comes: does its file have this node's address?"
        name = self.address.host
        if not self._resolved_hosts:
            return f"its name {name} cannot be resolved here: {self._resolve_error}"
        port = self.address.port + PORT_OFFSETS["control"]
        addresses = " and ".join(str(Address(host, port)) for host in self._resolved_hosts)
        name_hint = "" if is_numeric(name) else f", which is {name} here"
        if self._detector.last_outcome == "refused":
            return f"nothing listens on {addresses}{name_hint}"
        if self._detector.last_outcome != "nothing" and (
            self._mechanisms_differ or self._failed_handshakes >= CLOSED_MAX
        ):
            return f"{self.address} {self._key_problem()}; {KEY_ADVICE}"
        return f"nothing answers at {addresses}{name_hint}" if self._detector.last_outcome == "nothing" else ""

    def _key_problem(self) -> str:
        if self._mechanisms_differ:
            return "has keys, and this node has none" if self._key is None else "has no keys, and this node has"
        return "closes every handshake, as a node does that has " + (
            "keys" if self._key is None else "another key or none"
        )

    def take_events(self) -> list[PeerEvent]:
        """The peer's events since the last call."""
        events, self._events = self._events, []
        return events

    # Within ---

    def _connect(self, host: str) -> None:
        """Connects all lanes to a numeric address. Messages queued for the old address are dropped."""
        self._disconnect()
        self._connected_host = host
        self._stuck_since.clear()
        for lane, push in self._pushes.items():
            self._endpoints[lane] = f"tcp://{Address(host, self.address.port + PORT_OFFSETS[lane])}"
            push.set(zmq.IPV6, ":" in host)
            if self._key is not None:
                self._key.connect(push, self._key.cluster[self._key_index % len(self._key.cluster)])
            try:
                push.connect(self._endpoints[lane])
            except zmq.ZMQError:  # not a valid address, such as one with an impossible zone
                del self._endpoints[lane]

    def _disconnect(self) -> None:
        for lane, endpoint in self._endpoints.items():
            with contextlib.suppress(zmq.ZMQError):  # libzmq has given it up already
                self._pushes[lane].disconnect(endpoint)
        self._endpoints.clear()

    def _on_monitor(self, _: object, now: int) -> None:
        while True:
            try:
                frames = self._monitor.recv_multipart(NOBLOCK)
            except zmq.Again:
                return
            number, value = _EVENT.unpack(frames[0])
            if number in (CLOSED, BROKEN):
                self._on_failed_handshake(number, value, now)
            elif number != LINKED:
                self._detector.on_lost(now)
            elif self._is_open("control"):
                self._failed_handshakes, self._mechanisms_differ, self._reconnect_at = 0, False, None
                self._end_probe()
                self._known_host = self._connected_host
                self._add_event(self._detector.on_linked(now))

    def _on_failed_handshake(self, event: int, value: int, now: int) -> None:
        self._failed_handshakes += event == CLOSED and value != zmq.EAGAIN  # EAGAIN: a frozen peer has not answered
        self._mechanisms_differ |= event == BROKEN and value == zmq.PROTOCOL_ERROR_ZMTP_MECHANISM_MISMATCH
        has_other_keys = self._key is not None and len(self._key.cluster) > 1
        if self._reconnect_at is None and (event == BROKEN or has_other_keys):
            is_hopeful = event == CLOSED and self._failed_handshakes < CLOSED_MAX
            self._reconnect_at = now + (RECONNECT_MS // 2 if is_hopeful else RECONNECT_MAX_MS)

    def _is_open(self, lane: PeerLane) -> bool:
        """Whether a message can be sent now. The monitor may still report a connection that `_connect` has closed.

        The query also makes the socket notice a new connection at once; a send alone checks only once a millisecond.
        """
        return bool(int(self._pushes[lane].get(zmq.EVENTS)) & zmq.POLLOUT)

    def _on_probe(self, connection: socket.socket, now: int) -> None:
        if self._probe is not None:
            self._probe.on_ready(connection)
            self._finish_probe(now)

    def _finish_probe(self, now: int) -> None:
        """Acts on the probe's result, if there is one yet."""
        if self._probe is None or self._probe.result is None:
            return
        outcome, host = self._probe.result
        self._probe = None
        if outcome == "refused":  # the next process may have other keys
            self._failed_handshakes, self._mechanisms_differ = 0, False
        # If the lane has connected meanwhile, the probe's result is out of date and must not disturb the connection.
        self._on_monitor(None, now)
        if not self._detector.is_probing:
            return
        self._add_event(self._detector.on_probe_outcome(outcome, now))
        if host is not None:
            self._known_host = host
            if host != self._connected_host or self._detector.has_returned():
                # Connects at once; libzmq would wait until its next attempt.
                self._connect(host)

    def _end_probe(self) -> None:
        if self._probe is not None:
            self._probe.close()
            self._probe = None

    def _add_event(self, event: PeerEvent | None) -> None:
        if event is not None:
            self._events.append(event)


def _open_push(context: zmq.Context[zmq.Socket[bytes]]) -> zmq.Socket[bytes]:
    push = context.socket(zmq.PUSH)
    push.set(zmq.LINGER, 0)
    push.set(zmq.SNDHWM, QUEUE_MAX)
    # Queue nothing while the peer is not connected. Otherwise its next process would get old messages that were meant
    # for the previous one, and a full queue would drop the newest messages, such as the handshake.
    push.set(zmq.IMMEDIATE, 1)
    push.set(zmq.RECONNECT_IVL, RECONNECT_MS)
    push.set(zmq.RECONNECT_IVL_MAX, RECONNECT_MAX_MS)
    push.set(zmq.CONNECT_TIMEOUT, CONNECT_TIMEOUT_MS)
    if HAS_PRODUCTION_NODE:  # any other has its peers on its own machine
        push.set(zmq.TCP_MAXRT, UNACKNOWLEDGED_MS)
    # A handshake has no heartbeats, and the peer's machine may vanish during it.
    push.set(zmq.TCP_KEEPALIVE, 1)
    push.set(zmq.TCP_KEEPALIVE_IDLE, 2)
    push.set(zmq.TCP_KEEPALIVE_INTVL, 1)
    push.set(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    push.set(zmq.HEARTBEAT_IVL, HEARTBEAT_MS)
    push.set(zmq.HEARTBEAT_TIMEOUT, HEARTBEAT_TIMEOUT_MS)
    push.set(zmq.HEARTBEAT_TTL, HEARTBEAT_TTL_MS)
    return push


def _open_monitor(context: zmq.Context[zmq.Socket[bytes]], push: zmq.Socket[bytes]) -> zmq.Socket[bytes]:
    """A socket that receives the events of a PUSH socket's connection."""
    endpoint = f"inproc://zbroker-link-{int(push.get(zmq.FD))}"
    push.monitor(endpoint, LINKED | CLOSED | BROKEN | sum(LOST))
    monitor = context.socket(zmq.PAIR)
    monitor.set(zmq.LINGER, 0)
    # No limit: libzmq's I/O thread would block on a full queue, and with it every heartbeat.
    monitor.set(zmq.RCVHWM, 0)
    monitor.connect(endpoint)
    return monitor


def _received_frame(buffer: Buffer) -> zmq.Frame | None:
    """The ZeroMQ frame behind a buffer, if the buffer is a whole received frame. Sending it on needs no copy."""
    frame: object = getattr(buffer, "obj", None)
    return frame if isinstance(frame, zmq.Frame) and len(frame) == len(buffer) else None
