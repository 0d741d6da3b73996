"""Holds the planner's working copy of a cluster: where each replica is, and which changes are allowed.

The planner's steps try many moves. `Layout` keeps the nodes' counts and bytes up to date with each, and `may_move`
refuses a move that would fill a disk or increase a partition's *crowding*: how many of its replicas would fail
together, because they share a machine or a rack.

A partition's *holders* are the nodes that have its records or are getting them already, so that a replica there needs
no new copy. In a cluster with two racks, the *main rack* is the one with a majority of the voters, if either has one.
Only it can go on alone, so it should have `min_insync` replicas of each partition, unless those would be all of the
partition's replicas.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from itertools import combinations

from zbroker.shared.placement.model import Node, Partition, Topic

HEADROOM_PERCENT = 20
"""The share of a node's space, its records plus its free bytes, that no move takes."""
HEADROOM_MIN = 32 << 20

Crowding = tuple[int, int, int]
"""Of one partition: pairs of replicas on a machine, replicas too many outside the main rack, and pairs in a rack."""


class Tally:
    """Some partitions, a topic's or all, with each node's number of replicas and leaderships."""

    def __init__(self, nodes: Iterable[str]) -> None:
        self.drafts: list[Draft] = []
        self.replicas = dict.fromkeys(nodes, 0)
        self.leaderships = self.replicas.copy()


class Draft:
    """One partition in the plan. `nodes` are its planned replicas, which only `Layout` adds and replaces."""

    __slots__ = ("given", "holders", "nodes", "number", "outside_max", "size", "tally", "topic")

    def __init__(self, topic: Topic, number: int, tally: Tally) -> None:
        self.topic = topic
        self.number = number
        self.tally = tally
        self.given: Partition = topic.partitions[number]
        self.size = self.given.size
        self.holders = (*self.given.nodes, *self.given.holders)
        self.nodes: list[str] = []
        # If the main rack needed every replica to go on alone, a fire there would take them all.
        self.outside_max = topic.replicas - topic.min_insync or topic.replicas

    @property
    def is_changed(self) -> bool:
        """Whether the plan gives the partition other replicas, or another order."""
        return self.nodes != list(self.given.nodes)

    def added_copies(self, old: str, new: str) -> int:
        """Returns how many more replicas must be copied if one goes to another node: -1, 0 or 1."""
        return (old in self.holders) - (new in self.holders)


