"""Compares the other nodes' wall clocks with this node's, for the finding `clocks_differ`. Times are in ms.

Every node sends its wall time in its *handshakes*, the messages that nodes exchange every few seconds. A sample is that
time minus this node's monotonic time, so it stays valid if this node's clock is set. A delayed handshake makes its
sender's clock seem behind, so the result is only a lower bound of how far a peer is ahead.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Container

SAMPLES = 2
"""The lowest of so many samples, taken at different times, counts. If this node is paused after it has read its own
clock, the handshakes that it then handles make their senders seem ahead. They all have the same `now`, and so give only
one sample."""


class PeerClocks:
    """The peers' latest wall times, relative to this node's monotonic clock. A silent peer keeps its samples."""

    def __init__(self) -> None:
        self._offsets: dict[str, deque[int]] = {}
        self._sampled_at: dict[str, int] = {}

    def on_handshake(self, node: str, wall_time: int | None, now: int) -> None:
        """Takes a peer's time. A handshake may have none."""
        if wall_time is None:
            self._offsets.pop(node, None)
            return
        if self._sampled_at.get(node) == now:
            return
        self._sampled_at[node] = now
        offsets = self._offsets.setdefault(node, deque(maxlen=SAMPLES))
        offsets.append(wall_time - now)

    def leads(self, nodes: Container[str], now: int, wall: int) -> dict[str, int]:
        """Returns by how much each of the nodes' clocks is at least ahead of this node's clock.

        Args:
            nodes: the peers that are alive. The clock of a silent peer may have been set since its last sample.
        """
        return {
            node: now + min(offsets) - wall
            for node, offsets in self._offsets.items()
            if node in nodes and len(offsets) == SAMPLES
        }
