"""Raises the cluster's feature level, which allows newer requests and stored formats.

A node cannot read what a higher level than its own allows. So an upgrade is finished only if every node is known to
have the new level. The level never falls. `zbroker.protocol.features` lists what each level adds. Both functions are
pure, and return the records to append to the metadata log.
"""

from __future__ import annotations

from collections.abc import Mapping

from zbroker.core.metadata.records import FeatureLevelRaised, MetadataRecord
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import UnsupportedVersion
from zbroker.protocol.features import MIN_LEVEL


def raise_level(state: ClusterState, level: int, known: Mapping[str, int]) -> list[MetadataRecord]:
    """Raises the feature level, to finish an upgrade.

    Args:
        known: the newest level that each node knows, of those that can be asked.

    Raises:
        UnsupportedVersion: a node does not know the level, or cannot be asked; the sentence names it.
    """
    if level <= state.feature_level:
        return []
    if behind := [node for node in sorted({*state.nodes, *state.voters, *known}) if known.get(node, 0) < level]:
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


def raise_to_minimum(state: ClusterState) -> list[MetadataRecord]:
    """Raises a cluster to the lowest level that this version runs at.

    It waits for no node: a node that does not know that level is refused anyway.
    """
    return [FeatureLevelRaised(MIN_LEVEL)] if 0 < state.feature_level < MIN_LEVEL else []
