"""The controller's decisions on the cluster's feature level; `zbroker.protocol.features` says what levels are for."""

from __future__ import annotations

from collections.abc import Collection, Mapping

from zbroker.core.metadata.records import FeatureLevelRaised, MetadataRecord
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import UnsupportedVersion
from zbroker.protocol.features import BASE_LEVEL


def raise_level(state: ClusterState, level: int, known: Mapping[str, int]) -> list[MetadataRecord]:
    """Raises the feature level, because a request needs it.

    Args:
        known: the newest level that each node knows, of those that can be asked.

    Raises:
        UnsupportedVersion: a node does not know the level, or cannot be asked; the sentence names it.
    """
    if level <= state.feature_level:
        return []
    if behind := _nodes_behind(state, level, known):
        reasons = (
            f"{node} knows only level {known[node]}: upgrade it"
            if node in known
            else f"{node} does not answer: start it, or remove it with `zbroker cluster forget-node {node}`"
            for node in behind
        )
        raise UnsupportedVersion(
            f"this needs feature level {level} on every node; {'; '.join(reasons)}", level=level, nodes=behind
        )
    return [FeatureLevelRaised(level)]


def raise_to_base(state: ClusterState, known: Mapping[str, int]) -> list[MetadataRecord]:
    """Raises a cluster to the level that every release knows. No way back is lost by that."""
    is_due = 0 < state.feature_level < BASE_LEVEL and not _nodes_behind(state, BASE_LEVEL, known)
    return [FeatureLevelRaised(BASE_LEVEL)] if is_due else []


class FirstLevel:
    """Finds the feature level of a new cluster: the highest level that all its nodes know.

    A majority creates the cluster, and a node that has not been heard by then may run an older version. The cluster
    then begins at `BASE_LEVEL`, and the controller that created it raises the level once it hears all nodes.
    """

    def __init__(self, nodes: Collection[str], own_level: int) -> None:
        """
        Args:
            nodes: the nodes that the configuration names.
        """
        self._nodes = nodes
        self._lowest = own_level
        """The lowest level that any node has reported, so that an upgrade in the meantime raises nothing."""

    def find(self, state: ClusterState, known: Mapping[str, int]) -> int | None:
        """Returns the level, or None while a node is not heard."""
        self._lowest = min(self._lowest, *known.values())
        if not known.keys() >= {*self._nodes, *state.nodes, *state.voters}:
            return None
        return max(self._lowest, BASE_LEVEL)


def _nodes_behind(state: ClusterState, level: int, known: Mapping[str, int]) -> list[str]:
    return [node for node in sorted({*state.nodes, *state.voters, *known}) if known.get(node, 0) < level]
