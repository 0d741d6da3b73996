"""Places replicas on nodes, so that replicas and leaderships are spread evenly.

A partition's replicas go to different machines if there are enough, and among those to different racks.

The same input always gives the same placement. If several nodes are equally suitable, the next one by name after the
partition's preferred leader is chosen. This start moves on with each partition that the node leads, so that the
followers of its partitions are spread over all other nodes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence

import msgspec

from zbroker.machines import count_machines, one_per_machine


class NodeLoad(msgspec.Struct):
    """A node's rack, its number of replicas, how often it is the preferred leader, and its machine.

    A node without a machine counts as a machine of its own, and a machine without a rack as a rack of its own.
    """

    rack: str | None = None
    replicas: int = 0
    leaderships: int = 0
    machine: str | None = None


def place_replicas(
    nodes: Mapping[str, NodeLoad], partitions: int, replicas: int, *, current: Sequence[Sequence[str]] = ()
) -> list[list[str]]:
    """Returns the replicas of each partition, the preferred leader first.

    Args:
        nodes: the nodes to choose from, each with its load from other partitions. The loads are updated.
        partitions: how many partitions to place.
        replicas: how many replicas each partition gets; at most the number of nodes.
        current: the present replicas of the partitions, the leader first. As many as possible stay where they are,
            but a replica that shares its machine with another moves to a machine that has none.

    >>> place_replicas({"a": NodeLoad(), "b": NodeLoad(), "c": NodeLoad()}, 3, 2)
    [['a', 'b'], ['b', 'c'], ['c', 'a']]
    >>> place_replicas({"a": NodeLoad("x"), "b": NodeLoad("x"), "c": NodeLoad("y")}, 2, 2)
    [['a', 'c'], ['c', 'b']]
    """
    assert replicas <= len(nodes), (replicas, nodes)
    if len(nodes) == 1:
        ((name, load),) = nodes.items()
        load.replicas += partitions
        load.leaderships += partitions
        return [[name] for _ in range(partitions)]
    machines = {name: load.machine or name for name, load in nodes.items()}
    placed = [
        _staying(machines, current[number], replicas) if number < len(current) else [] for number in range(partitions)
    ]
    for chosen in placed:
        for position, node in enumerate(chosen):
            nodes[node].replicas += 1
            if position == 0:
                nodes[node].leaderships += 1
    for chosen in placed:
        if not chosen:
            chosen.append(_next_leader(nodes))
            nodes[chosen[0]].replicas += 1
            nodes[chosen[0]].leaderships += 1
    turns = dict.fromkeys(nodes, 0)
    for chosen in placed:
        while len(chosen) < replicas:
            chosen.append(_next_follower(nodes, chosen, turns[chosen[0]]))
            nodes[chosen[-1]].replicas += 1
        turns[chosen[0]] += 1
    while _even_copies(nodes, placed) or _even_leaderships(nodes, placed):
        pass
    _even_successors(placed[len(current) :])
    return placed


def _staying(machines: Mapping[str, str], current: Sequence[str], replicas: int) -> list[str]:
    """Returns the present replicas that stay: the first on each machine, and more only if machines are too few."""
    present = [node for node in current if node in machines]
    apart = one_per_machine(machines, present)[:replicas]
    room = max(0, replicas - count_machines(machines, machines))
    beside = [node for node in present if node not in apart][:room]
    return [node for node in present if node in apart or node in beside]


def _even_successors(placed: Sequence[list[str]]) -> None:
    """Orders the followers so that a failed node's leaderships go to several nodes: the first follower succeeds it."""
    successions: defaultdict[tuple[str, str], int] = defaultdict(int)
    for chosen in placed:
        if len(chosen) > 2:
            counts = [successions[chosen[0], node] for node in chosen[1:]]
            chosen.insert(1, chosen.pop(1 + counts.index(min(counts))))
            successions[chosen[0], chosen[1]] += 1