class Layout:
    """All partitions of a plan, at first without replicas.

    Attributes:
        usable: the nodes that may get replicas, sorted.
        total: the counts of the whole cluster, with the partitions that may change.
        topics: the same for each topic.
        sizes: each node's bytes once the plan is carried out.
    """

    def __init__(
        self, nodes: Mapping[str, Node], topics: Sequence[Topic], main_rack: str | None, *, rebalance: bool
    ) -> None:
        self.nodes = nodes
        self.usable = sorted(name for name, node in nodes.items() if node.is_usable)
        self.sizes = {name: node.size for name, node in nodes.items()}
        self.total = Tally(nodes)
        for name, node in nodes.items():
            self.total.replicas[name] = node.replicas
            self.total.leaderships[name] = node.leaderships
        self.topics = [Tally(nodes) for _ in topics]
        self.drafts: list[Draft] = []
        for topic, tally in zip(topics, self.topics, strict=True):
            drafts = [Draft(topic, number, tally) for number in range(len(topic.partitions))]
            self.drafts += drafts
            tally.drafts = [draft for draft in drafts if not draft.given.is_fixed]
            self.total.drafts += tally.drafts
        self._rebalance = rebalance
        self._main_rack = main_rack
        self._machines = {name: node.machine or name for name, node in nodes.items()}
        self._incoming = dict.fromkeys(self._machines.values(), 0)
        """The bytes to copy to each machine, whose nodes may well share a disk."""
        self._limits = {
            name: node.free - self._headroom(name, node.free) for name, node in nodes.items() if node.free is not None
        }
        self._crowdings: dict[tuple[frozenset[str], int], Crowding] = {}
        self.can_crowd = len(self._incoming) < len(nodes) or any(node.rack for node in nodes.values())

    # Disks ---

    def _headroom(self, node: str, free: int) -> int:
        used = self.nodes[node].size + sum(draft.size for draft in self.drafts if node in draft.holders)
        return max(HEADROOM_MIN, (free + used) * HEADROOM_PERCENT // 100)

    def room(self, node: str) -> int:
        """Returns the bytes that a node of known free space can still take.

        Replicas that leave it make no room, since they are deleted only at the end of their moves.
        """
        return self._limits[node] - self._incoming[self._machines[node]]

    def fits(self, draft: Draft, node: str) -> bool:
        """Returns whether a node's disk has room for a replica."""
        return node not in self._limits or node in draft.holders or draft.size <= self.room(node)

    # Machines and racks ---

    def crowding(self, draft: Draft, nodes: Iterable[str]) -> Crowding:
        """Returns how much a partition's replicas would fail together on these nodes. Less is better."""
        if not self.can_crowd:
            return 0, 0, 0
        key = frozenset(nodes), draft.outside_max
        found = self._crowdings.get(key)
        if found is None:
            found = self._crowdings[key] = self._count_crowding(*key)
        return found

    def _count_crowding(self, nodes: frozenset[str], outside_max: int) -> Crowding:
        racks = [self.nodes[node].rack for node in nodes]
        on_machine = sum(self._machines[one] == self._machines[other] for one, other in combinations(nodes, 2))
        outside = 0 if self._main_rack is None else len(racks) - racks.count(self._main_rack)
        in_rack = sum(one is not None and one == other for one, other in combinations(racks, 2))
        return on_machine, max(0, outside - outside_max), in_rack

    def crowding_after(self, draft: Draft, old: str, new: str) -> Crowding:
        """Returns a partition's crowding with one replica on another node."""
        return self.crowding(draft, {old, new}.symmetric_difference(draft.nodes))

    # Changes ---

    def add(self, draft: Draft, node: str) -> None:
        """Gives a partition one more replica. The first replica is the preferred leader."""
        draft.nodes.append(node)
        if node in self.nodes:
            self._count_replica(draft, node, 1)

    def may_move(self, draft: Draft, old: str, new: str) -> bool:
        """Returns whether a replica may go to another node: it fits there, and is no closer to the other replicas."""
        if old not in draft.nodes or new in draft.nodes or not self.fits(draft, new):
            return False
        if not self._rebalance and old in draft.given.nodes:
            return False
        return self._keeps_apart(draft, old, new)

    def movable(self, drafts: Iterable[Draft], old: str, new: str) -> list[Draft]:
        """Returns the partitions that may pass `may_move`. Racks often rule out a pair of nodes for all of them."""
        found = [draft for draft in drafts if old in draft.nodes and new not in draft.nodes]
        if self.can_crowd:
            kinds = {(draft.outside_max, *draft.nodes): draft for draft in found}
            if not any(self._keeps_apart(draft, old, new) for draft in kinds.values()):
                return []
        return found

    def _keeps_apart(self, draft: Draft, old: str, new: str) -> bool:
        return not self.can_crowd or self.crowding_after(draft, old, new) <= self.crowding(draft, draft.nodes)

    def move(self, draft: Draft, old: str, new: str) -> None:
        """Puts a replica on another node, together with its leadership."""
        self._count_replica(draft, old, -1)
        draft.nodes[draft.nodes.index(old)] = new
        self._count_replica(draft, new, 1)

    def may_hand_over(self, draft: Draft, old: str, new: str) -> bool:
        """Returns whether a partition's leadership may go from one node to another."""
        return draft.nodes[0] == old and new in draft.nodes and (self._rebalance or draft.is_changed)

    def hand_over(self, draft: Draft, old: str, new: str) -> None:
        """Lets the preferred leader and a follower change places."""
        draft.nodes[draft.nodes.index(new)] = old
        draft.nodes[0] = new
        self._count_leadership(draft, old, -1)
        self._count_leadership(draft, new, 1)

    def _count_replica(self, draft: Draft, node: str, change: int) -> None:
        draft.tally.replicas[node] += change
        self.total.replicas[node] += change
        self.sizes[node] += change * draft.size
        if node not in draft.holders:
            self._incoming[self._machines[node]] += change * draft.size
        if draft.nodes[0] == node:
            self._count_leadership(draft, node, change)

    def _count_leadership(self, draft: Draft, node: str, change: int) -> None:
        draft.tally.leaderships[node] += change
        self.total.leaderships[node] += change
