"""Gives the planner one topic and the nodes that may get its replicas, and chooses new partitions' first leaders.

Replicas go to nodes that are up. If these are too few, drained nodes and nodes that are down get replicas too, as long
as `min_insync` nodes are up. The nodes that are down join the ISR once they are back. So a topic can be created while a
machine is down. The same holds for new partitions if the nodes that are up are on too few machines, since two replicas
would otherwise share a machine. Existing partitions rather share one, because their move ends only once all new
replicas are in sync. Every function is pure.

Several nodes may run on one *machine*, and fail together. A node is *usable* if it is up, and neither drained nor being
removed.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from zbroker.core.metadata.records import LeaderChanged, MetadataRecord
from zbroker.core.metadata.state import ClusterState, PartitionState, Placement, TopicState
from zbroker.errors import NotEnoughReplicas
from zbroker.protocol.messages import DiskUsage
from zbroker.shared.placement.machines import Machines, count_machines, one_per_machine
from zbroker.shared.placement.model import Node, Partition, Topic, find_main_rack
from zbroker.shared.placement.planner import plan
from zbroker.shared.topics import TopicSettings, default_min_insync


def place_new(
    state: ClusterState, name: str, settings: TopicSettings, full_disks: Collection[str] = (), *, is_new: bool = False
) -> list[list[str]]:
    """Returns the replicas of a new topic's partitions, or of the partitions that the settings add to a topic.

    Args:
        full_disks: nodes that get replicas only if the other usable nodes are on too few machines.
        is_new: a present topic of that name is being replaced.

    Raises:
        NotEnoughReplicas: fewer than `min_insync` nodes are up.
    """
    topic = None if is_new else state.topic_by_name(name)
    present = [] if topic is None else [Partition(each.placement.final, is_fixed=True) for each in topic.partitions]
    partitions = present + [Partition()] * (settings.partitions - len(present))
    machines, racks = state.machines(), state.racks()
    loads = _loads(state, machines, racks, topic)
    nodes = {node: load for node, load in loads.items() if node not in full_disks and not state.why_unusable(node)}
    if count_machines(machines, nodes) < settings.replicas:
        nodes = _candidates(state, loads, settings.replicas, settings.min_insync)
    wanted = Topic(name, partitions, settings.replicas, settings.min_insync)
    return plan(nodes, [wanted], main_rack=find_main_rack(racks, state.voters))[name][len(present) :]


def place_again(
    state: ClusterState,
    topic: TopicState,
    settings: TopicSettings,
    *,
    among: Collection[str] = (),
    only: int | None = None,
    usage: DiskUsage | None = None,
) -> list[list[str]]:
    """Returns where all partitions of a topic should be under these settings.

    Args:
        among: the nodes to choose from; all if empty.
        only: the one partition that may move; all if None.
        usage: what the client has measured. Without it, partitions count as empty.

    Raises:
        InvalidRequest: a replica fits on no disk.
        NotEnoughReplicas: no node is up.
    """
    usage = usage or DiskUsage()
    sizes = dict(enumerate(usage.partitions))
    partitions = [
        Partition(
            _best_first(state, each, settings.replicas), sizes.get(number, 0), only not in (None, number), each.replicas
        )
        for number, each in enumerate(topic.partitions)
    ]
    partitions += [Partition()] * (settings.partitions - len(partitions))
    racks = state.racks()
    loads = _loads(state, state.machines(), racks, topic)
    nodes = _candidates(state, {node: loads[node] for node in among or loads}, settings.replicas, moving=topic)
    for name, node in nodes.items():
        node.free = usage.free.get(name)
        node.size = usage.other_topics.get(name, 0)
    min_insync = min(settings.replicas, max(settings.min_insync, topic.pending_min_insync))
    wanted = Topic(topic.name, partitions, settings.replicas, min_insync)
    return plan(nodes, [wanted], main_rack=find_main_rack(racks, state.voters))[topic.name]


def _best_first(state: ClusterState, partition: PartitionState, replicas: int) -> list[str]:
    """Returns a partition's replicas, the preferred leader first. If some must go, those out of sync come last."""
    nodes = partition.target or partition.replicas
    if replicas >= len(nodes):
        return nodes
    return sorted(nodes, key=lambda node: node not in partition.isr or not state.is_up(node))


def _candidates(
    state: ClusterState, loads: Mapping[str, Node], replicas: int, min_insync: int = 1, moving: TopicState | None = None
) -> dict[str, Node]:
    """Returns those of the nodes that may get replicas, of new partitions or of a topic that moves."""
    nodes = loads.keys() - state.leaving
    chosen = [node for node in nodes if state.why_unusable(node) is None]
    up = sum(map(state.is_up, state.staying_nodes))
    if len(chosen) < replicas and up < min_insync:
        raise _too_few(state, replicas, min_insync)
    machines = state.machines()
    usable_machines = count_machines(machines, chosen)
    if usable_machines < replicas:
        partitions = () if moving is None else moving.partitions
        keeping = {node for partition in partitions for node in partition.replicas}

        def order(node: str) -> tuple[bool, bool, int, str]:
            return not state.is_up(node), node not in keeping, loads[node].replicas, node

        others = sorted(nodes - set(chosen), key=order)
        # With fewer usable machines, partitions that are spread over all machines could not be written.
        if moving is None and usable_machines >= max(min_insync, default_min_insync(replicas)):
            wanted = one_per_machine(machines, [*chosen, *others])[usable_machines:replicas]
            added = {machines[node] for node in wanted}
            chosen += [node for node in others if machines[node] in added]
        missing = max(0, replicas - len(chosen))
        chosen += [node for node in others if node not in chosen][:missing]
    return {node: loads[node] for node in sorted(chosen)}


def _too_few(state: ClusterState, replicas: int, min_insync: int) -> NotEnoughReplicas:
    up = ", ".join(filter(state.is_up, sorted(state.staying_nodes))) or "none"
    down = ", ".join(f"{node} is down ({state.fenced[node]})" for node in sorted(state.nodes) if node in state.fenced)
    return NotEnoughReplicas(
        f"{replicas} replicas with min_insync {min_insync} require {min_insync} nodes that are up, and of the "
        f"cluster's {len(state.staying_nodes)} only these are: {up} ({down or 'no other is registered'}); "
        "start the others, or ask for a smaller min_insync",
        outcome_unknown=False,
    )


def _loads(
    state: ClusterState, machines: Machines, racks: Mapping[str, str | None], without: TopicState | None
) -> dict[str, Node]:
    """Returns all nodes, each with its replicas and leaderships in the other topics."""
    loads = {name: Node(machine=machines[name], rack=racks[name]) for name in state.nodes}
    for placement, count in state.placements.items():
        _add_load(loads, placement, count)
    for partition in () if without is None else without.partitions:
        _add_load(loads, partition.placement, -1)
    return loads


def _add_load(loads: Mapping[str, Node], placement: Placement, count: int) -> None:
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
