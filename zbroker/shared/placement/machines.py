"""Which nodes fail together: the one rule for placement, voters, findings and what a cluster can lose.

Nodes whose addresses have the same host are on one machine. On loopback, each node counts as a machine of its own,
because such a cluster is there to try what several machines would do. Nothing is looked up, so a host's name and its
number count as two machines.
"""

from __future__ import annotations

import functools
import ipaddress
from collections import Counter
from collections.abc import Collection, Iterable, Mapping

LOCALHOST = "localhost"

Machines = Mapping[str, str]
"""Each node's machine, by node name. A machine has the name of its first node."""

SEVERAL_NODES = "To run several nodes, use `zbroker dev --nodes 3` on one machine, or the files in configs/lan on three"
"""Ends the errors that people meet when they guess how to start a second node."""


def plain_host(host: str) -> str:
    """Returns a host in its usual spelling. All loopback addresses become `localhost`.

    >>> plain_host("Hall.LAN."), plain_host("FD00:0::01"), plain_host("127.0.0.2")
    ('hall.lan', 'fd00::1', 'localhost')
    """
    plain = host.lower().removesuffix(".")
    try:
        numeric = ipaddress.ip_address(plain)
    except ValueError:
        return plain
    return LOCALHOST if numeric.is_loopback else str(numeric)


def group_by_host(hosts: Mapping[str, str]) -> dict[str, str]:
    """Returns the `Machines` of nodes, given their hosts by node name.

    >>> group_by_host({"a": "hall.lan", "b": "HALL.lan.", "c": "localhost", "d": "localhost"})
    {'a': 'a', 'b': 'a', 'c': 'c', 'd': 'd'}
    """
    first_nodes: dict[str, str] = {}
    machines: dict[str, str] = {}
    for node, host in hosts.items():
        shared = _shared_host(host)
        machines[node] = node if shared is None else first_nodes.setdefault(shared, node)
    return machines


@functools.lru_cache(maxsize=1024)
def _shared_host(host: str) -> str | None:
    """Returns what all spellings of a host have in common, or None for loopback."""
    plain = plain_host(host)
    if ":" in plain:
        try:
            plain = plain_host(str(ipaddress.IPv6Address(plain).ipv4_mapped or plain))
        except ValueError:  # a host from another node's message need not be well-formed
            return plain
    return None if plain == LOCALHOST or plain.endswith(f".{LOCALHOST}") else plain


def share_racks(machines: Machines, racks: Mapping[str, str | None]) -> dict[str, str | None]:
    """Returns each node's rack. A node without a rack is in the first rack that a node of its machine names.

    >>> share_racks({"a": "a", "b": "a", "c": "c"}, {"a": None, "b": "left", "c": None})
    {'a': 'left', 'b': 'left', 'c': None}
    """
    of_machines: dict[str, str] = {}
    for node, machine in machines.items():
        if rack := racks[node]:
            of_machines.setdefault(machine, rack)
    return {node: racks[node] or of_machines.get(machine) for node, machine in machines.items()}


def count_machines(machines: Machines, nodes: Iterable[str]) -> int:
    """Returns how many machines the nodes are on. An unknown node counts as a machine of its own."""
    return len({machines.get(node, node) for node in nodes})


def nodes_by_machine(machines: Machines, nodes: Iterable[str]) -> list[list[str]]:
    """Returns the nodes of each machine, in their order.

    >>> nodes_by_machine({"c": "a"}, "abc")
    [['a', 'c'], ['b']]
    """
    groups: dict[str, list[str]] = {}
    for node in nodes:
        groups.setdefault(machines.get(node, node), []).append(node)
    return list(groups.values())


def one_per_machine(machines: Machines, nodes: Iterable[str]) -> list[str]:
    """Returns the first of the nodes on each machine, in their order."""
    return [group[0] for group in nodes_by_machine(machines, nodes)]


def spare_machines(machines: Machines, nodes: Iterable[str], needed: int) -> int:
    """Returns how many machines can fail, whichever they are, so that `needed` of the nodes remain.

    >>> spare_machines({}, "abc", 2), spare_machines({"b": "a"}, "abc", 2)
    (1, 0)
    """
    sizes = sorted(Counter(machines.get(node, node) for node in nodes).values())
    spare = 0
    while sizes and sum(sizes[:-1]) >= needed:
        sizes.pop()
        spare += 1
    return spare


def spare_voter_machines(machines: Machines, voters: Collection[str]) -> int:
    """Returns how many machines can fail, whichever they are, so that a majority of the voters remains."""
    return spare_machines(machines, voters, len(voters) // 2 + 1)


def first_voters(nodes: Collection[str]) -> tuple[str, ...]:
    """Returns the first five of five or more nodes, otherwise the first three."""
    return tuple(nodes)[: 5 if len(nodes) >= 5 else 3]


def better_voters(machines: Machines, voters: Collection[str]) -> tuple[str, ...]:
    """Returns voters on separate machines, if the given voters share machines and so survive fewer failures.

    Otherwise the result is empty. As many of the given voters as possible are kept.

    >>> better_voters({"a": "a", "b": "a", "c": "c", "d": "d"}, "abc")
    ('a', 'c', 'd')
    """
    if count_machines(machines, voters) == len(voters):
        return ()
    spread = first_voters(one_per_machine(machines, [*voters, *machines])[: max(3, len(voters))])
    return spread if spare_voter_machines(machines, spread) > spare_voter_machines(machines, voters) else ()
