"""Decides which nodes a client cannot reach at their address for clients. The nodes cannot know that. Pure.

A node may be up and talk to the other nodes, while a firewall or a wrong address keeps clients from it. So this
compares the cluster's own view (`alive`) with which nodes have answered this client: `software` is None for a node that
has not.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zbroker.client.records import ClusterDescription


def down_nodes(found: ClusterDescription) -> list[str]:
    """Returns the names of the nodes that are down. Without a controller, a node that did not answer counts as down."""
    is_unwatched = found.controller is None
    return [node.name for node in found.nodes if not node.alive or (is_unwatched and node.software is None)]


def unreachable_nodes(found: ClusterDescription, asker: str = "this command") -> dict[str, str]:
    """Returns a sentence, by name, for each node that did not answer, although the other nodes say that it is up.

    Without a controller, nobody notices which nodes are down.
    """
    if found.controller is None:
        return {}
    busy = {finding.subject for finding in found.findings if finding.code == "node_busy"}
    advice = (
        "clients that cannot reach it there cannot use the partitions that it leads; a link may be down, or its "
        "machine overloaded. Only if that address never works from here, correct its address in the cluster's "
        "configuration, or set `advertised` for it"
    )
    return {
        node.name: f"{node.name} is up, but did not answer {asker} at {node.host}:{node.port}: "
        + ("it keeps pausing" if node.name in busy else advice)
        for node in found.nodes
        if node.alive and node.software is None
    }
