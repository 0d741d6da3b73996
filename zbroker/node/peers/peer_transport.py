"""The connections between nodes: one PULL socket per lane for incoming messages, and a `PeerSender` per peer.

There are two lanes, so that a gigabyte of records never delays a heartbeat: `control` on the base port + 2, and `data`
on the base port + 3. A sender has a third lane, `bulk`: a second connection to the port of `data`.

Only the reactor's thread may use this module. The broker decides what the messages mean, whom to send them to, and what
follows from a dead peer.
"""

from __future__ import annotations

import selectors
import socket
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from typing import Literal

import zmq

from zbroker.base.system.waiting import InnerSelector
from zbroker.base.units import Address
from zbroker.base.zmq_calls import NOBLOCK, POLLIN, poll
from zbroker.core.broker.interfaces import PeerLane
from zbroker.node.limits import descriptors
from zbroker.node.listeners import bind_address
from zbroker.node.listeners.acceptor import attach
from zbroker.node.listeners.zap import PEERS
from zbroker.node.listeners.zeromq import SMALL_FRAME
from zbroker.node.peers.peer_sender import HANDSHAKE_MS, LANES, PORT_OFFSETS, Lane, PeerSender
from zbroker.node.peers.resolver import Resolver
from zbroker.protocol.batch import FLUSH_MARK_AT, MAGIC, Buffer, crc32c
from zbroker.protocol.frames import Frame
from zbroker.shared.security.keys import KeyFile

FRAMES_MAX = 80
"""The most frames of a message: the envelope, the head and the batches of an append, with some to spare."""
PEERS_MAX = 100
"""The most peers. Each needs three sockets, and anybody could send a handshake under a new name."""
RETRY_MS = 1000
"""How often the node tries again to open the sockets for a peer."""


