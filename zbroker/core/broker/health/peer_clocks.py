"""Compares the other nodes' wall clocks with this node's, for the finding `clocks_differ`. Times are in ms."""

from __future__ import annotations

from collections import deque
from collections.abc import Container

SAMPLES = 2
"""A node that is paused after it has read its own clock gets wrong samples, which all have that time."""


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
