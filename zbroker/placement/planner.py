"""Plans where the replicas of partitions go."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from zbroker.placement.model import Node, Topic


def plan(
    nodes: Mapping[str, Node], topics: Sequence[Topic], *, main_rack: str | None = None, rebalance: bool = True
) -> dict[str, list[list[str]]]:
    """Returns the replicas of each partition by topic name, the preferred leader first."""
    raise NotImplementedError
