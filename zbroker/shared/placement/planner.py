"""Plans where replicas go, for new topics, new partitions and every move.

The rules, of which none is followed at the cost of an earlier one:

1. Fill no disk.
2. Keep a partition's replicas on different machines, `min_insync` of them in the main rack, and in different racks.
3. Spread each topic's replicas and leaders over all nodes, and then those of the whole cluster.
4. Even out the bytes, and copy little.

The planner keeps the replicas that can stay, adds those that are missing, and then improves the layout until no step
helps. Each step improves one rule and harms no earlier rule, so the search ends, and ends at once on its own result.
The same input always gives the same plan.

The *main rack* exists only in a cluster with two racks. It has the majority of the voters, so it can go on alone.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping, Sequence

from zbroker.errors import InvalidRequest
from zbroker.shared.placement.counts import LEADERSHIPS, REPLICAS, even_counts
from zbroker.shared.placement.layout import HEADROOM_MIN, HEADROOM_PERCENT, Crowding, Draft, Layout
from zbroker.shared.placement.model import Node, Topic
from zbroker.shared.placement.sizes import even_sizes


def plan(
    nodes: Mapping[str, Node], topics: Sequence[Topic], *, main_rack: str | None = None, rebalance: bool = True
) -> dict[str, list[list[str]]]:
    """Returns the replicas of each partition by topic name, the preferred leader first.

    Args:
        nodes: the nodes by name. Replicas on any other node move away.
        main_rack: the rack that is to go on alone; see `find_main_rack`.
        rebalance: False moves only the replicas that cannot stay.

    Raises:
        InvalidRequest: too few nodes are usable, or a replica that must be copied fits on no disk.

    >>> from zbroker.shared.placement.model import Partition
    >>> plan({"a": Node(), "b": Node(), "c": Node()}, [Topic("sales", [Partition()] * 3, replicas=2)])
    {'sales': [['a', 'b'], ['b', 'c'], ['c', 'a']]}
    """
    layout = Layout(nodes, topics, main_rack, rebalance=rebalance)
    for draft in layout.drafts:
        for node in _staying(layout, draft):
            layout.add(draft, node)
    _add_missing(layout)
    if len(layout.usable) > 1 or layout.can_crowd:
        _improve(layout)
    _even_successors([draft.nodes for draft in layout.drafts if not draft.given.nodes])
    placed: dict[str, list[list[str]]] = {topic.name: [] for topic in topics}
    for draft in layout.drafts:
        placed[draft.topic.name].append(draft.nodes)
    return placed


def _improve(layout: Layout) -> None:
    # Leaders come last, as they never limit where replicas go. A change of leaders lowers the margins of `even_sizes`.
    while _separate(layout) or even_counts(layout, REPLICAS) or even_sizes(layout) or even_counts(layout, LEADERSHIPS):
        pass


def _staying(layout: Layout, draft: Draft) -> Sequence[str]:
    """Returns the present replicas that can stay. Of too many, the most crowded go, and else the last."""
    if draft.given.is_fixed:
        return draft.given.nodes
    nodes = [node for node in draft.given.nodes if node in layout.nodes]
    while len(nodes) > draft.topic.replicas:
        surplus = min(reversed(nodes), key=lambda node: layout.crowding(draft, set(nodes) - {node}))
        nodes.remove(surplus)
    return nodes


def _add_missing(layout: Layout) -> None:
    """Gives every partition its number of replicas. The largest choose first, while the disks have most room."""
    drafts = sorted(layout.total.drafts, key=lambda draft: -draft.size)
    for draft in drafts:
        if not draft.nodes:
            layout.add(draft, _next_leader(layout, draft))
    shifts = dict.fromkeys(layout.nodes, 0)
    ring = {node: position for position, node in enumerate(sorted(layout.nodes))}
    for draft in drafts:
        leader = draft.nodes[0]
        # The start moves on with each partition that a node leads, so that all other nodes follow it.
        start = ring[leader] + 1 + shifts[leader] % max(len(ring) - 1, 1)
        shifts[leader] += 1
        while len(draft.nodes) < draft.topic.replicas:
            layout.add(draft, _next_follower(layout, draft, ring, start))


def _next_leader(layout: Layout, draft: Draft) -> str:
    """Returns the node that leads fewest. Ties go to the rack that leads fewest, then to the fewest replicas."""
    takers = _takers(layout, draft)
    if len(takers) == 1:
        return takers[0]
    leaderships = layout.total.leaderships
    racks = {name: node.rack or node.machine or name for name, node in layout.nodes.items()}
    of_racks: defaultdict[str, int] = defaultdict(int)
    for node, rack in racks.items():
        of_racks[rack] += leaderships[node]
    return min(takers, key=lambda node: (leaderships[node], of_racks[racks[node]], layout.total.replicas[node]))


def _next_follower(layout: Layout, draft: Draft, ring: Mapping[str, int], start: int) -> str:
    """Returns a node apart from the other replicas, with the fewest replicas. Ties go to the next node in the ring."""

    def order(node: str) -> tuple[Crowding, int, int]:
        crowding = layout.crowding(draft, (*draft.nodes, node))
        return crowding, layout.total.replicas[node], (ring[node] - start) % len(ring)

    return min(_takers(layout, draft), key=order)


def _takers(layout: Layout, draft: Draft) -> list[str]:
    """Returns the nodes that can take one more replica. An empty partition fills no disk, so it is never refused."""
    others = [node for node in layout.usable if node not in draft.nodes]
    if not others:
        raise InvalidRequest(
            f"topic {draft.topic.name!r} keeps {draft.topic.replicas} replicas of each partition, and the nodes that "
            f"can keep partition {draft.number} are: {', '.join(sorted(draft.nodes)) or 'none'}; add a node, bring "
            "back a node that is down or drained, or give the topic fewer replicas"
        )
    with_room = [node for node in others if layout.fits(draft, node)]
    if with_room or not draft.size:
        return with_room or others
    rooms = ", ".join(f"{node} has room for {_in_mib(max(0, layout.room(node)))} more" for node in others)
    raise InvalidRequest(
        f"partition {draft.number} of {draft.topic.name!r} ({_in_mib(draft.size)}) does not fit: {rooms}, since a move "
        f"leaves {HEADROOM_PERCENT}% of a node's space free, and at least {HEADROOM_MIN >> 20} MiB; free some space, "
        "add a node, or have topics keep less"
    )


def _in_mib(size: int) -> str:
    return f"{size / (1 << 20):,.1f} MiB"


def _separate(layout: Layout) -> bool:
    """Moves one replica of each partition that can be less crowded. Returns whether there was such a partition."""
    has_moved = False
    known: dict[tuple[frozenset[str], int], list[tuple[Crowding, str, str]]] = {}
    for draft in layout.total.drafts if layout.can_crowd else ():
        key = frozenset(draft.nodes), draft.outside_max
        if key not in known:
            known[key] = _separating_moves(layout, draft)
        counts, totals = draft.tally.replicas, layout.total.replicas
        moves = [
            (crowding, draft.added_copies(old, new), counts[new] - counts[old], totals[new] - totals[old], old, new)
            for crowding, old, new in known[key]
            if layout.may_move(draft, old, new)
        ]
        if moves:
            layout.move(draft, *min(moves)[-2:])
            has_moved = True
    return has_moved


def _separating_moves(layout: Layout, draft: Draft) -> list[tuple[Crowding, str, str]]:
    """Returns the moves that make a partition less crowded, each as its result, the old node and the new node."""
    before = layout.crowding(draft, draft.nodes)
    return [
        (after, old, new)
        for old in draft.nodes
        if layout.nodes[old].is_usable
        for new in layout.usable
        if new not in draft.nodes and (after := layout.crowding_after(draft, old, new)) < before
    ]


def _even_successors(placed: Sequence[list[str]]) -> None:
    """Orders the followers so that a failed node's leaderships go to several nodes: the first follower succeeds it."""
    successions: defaultdict[tuple[str, str], int] = defaultdict(int)
    for chosen in placed:
        if len(chosen) > 2:
            counts = [successions[chosen[0], node] for node in chosen[1:]]
            chosen.insert(1, chosen.pop(1 + counts.index(min(counts))))
            successions[chosen[0], chosen[1]] += 1
