"""Decides which nodes have a slow link or a slow disk, from the `Speeds` that nodes report.

A part is slow if even its best recent sample is beyond a limit, and most other machines are usually `FACTOR` times as
quick. So one delay marks no node, and neither does a slowness that all machines share. The samples show what a part can
do, and not what it is asked to do, so a node does not look sound again merely because it has stopped leading.

`partition_leaders` chooses a slow node only if no sound replica can lead. The safety of records never depends on this.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import median_high

from zbroker.core.metadata.records import NodeSlowed, SlowPart
from zbroker.core.metadata.state import ClusterState
from zbroker.protocol.peer_messages import ProbeTime, Speeds

SAMPLES = 4
PROBE_BYTES = 64 << 10
"""The size of a link's probe. No node's limit for a frame is lower."""
PROBE_LIMIT_MS = 32
"""That is 16 Mbit/s. A shorter time may be the scheduler's."""
FLUSH_LIMIT_MS = 300
FACTOR = 4
MARK_AFTER_MS = 5000
"""How long a node is slow before it is marked. By then, the reports of all nodes cover the same time."""
CLEAR_AFTER_MS = 300_000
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
