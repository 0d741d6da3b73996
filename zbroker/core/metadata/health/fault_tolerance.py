"""Computes how many more machines can fail now without harm, which racks, and why not more.

A majority of the voters must remain, and each partition needs at least `min_insync` replicas in sync. A machine
takes all its nodes with it.
"""

from __future__ import annotations

import functools
from collections.abc import Collection
from typing import NamedTuple

from zbroker.core.metadata.state import ClusterState, PartitionState, TopicState
from zbroker.shared.placement.machines import Machines, nodes_by_machine, spare_machines


class FaultTolerance(NamedTuple):
    """How many more machines, whichever they are, can fail at once; `reason` says why not one more."""

    machines: int
    reason: str

    @property
    def in_words(self) -> str:
        """The number of machines, in words.

        >>> FaultTolerance(0, "").in_words, FaultTolerance(1, "").in_words, FaultTolerance(2, "").in_words
        ('no machine', '1 more machine', '2 more machines')
        """
        plural = "" if self.machines == 1 else "s"
        return f"{self.machines} more machine{plural}" if self.machines else "no machine"


def fault_tolerance(state: ClusterState) -> FaultTolerance:
    """The fault tolerance of the cluster. Fenced nodes do not count, since they have failed already."""
    machines = state.machines()
    found = [_of_voters(state, machines), _of_partitions(state, machines)]
    return min((each for each in found if each is not None), default=FaultTolerance(0, "it is starting"))


def rack_losses(state: ClusterState) -> dict[str, str]:
    """Returns why the cluster would not survive each rack's loss now; an empty reason if it would.

    Nobody expects that of a cluster in a single rack, which gets no entry. A node without a rack may stand in any
    rack, so nothing can be said then either.
    """
    racks = state.racks()
    names = {rack for rack in racks.values() if rack}
    if len(names) < 2 or not all(racks.values()):
        return {}
    return {
        name: _why_not_enough(state, {node for node, rack in racks.items() if rack != name and state.is_up(node)})
        for name in sorted(names)
    }


def _why_not_enough(state: ClusterState, left: set[str]) -> str:
    votes = len(left.intersection(_living_voters(state)))
    if 2 * votes <= len(state.voters):
        return f"{votes} of {len(state.voters)} voters would be left, which is no majority"
    stopped = sorted(
        topic.name
        for topic in state.topics.values()
        if any(
            each.leader is None or len(left.intersection(each.isr)) < topic.settings.min_insync
            for each in topic.partitions
        )
    )
    if not stopped:
        return ""
    others = f" and {len(stopped) - 1:,} more" if len(stopped) > 1 else ""
    return f"topic {stopped[0]}{others} would have too few replicas in sync"


def _living_voters(state: ClusterState) -> list[str]:
    return [node for node, disk in state.voters.items() if state.is_up(node) and state.nodes[node].disk_id == disk]


def _of_voters(state: ClusterState, machines: Machines) -> FaultTolerance | None:
    voters = state.voters
    if not voters:
        return None
    up = _living_voters(state)
    spare = spare_machines(machines, up, len(voters) // 2 + 1)
    if len(voters) == 1:
        alone = len(state.nodes) == 1
        return FaultTolerance(0, f"{next(iter(voters))} is the only {'node' if alone else 'voter'}")
    lost = len(voters) - len(up)
    and_lost = f", of which {lost} {'is' if lost == 1 else 'are'} down" if lost else ""
    reason = f"a majority has to be left of the {len(voters)} voters ({_list(voters)}){and_lost}"
    return FaultTolerance(spare, reason + _sharing(state, machines, up))


def _of_partitions(state: ClusterState, machines: Machines) -> FaultTolerance | None:
    """The fault tolerance of the weakest partition. The reason also says how many others are as weak."""

    @functools.cache  # many partitions have the same ISR
    def spare_of(isr: tuple[str, ...], min_insync: int) -> int:
        return spare_machines(machines, isr, min_insync)

    least: tuple[int, TopicState, int, PartitionState] | None = None
    alike = 0
    for topic in state.topics.values():
        for number, partition in enumerate(topic.partitions):
            led = partition.leader is not None
            spare = spare_of(tuple(partition.isr), topic.settings.min_insync) if led else 0
            if least is None or spare < least[0]:
                least, alike = (spare, topic, number, partition), 0
            elif spare == least[0]:
                alike += 1
    if least is None:
        return None
    spare, topic, number, partition = least
    which = f"partition {number} of {topic.name}"
    if alike:
        which += f", like {alike:,} other{'s' if alike > 1 else ''},"
    if partition.leader is None:
        return FaultTolerance(spare, f"{which} has no leader")
    if len(partition.isr) == 1:
        return FaultTolerance(spare, f"{which} is in sync on {partition.isr[0]} alone")
    needed = topic.settings.min_insync
    reason = f"{which} is in sync on {len(partition.isr)} nodes and needs {needed}"
    return FaultTolerance(spare, reason + _sharing(state, machines, partition.isr))


def _sharing(state: ClusterState, machines: Machines, nodes: Collection[str]) -> str:
    """Returns the end of a reason, which names the most nodes that share a machine; empty if no nodes do."""
    most = max(nodes_by_machine(machines, sorted(nodes)), key=len, default=[])
    return f"; {_list(most)} share the machine {state.nodes[most[0]].host}" if len(most) > 1 else ""


def _list(names: object) -> str:
    return ", ".join(sorted(names))  # type: ignore[call-overload]