def _next_leader(nodes: Mapping[str, NodeLoad]) -> str:
    """The node that leads the fewest partitions. Ties go to the rack that leads fewest, then to the fewest replicas."""
    racks: defaultdict[str, int] = defaultdict(int)
    for name, load in nodes.items():
        racks[load.rack or load.machine or name] += load.leaderships

    def order(name: str) -> tuple[int, int, int, str]:
        load = nodes[name]
        return load.leaderships, racks[load.rack or load.machine or name], load.replicas, name

    return min(nodes, key=order)


def _next_follower(nodes: Mapping[str, NodeLoad], chosen: Sequence[str], turn: int) -> str:
    """A node apart from the other replicas, with the fewest replicas. Ties go to the next node after the leader."""
    ring = sorted(nodes)
    first = ring.index(chosen[0]) + 1 + turn % max(len(ring) - 1, 1)

    def order(name: str) -> tuple[tuple[int, int], int, int]:
        return _neighbours(nodes, name, chosen), nodes[name].replicas, (ring.index(name) - first) % len(ring)

    return min((name for name in ring if name not in chosen), key=order)


def _even_copies(nodes: Mapping[str, NodeLoad], placed: Sequence[list[str]]) -> bool:
    """Moves one replica from a fuller node to an emptier one, if possible not the leader's. False if all are even."""
    order = sorted(nodes, key=lambda name: (nodes[name].replicas, name))
    for heavy, light in _pairs(order):
        if nodes[heavy].replicas - nodes[light].replicas < 2:
            continue
        movable = (
            chosen
            for chosen in placed
            if heavy in chosen and light not in chosen and _keeps_apart(nodes, chosen, heavy, light)
        )
        leads: list[str] = []
        for chosen in movable:
            at = chosen.index(heavy)
            if at == 0:
                leads = leads or chosen
                continue
            chosen[at] = light
            nodes[heavy].replicas -= 1
            nodes[light].replicas += 1
            return True
        if leads:
            leads[0] = light
            nodes[heavy].replicas -= 1
            nodes[light].replicas += 1
            nodes[heavy].leaderships -= 1
            nodes[light].leaderships += 1
            return True
    return False


def _even_leaderships(nodes: Mapping[str, NodeLoad], placed: Sequence[list[str]]) -> bool:
    """Moves one leadership to a node that leads fewer partitions. False if all are even."""
    order = sorted(nodes, key=lambda name: (nodes[name].leaderships, name))
    for heavy, light in _pairs(order):
        if nodes[heavy].leaderships - nodes[light].leaderships < 2:
            continue
        for chosen in placed:
            if chosen[0] == heavy and light in chosen:
                at = chosen.index(light)
                chosen[0], chosen[at] = light, heavy
                nodes[heavy].leaderships -= 1
                nodes[light].leaderships += 1
                return True
    return False


def _pairs(order: Sequence[str]) -> Iterator[tuple[str, str]]:
    """All pairs of nodes, each with the later one in the order first."""
    return ((heavy, light) for heavy in reversed(order) for light in order if heavy != light)


def _keeps_apart(nodes: Mapping[str, NodeLoad], chosen: Sequence[str], old: str, new: str) -> bool:
    """Whether a move to the new node does not put more replicas of the partition on one machine or into one rack."""
    others = [each for each in chosen if each != old]
    return _neighbours(nodes, new, others) <= _neighbours(nodes, old, others)


def _neighbours(nodes: Mapping[str, NodeLoad], name: str, others: Sequence[str]) -> tuple[int, int]:
    """Returns how many of the other nodes are on a node's machine, and how many are in its rack."""
    machine, rack = nodes[name].machine, nodes[name].rack
    on_machine = 0 if machine is None else sum(nodes[each].machine == machine for each in others)
    in_rack = 0 if rack is None else sum(nodes[each].rack == rack for each in others)
    return on_machine, in_rack