class ZmqPeerTransport:
    """All connections between one node and its peers. Only `close` may block, for a moment.

    The reactor polls `sockets`, calls `on_tick` at `due`, takes `events` when the transport's descriptor is readable,
    and calls `receive` for each lane that is readable.

    Attributes:
        allowance: the broker's allowance for busy nodes, ms.
        counters: how much was dropped, by reason.
        due: when to call `on_tick`, monotonic ms; None if nothing is due.
        pulls: the socket that receives each lane's messages; `reopen` replaces them.
        to_poll: sockets that may still hold messages, for the next call of the poller.
    """

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        listen: str,
        port: int,
        peers: Mapping[str, Address],
        *,
        frame_max: int,
        key: KeyFile | None = None,
    ) -> None:
        """Binds both lanes, and connects to the peers.

        Args:
            context: must stay open until after `close`. It needs a `ZapHandler`, which admits the peers.
            listen: the numeric address to bind.
            port: this node's base port.
            peers: the addresses of the other nodes' base ports, by name.
            frame_max: the largest frame that peers send, in bytes. A frame of more than twice that size closes the
                connection.

        Raises:
            AddressInUse: one of the ports is taken, or the address does not belong to this machine.
        """
        self.allowance = 0
        self.counters: Counter[str] = Counter()
        self.due: int | None = None
        self.to_poll: set[zmq.Socket[bytes]] = set()
        self._context = context
        self._key = key
        self._frame_max = frame_max
        self._server_sockets: dict[Lane, socket.socket] = {}
        self.pulls: dict[Lane, zmq.Socket[bytes]] = {}
        self._peers: dict[str, PeerSender] = {}
        self._waiting_for_sockets: dict[str, Address] = {}
        """Peers whose sockets could not be opened yet."""
        self._retry_at = 0
        self._selector = InnerSelector()
        self._resolver = Resolver()
        self._selector.register(self._resolver, selectors.EVENT_READ, self._on_resolved)
        try:
            for lane in LANES:
                self._server_sockets[lane] = bind_address.open_server_socket(
                    listen, port + PORT_OFFSETS[lane], PEERS_MAX
                )
            self.reopen()
            for name, address in peers.items():
                self.connect(name, address.host, address.port)
        except BaseException:
            self.close(0)
            raise

    def reopen(self) -> None:
        """Closes all connections from the peers to this node. The peers reconnect by themselves.

        This is the last resort against a message that never ends, as in `ZmqListener.reopen`. The ports stay open
        meanwhile, because a refused connect would tell the peers that this node is gone.

        Raises:
            OSError, zmq.ZMQError: a new socket could not be opened; the old one stays in use.
        """
        for lane, server_socket in self._server_sockets.items():
            # Open the new socket first: if that fails, the old one stays in use.
            pull = _open_pull(self._context, server_socket, self._frame_max, self._key)
            old = self.pulls.get(lane)
            self.pulls[lane] = pull
            if old is not None:
                self.to_poll.discard(old)
                old.close(0)

    def connect(self, node: str, host: str, port: int) -> None:
        """Connects to a node, or to its new address. `port` is its base port."""
        address = Address(host, port)
        peer = self._peers.get(node)
        if peer is not None:
            if peer.address != address:
                peer.set_address(address)
        elif len(self._peers) < PEERS_MAX:
            self._add_peer(node, address)
        else:
            self.counters["peers_refused"] += 1
        self._update_due()

    def try_address(self, node: str, host: str, port: int, now: int) -> None:
        """A node that is not linked has announced this address, which may differ from the configured one."""
        peer = self._peers.get(node)
        if peer is not None:
            peer.try_address(Address(host, port), now)
            self._update_due()

    def disconnect(self, node: str) -> None:
        """Closes the connection to a node."""
        self._waiting_for_sockets.pop(node, None)
        peer = self._peers.pop(node, None)
        if peer is not None:
            peer.close(0)
            self._update_due()

    def _add_peer(self, node: str, address: Address) -> None:
        """Opens the sockets for a peer. If the system has none left, `on_tick` tries again later."""
        self._waiting_for_sockets.pop(node, None)
        try:
            self._peers[node] = descriptors.with_reserve(
                lambda: PeerSender(self._context, address, self._selector, self._resolver, self._key)
            )
        except (OSError, zmq.ZMQError):
            self._waiting_for_sockets[node] = address
            self.counters["peers_delayed"] += 1

    def close(self, linger_ms: int) -> None:
        """Closes all sockets. Queued messages are still sent for up to `linger_ms` while the context lives."""
        for peer in self._peers.values():
            peer.close(linger_ms)
        self._peers.clear()
        for pull in self.pulls.values():
            pull.close(0)
        for server_socket in self._server_sockets.values():
            server_socket.close()
        self._resolver.close()
        self._selector.close()

    # Messages ---

    def send(self, node: str, lane: PeerLane, frames: Sequence[Buffer]) -> None:
        """Sends a message, or drops it if the lane has no room. The frames must not change afterwards."""
        peer = self._peers.get(node)
        if self._key is not None:
            frames = [*frames, _checksum(frames)]
        if peer is None or not peer.send(lane, frames, self.allowance):
            self.counters["control_messages_dropped" if lane == "control" else "data_messages_dropped"] += 1

    def receive(self, lane: Literal["control", "data"], limit: int, until_ns: float = inf) -> Iterator[list[Frame]]:
        """Up to `limit` received messages. Small frames are bytes; larger ones are views of libzmq's memory.

        Args:
            until_ns: `time.monotonic_ns` after which no further one is taken.
        """
        pull = self.pulls[lane]
        for number in range(limit):
            if number in (1, 2) and not poll([(pull, POLLIN)], 0):  # cheaper than `zmq.Again`, after a lone record
                return
            frames: list[Frame] = []
            count, more = 0, True
            while more:
                try:
                    frame = pull.recv(NOBLOCK, copy=False)
                except zmq.Again:  # only at the first frame: messages arrive whole
                    return
                count, more = count + 1, frame.more
                if count <= FRAMES_MAX:
                    frames.append(frame.bytes if len(frame) <= SMALL_FRAME else frame.buffer)
            if count > FRAMES_MAX:
                # No node sends such a message. Its first frames alone could pass for another valid message.
                self.counters["messages_of_too_many_frames"] += 1
                continue
            if self._key is not None and frames.pop() != _checksum(frames):
                self.counters["messages_with_missing_frames"] += 1
                continue
            yield frames
            if time.monotonic_ns() > until_ns:
                break
        self.to_poll.add(self.pulls[lane])

    # Peers ---

    def connection_problem(self, node: str) -> str:
        """A sentence for people: a node's address and why it cannot be reached. Empty while the cause is unknown."""
        peer = self._peers.get(node)
        return "" if peer is None else peer.connection_problem()

    def fileno(self) -> int:
        """A descriptor that is readable when `events` may return something."""
        return self._selector.fileno()

    def sockets(self) -> list[zmq.Socket[bytes] | int]:
        """What the reactor polls for reading: the sockets of both lanes, which `reopen` replaces, and `fileno()`."""
        return [*self.pulls.values(), self._selector.fileno()]

    def events(self, now: int) -> Iterator[tuple[str, Literal["gone", "up"]]]:
        """The events of the peers since the last call: pairs of a peer's name and an event.

        - `gone`: the peer's control port refused a connect, so that its process has ended while its machine is up. The
          event is repeated while that lasts, at most every 100 ms.
        - `up`: the port accepts connects, for the first time or again. The event waits a moment for the control lane to
          connect.

        Call this after `on_tick` too, since a probe may end at once.
        """
        for key, _ in self._selector.select(0):
            on_ready: Callable[[object, int], None] = key.data
            on_ready(key.fileobj, now)
        self._update_due()
        for name, peer in list(self._peers.items()):
            for event in peer.take_events():
                yield name, event

    def on_tick(self, now: int) -> None:
        """Does what is due: probes, name resolution and new attempts to open sockets."""
        for peer in self._peers.values():
            peer.on_tick(now)
        if self._waiting_for_sockets and now >= self._retry_at:
            self._retry_at = now + RETRY_MS
            for node, address in list(self._waiting_for_sockets.items()):
                self._add_peer(node, address)
        self._update_due()

    def _update_due(self) -> None:
        dues = [peer.due for peer in self._peers.values() if peer.due is not None]
        if self._waiting_for_sockets:
            dues.append(self._retry_at)
        self.due = min(dues, default=None)

    def _on_resolved(self, _: object, now: int) -> None:
        for resolution in self._resolver.results():
            for peer in self._peers.values():
                if peer.address.host == resolution.host:
                    peer.on_resolved(resolution, now)


def _open_pull(
    context: zmq.Context[zmq.Socket[bytes]], server_socket: socket.socket, frame_max: int, key: KeyFile | None
) -> zmq.Socket[bytes]:
    pull = context.socket(zmq.PULL)
    pull.set(zmq.LINGER, 0)
    # No limit by count: libzmq (4.3.5) aborts the process if a peer with heartbeats disconnects while its queue is
    # full. The queue stays short anyway: the reactor reads all the time, and leaders send no more than the credit.
    pull.set(zmq.RCVHWM, 0)
    pull.set(zmq.MAXMSGSIZE, 2 * frame_max)
    pull.set(zmq.HANDSHAKE_IVL, HANDSHAKE_MS)
    try:
        attach(pull, server_socket, PEERS, key)
    except BaseException:
        pull.close(0)
        raise
    return pull


def _checksum(frames: Sequence[Buffer]) -> bytes:
    """The last frame of a message with keys: it shows that the others belong together, as `frames.body_crc` does."""
    crc = len(frames)
    for frame in frames:  # a log may still write a batch's flush mark while the batch is being sent
        crc = crc32c(frame[:FLUSH_MARK_AT] if frame[:4] == MAGIC else frame[:SMALL_FRAME], crc)
    return crc.to_bytes(4)
