"""Chooses the nodes that may get replicas, and the first leaders of new partitions.

Replicas go to nodes that are up. If these are too few, drained nodes and nodes that are down get replicas too, as long
as `min_insync` nodes are up. The nodes that are down join the ISR once they are back. So a topic can be created while a
machine is down. The same holds for new partitions if the nodes that are up are on too few machines, since two replicas
would otherwise share a machine. Existing partitions rather share one, because their move ends only once all new
replicas are in sync. Every function is pure, as in `topic_lifecycle`.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from zbroker.errors import NotEnoughReplicas
from zbroker.machines import count_machines, one_per_machine
from zbroker.metadata.controller.placement import NodeLoad
from zbroker.metadata.records import LeaderChanged, MetadataRecord
from zbroker.metadata.state import ClusterState, Placement
from zbroker.topics import default_min_insync


def placement_candidates(
    state: ClusterState, replicas: int, min_insync: int = 1, *, among: Collection[str] = (), without: str | None = None
) -> dict[str, NodeLoad]:
    """The nodes that may get replicas, each with its present load.

    Args:
        replicas: how many replicas each partition needs; at most the number of nodes.
        min_insync: how many of the nodes must be up.
        among: the nodes to choose from; all if empty.
        without: the id of a topic whose replicas are placed anew, and so are not part of the load.

    Raises:
        NotEnoughReplicas: too few nodes are up.
    """
    nodes = set(among or state.nodes)
    chosen = [node for node in nodes if state.why_unusable(node) is None]
    up = sum(map(state.is_up, state.nodes))
    if len(chosen) < replicas and up < min_insync:
        raise _too_few(state, replicas, min_insync)
    loads = _loads(state, without)
    machines = state.machines()
    usable_machines = count_machines(machines, chosen)
    if usable_machines < replicas:
        partitions = () if without is None else state.topics[without].partitions
        keeping = {node for partition in partitions for node in partition.replicas}

        def order(node: str) -> tuple[bool, bool, int, str]:
            return not state.is_up(node), node not in keeping, loads[node].replicas, node

        others = sorted(nodes - set(chosen), key=order)
        # With fewer usable machines, partitions that are spread over all machines could not be written.
        if without is None and usable_machines >= max(min_insync, default_min_insync(replicas)):
            wanted = one_per_machine(machines, [*chosen, *others])[usable_machines:replicas]
            added = {machines[node] for node in wanted}
            chosen += [node for node in others if machines[node] in added]
        missing = max(0, replicas - len(chosen))
        chosen += [node for node in others if node not in chosen][:missing]
    return {node: loads[node] for node in sorted(chosen)}


def _too_few(state: ClusterState, replicas: int, min_insync: int) -> NotEnoughReplicas:
    up = ", ".join(filter(state.is_up, sorted(state.nodes))) or "none"
    down = ", ".join(f"{node} is down ({state.fenced[node]})" for node in sorted(state.nodes) if node in state.fenced)
    return NotEnoughReplicas(
        f"{replicas} replicas with min_insync {min_insync} require {min_insync} nodes that are up, and of the "
        f"cluster's {len(state.nodes)} only these are: {up} ({down or 'no other is registered'}); start the others, "
        "or ask for a smaller min_insync",
        outcome_unknown=False,
    )


def _loads(state: ClusterState, without: str | None) -> dict[str, NodeLoad]:
    machines, racks = state.machines(), state.racks()
    loads = {name: NodeLoad(racks[name], machine=machines[name]) for name in state.nodes}
    for placement, count in state.placements.items():
        add_load(loads, placement, count)
    for partition in () if without is None else state.topics[without].partitions:
        add_load(loads, partition.placement, -1)
    return loads


def add_load(loads: Mapping[str, NodeLoad], placement: Placement, count: int = 1) -> None:
    """Adds partitions to the loads of their nodes."""
    replicas = placement.final
    for node in replicas:
        if node in loads:
            loads[node].replicas += count
    if replicas[0] in loads:
        loads[replicas[0]].leaderships += count


def first_leaders(
    state: ClusterState, topic_id: str, first: int, replicas: Sequence[Sequence[str]]
) -> list[MetadataRecord]:
    """The first leaders of new partitions. These are empty, so all replicas that are up are in sync."""
    return [_first_leader(state, topic_id, number, nodes) for number, nodes in enumerate(replicas, first)]


def _first_leader(state: ClusterState, topic_id: str, number: int, replicas: Sequence[str]) -> LeaderChanged:
    up = [node for node in replicas if state.is_up(node)]
    leader = min(up, key=state.leader_rank)
    return LeaderChanged(topic_id=topic_id, partition=number, leader=leader, epoch=0, isr=up)
