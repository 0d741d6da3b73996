"""Measures how fast this node's network link and disk are, so that the controller can keep a slow node from leading.

A node with a bad cable or a worn SD card still answers heartbeats, but slows down every partition that it leads. So
each node takes samples every `INTERVAL_MS`, and puts the latest few into `Speeds`. These go out with the *handshakes*
that it keeps sending to all other nodes. The controller compares them in `slow_nodes`; nothing is judged here. There
are three kinds of samples:

- How long a flush of the disk has taken (`FlushTimer`).
- How long a *probe* has taken to or from another machine. A probe is an empty message, followed at once by one of
  `PROBE_BYTES`. The receiver reports the time between the two, which includes no wait in a queue before them. A busy
  receiver finds both messages together, so its link does not look slow. The peers are probed in turn.
- How much traffic the machine's busiest network interface has carried. A probe gets only a share of a busy link, and
  this shows that such a link is fast all the same.

Probes need at least three machines: between two, nobody could tell whose link is the slow one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.health.flush_timer import FlushTimer
from zbroker.core.metadata.controller.slow_nodes import PROBE_BYTES, SAMPLES
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.peer_messages import LinkProbe, LinkProbeReply, ProbeTime, Speeds
from zbroker.shared.placement.machines import LOCALHOST, plain_host

INTERVAL_MS = 3000
"""How often the disk is sampled, and one peer is probed."""
PROBE_LOST_MS = 20_000
"""After this time without a reply, a probe counts as lost. It is also the longest that a peer is left alone."""
PROBE_PAUSE_FACTOR = 10
"""A peer is left alone for so many times its last probe's duration, so that probes never fill a slow link."""

CarriedBytes = Callable[[], Mapping[tuple[str, str], int]]
"""Returns the bytes that the machine's network interfaces have carried, by interface and direction."""

_PADDING = bytes(PROBE_BYTES)


class SpeedMeter:
    """One node's measurements."""

    def __init__(self, node: str, peers: PeerConnections, flushes: FlushTimer, carried_bytes: CarriedBytes) -> None:
        self._node = node
        self._peers = peers
        self._flushes = flushes
        self._carried_bytes = carried_bytes
        self._carried: Mapping[tuple[str, str], int] = {}
        self._sampled_at = 0
        self._traffic: deque[int] = deque(maxlen=SAMPLES + 1)
        self._sent: deque[ProbeTime] = deque(maxlen=SAMPLES)
        self._received: deque[ProbeTime] = deque(maxlen=SAMPLES)
        self._flush_times: deque[int] = deque(maxlen=SAMPLES)
        self._last_probed = node
        self._next_probe: dict[str, int] = {}
        self._arriving: dict[str, tuple[int, int]] = {}
        """The number of each peer's unfinished probe, and when its first message came."""

    def on_tick(self, state: ClusterState, now: int) -> None:
        """Takes the samples and sends the probe that are due."""
        passed = now - self._sampled_at
        if passed < INTERVAL_MS or not self._peers.by_name:
            return
        self._sampled_at = now
        self._sample_traffic(passed)
        flush_time = self._flushes.take_sample(passed)
        if flush_time is not None:
            self._flush_times.append(flush_time)
        self._peers.speeds = Speeds(
            sent=list(self._sent), received=list(self._received), traffic=max(self._traffic, default=None),
            flushes=list(self._flush_times),
        )  # fmt: skip
        self._probe_next_peer(state, now)

    def on_probe(self, sender: str, probe: LinkProbe, now: int) -> None:
        """Times a peer's probe, and answers its last message."""
        if not probe.is_last:
            self._arriving[sender] = (probe.number, now)
            return
        number, began_at = self._arriving.pop(sender, (None, now))
        if number == probe.number:
            duration = max(0, now - began_at)
            self._received.append(ProbeTime(sender, duration))
            self._peers.send(sender, LinkProbeReply(duration=duration))

    def on_reply(self, sender: str, reply: LinkProbeReply, now: int) -> None:
        """Notes how long this node's probe took."""
        self._sent.append(ProbeTime(sender, reply.duration))
        self._next_probe[sender] = now + min(PROBE_PAUSE_FACTOR * reply.duration, PROBE_LOST_MS)

    def _sample_traffic(self, passed: int) -> None:
        before = self._carried
        self._carried = self._carried_bytes()
        grown = [count - before[key] for key, count in self._carried.items() if key in before]
        if grown:
            self._traffic.append(max(0, *grown) // passed)
        else:
            self._traffic.clear()

    def _probe_next_peer(self, state: ClusterState, now: int) -> None:
        own = state.nodes.get(self._node)
        if own is None or plain_host(own.host) == LOCALHOST:
            return
        if self._node in state.drained:
            # No newer samples would replace these, so a mark for a slow link would never end.
            self._sent.clear()
            self._received.clear()
            return
        machines = state.machines()
        peers = [peer for peer in self._peers.alive() if peer not in state.drained]
        remote = [peer for peer in peers if machines.get(peer) not in (None, machines[self._node])]
        due = [peer for peer in remote if now >= self._next_probe.get(peer, 0)]
        if not due or len({machines[peer] for peer in remote}) < 2:  # two machines cannot tell whose link is slow
            return
        peer = min(due, key=lambda name: (name <= self._last_probed, name))
        self._last_probed = peer
        self._next_probe[peer] = now + PROBE_LOST_MS
        self._peers.send(peer, LinkProbe(number=now), is_bulk=True)
        self._peers.send(peer, LinkProbe(number=now, is_last=True), [_PADDING], is_bulk=True)
