"""Evens out the nodes' numbers of replicas and of leaderships: first within each topic, then in the whole cluster.

This is a step of the planner, and works on its `Layout`, the working copy of the plan. A `Draft` is one partition in
it, and a `Tally` has each node's counts for one topic or for the cluster.

As long as two nodes differ by two or more, the fuller node passes a replica or a leadership to the emptier one. Disks,
racks or the partitions' other replicas may forbid each direct move. Then a *chain* is tried: with the counts a=3, b=2
and c=1, a passes one partition to b, and b passes another to c. Evening out the cluster never makes a topic less even.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from itertools import pairwise
from operator import attrgetter
from typing import NamedTuple

from zbroker.shared.placement.layout import Draft, Layout, Tally


class Role(NamedTuple):
    """What nodes pass to each other, replicas or leaderships. The functions take the old node, then the new node."""

    counts: Callable[[Tally], dict[str, int]]
    candidates: Callable[[Layout, Sequence[Draft], str, str], list[Draft]]
    may_pass: Callable[[Layout, Draft, str, str], bool]
    pass_on: Callable[[Layout, Draft, str, str], None]


def _replicas_to_move(layout: Layout, drafts: Sequence[Draft], old: str, new: str) -> list[Draft]:
    """Returns the cheapest moves first. Among partitions of about the same size, followers go before leaders."""
    found = layout.movable(drafts, old, new)
    return sorted(found, key=lambda each: (each.added_copies(old, new), each.size.bit_length(), each.nodes[0] == old))


def _leaderships_to_move(_layout: Layout, drafts: Sequence[Draft], old: str, new: str) -> list[Draft]:
    """Returns those partitions first that the plan changes anyway."""
    found = [draft for draft in drafts if draft.nodes[0] == old and new in draft.nodes]
    return sorted(found, key=lambda draft: not draft.is_changed)


REPLICAS = Role(attrgetter("replicas"), _replicas_to_move, Layout.may_move, Layout.move)
LEADERSHIPS = Role(attrgetter("leaderships"), _leaderships_to_move, Layout.may_hand_over, Layout.hand_over)


def even_counts(layout: Layout, role: Role) -> bool:
    """Brings the nodes' counts to within one of each other, where the layout allows it. Returns whether any changed."""
    has_changed = False
    for tally in (*layout.topics, layout.total):
        while _is_uneven(role.counts(tally), layout.usable) and _Round(layout, tally, role).run():
            has_changed = True
    return has_changed


def _is_uneven(counts: dict[str, int], nodes: Sequence[str]) -> bool:
    values = [counts[node] for node in nodes]
    return bool(values) and max(values) - min(values) > 1


class _Round:
    """Looks at each partition at most once for each pair of nodes. What its changes make possible, the next finds."""

    def __init__(self, layout: Layout, tally: Tally, role: Role) -> None:
        self._layout = layout
        self._tally = tally
        self._role = role
        self._candidates: dict[tuple[str, str], list[Draft]] = {}

    def run(self) -> bool:
        """Returns whether anything has changed. Chains change more partitions, so they are the last resort."""
        return self._repeat(self._pass_directly) or self._repeat(self._pass_along_chain)

    def _repeat(self, step: Callable[[str, str], bool]) -> bool:
        has_changed = False
        while any(step(heavy, light) for heavy, light in self._uneven_pairs()):
            has_changed = True
        return has_changed

    def _uneven_pairs(self) -> Iterator[tuple[str, str]]:
        """Yields the pairs of nodes that differ by two or more, beginning with the fullest and the emptiest."""
        counts, totals = self._role.counts(self._tally), self._role.counts(self._layout.total)
        order = sorted(self._layout.usable, key=lambda node: (counts[node], totals[node]))
        for heavy in reversed(order):
            for light in order:
                if counts[heavy] - counts[light] < 2:
                    break
                yield heavy, light

    def _find(self, old: str, new: str) -> Draft | None:
        """Returns the best partition that one node can pass to another."""
        waiting = self._candidates.get((old, new))
        if waiting is None:
            best_first = self._role.candidates(self._layout, self._tally.drafts, old, new)
            waiting = self._candidates[old, new] = best_first[::-1]
        while waiting:
            draft = waiting[-1]
            in_topic = self._role.counts(draft.tally)
            keeps_topic_even = draft.tally is self._tally or in_topic[old] > in_topic[new]
            if keeps_topic_even and self._role.may_pass(self._layout, draft, old, new):
                return draft
            waiting.pop()
        return None

    def _pass_directly(self, old: str, new: str) -> bool:
        draft = self._find(old, new)
        if draft is not None:
            self._role.pass_on(self._layout, draft, old, new)
        return draft is not None

    def _pass_along_chain(self, heavy: str, light: str) -> bool:
        """Relieves a node by way of other nodes, each of which takes one partition and gives another."""
        done: list[tuple[Draft, str, str]] = []
        for old, new in pairwise(self._shortest_chain(heavy, light)):
            draft = self._find(old, new)
            if draft is None:  # an earlier link has used the same partition, or the same disk
                for link in reversed(done):
                    self._role.pass_on(self._layout, *link)
                return False
            self._role.pass_on(self._layout, draft, old, new)
            done.append((draft, new, old))
        return bool(done)

    def _shortest_chain(self, first: str, last: str) -> list[str]:
        chains = [[first]]
        reached = {first}
        for chain in chains:
            for node in self._layout.usable:
                if node in reached or self._find(chain[-1], node) is None:
                    continue
                if node == last:
                    return [*chain, node]
                reached.add(node)
                chains.append([*chain, node])
        return []
