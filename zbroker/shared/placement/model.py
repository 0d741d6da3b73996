"""Defines the input of the planner, which chooses the nodes for partitions' replicas: nodes, topics and partitions."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Mapping, Sequence

import msgspec


class Node(msgspec.Struct, kw_only=True):
    """A node that may keep replicas.

    Attributes:
        machine: None counts as a machine of its own.
        rack: None counts as a rack of its own.
        free: the free bytes on its disk now; None if unknown, which sets no limit.
        is_usable: False if it is down or drained. It then keeps its replicas, and gets no others.
        replicas: how many replicas it has of partitions that are not part of the plan.
        leaderships: of how many such partitions it is the preferred leader.
        size: the bytes of these partitions.
    """

    machine: str | None = None
    rack: str | None = None
    free: int | None = None
    is_usable: bool = True
    replicas: int = 0
    leaderships: int = 0
    size: int = 0


class Partition(msgspec.Struct, frozen=True):
    """A partition to place.

    Attributes:
        nodes: its replicas, the preferred leader first; its target if it is moving; empty if it is new.
        size: the bytes of one replica.
        is_fixed: whether it must stay as it is. It still counts for the spread of its topic.
        holders: nodes that have its records now, so that a move back to them copies nothing.
    """

    nodes: Sequence[str] = ()
    size: int = 0
    is_fixed: bool = False
    holders: Sequence[str] = ()


class Topic(msgspec.Struct, frozen=True):
    """A topic with all its partitions in order, and the settings that they are to have."""

    name: str
    partitions: Sequence[Partition]
    replicas: int
    min_insync: int = 1


def find_main_rack(racks: Mapping[str, str | None], voters: Collection[str]) -> str | None:
    """Returns the rack with a majority of the voters, if the nodes are in exactly two racks.

    >>> find_main_rack({"a": "hall", "b": "hall", "c": "office"}, "abc")
    'hall'
    """
    names = set(racks.values())
    if len(names) != 2 or None in names:
        return None
    votes = Counter(racks.get(voter) for voter in voters)
    return next((rack for rack, count in votes.items() if 2 * count > len(voters)), None)
