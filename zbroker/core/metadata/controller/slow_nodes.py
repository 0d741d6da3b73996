"""Decides which nodes have a slow link or a slow disk, so that other nodes lead in their place.

A node with a bad cable or a worn SD card still answers heartbeats, so it is never taken for dead, but it slows down
every partition that it leads. Each node therefore reports `Speeds`: how long its last flushes took, and how long a test
message, a *probe*, took to and from other nodes. The controller compares them here, and *marks* a slow node in the
metadata. `partition_leaders` chooses a marked node only if no sound replica can lead. The safety of records never
depends on this.

A link or a disk is slow if even its best recent sample is beyond a limit, and most nodes on other machines are usually
`FACTOR` times as quick. So one delay marks no node, and neither does a slowness that all machines share. The samples
show what a link or disk can do, and not what it is asked to do, so a node does not look sound again merely because it
has stopped leading.

For example, a node whose last four samples of a flush took 400 ms is marked if the other nodes' flushes take 100 ms or
less. If they take 200 ms, it is not.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_high

from zbroker.core.metadata.records import NodeSlowed, SlowPart
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.peer_messages import ProbeTime, Speeds

SAMPLES = 4
"""How many recent samples a node reports of each kind. With fewer, it is not judged to be slow."""
PROBE_BYTES = 64 << 10
"""The size of a link's probe. No node's limit for a frame is lower."""
PROBE_LIMIT_MS = 32
"""A link can be slow only if a probe takes this long, which is 16 Mbit/s. The operating system's scheduler alone can
cause shorter delays."""
FLUSH_LIMIT_MS = 300
FACTOR = 4
MARK_AFTER_MS = 5000
"""How long a node is slow before it is marked. By then, the reports of all nodes cover the same time."""
CLEAR_AFTER_MS = 300_000
"""For how long the samples of a marked node have to contradict its mark before the mark is changed or removed."""
CLEAR_MARGIN = 2
"""A marked node has to be so many times better than the limits, so that a node near a limit does not flap."""


class SlowNodeJudge:
    """Remembers since when measurements contradict the metadata. Each controller begins anew."""

    def __init__(self) -> None:
        self._differs_since: dict[str, int] = {}

    def decide(self, state: ClusterState, speeds: Mapping[str, Speeds], now: int) -> list[NodeSlowed]:
        """Returns the marks that are due to be set or cleared. `speeds` has the reports of the live nodes."""
        machines = state.machines()
        reporting = sorted(speeds.keys() & machines.keys())
        before = self._differs_since
        self._differs_since = {}
        records = []
        for node in reporting:
            marked = state.slow_nodes.get(node)
            others = {peer: speeds[peer] for peer in reporting if machines[peer] != machines[node]}
            part = _slow_part(speeds[node], others, CLEAR_MARGIN if marked else 1)
            if part == marked:
                continue
            since = self._differs_since[node] = before.get(node, now)
            if now - since >= (CLEAR_AFTER_MS if marked else MARK_AFTER_MS):
                records.append(NodeSlowed(node, part))
                del self._differs_since[node]
        return records


def _slow_part(own: Speeds, others: Mapping[str, Speeds], margin: int) -> SlowPart | None:
    """Returns what is slow of a node, with its times multiplied by `margin`. `others` are on other machines."""
    flush_time = margin * _best(own.flushes)
    if flush_time >= FLUSH_LIMIT_MS and _most_are_quicker([each.flushes for each in others.values()], flush_time):
        return "disk"
    if own.traffic is None:
        return None
    # A probe gets only its share of a full link, but the link is at least as quick as the traffic on it.
    longest = PROBE_BYTES // max(own.traffic, 1)
    senders = {peer: each.sent for peer, each in others.items()}
    receivers = {peer: each.received for peer, each in others.items()}
    for probes, other_ends in ((own.sent, receivers), (own.received, senders)):
        probe_time = margin * min(longest, _best([probe.duration for probe in probes]))
        if probe_time >= PROBE_LIMIT_MS and _peers_are_quicker(probes, other_ends, probe_time):
            return "link"
    return None


def _peers_are_quicker(probes: Sequence[ProbeTime], other_ends: Mapping[str, Sequence[ProbeTime]], time: int) -> bool:
    """Returns whether the probes' peers are quicker with third machines. If not, the delay may be at their ends."""
    peers = sorted({probe.peer for probe in probes})
    times = [[probe.duration for probe in other_ends.get(peer, ()) if probe.peer in other_ends] for peer in peers]
    return len(peers) > 1 and _most_are_quicker(times, time)


def _best(times: Sequence[int]) -> int:
    return min(times) if len(times) >= SAMPLES else 0


def _most_are_quicker(times_by_node: Sequence[Sequence[int]], time: int) -> bool:
    quicker = [times for times in times_by_node if times and FACTOR * median_high(times) <= time]
    return 2 * len(quicker) > len(times_by_node)
