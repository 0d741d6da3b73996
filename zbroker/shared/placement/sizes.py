"""Evens out the nodes' bytes by exchanging large replicas for small ones, which leaves all counts as even as they are.

An exchange must be worth its copying, by the margins below. To disturb a cluster that needs no other change, it must be
worth twice these margins. So partitions can grow a little after a plan without giving the next plan something to do.

This is a step of the planner. For example, node a has replicas of 900 and 800 MiB, and node b has two of 100 MiB. Their
counts are even, but a's disk fills first. Exchanging the 900 MiB for 100 MiB leaves a with 900 MiB, and b with 1000
MiB.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import defaultdict
from collections.abc import Iterator
from itertools import permutations
from operator import attrgetter

from zbroker.shared.placement.layout import Draft, Layout, Tally

NODE_MARGIN, NODE_MARGIN_BYTES = 0.05, 16 << 20
"""The emptier node must stay below the fuller node's former size by this share, plus these bytes."""
REPLICA_MARGIN, REPLICA_MARGIN_BYTES = 0.15, 1 << 20
"""The small replica must be smaller than the large replica by this share, plus these bytes."""

Exchange = tuple[Draft, Draft | None]
"""What the fuller node gives, and what it takes. A node with more replicas than the other need not take any."""

_size = attrgetter("size")


def even_sizes(layout: Layout) -> bool:
    """Makes the exchanges that are worth their copying. Returns whether there were any."""
    if not any(map(_size, layout.total.drafts)):
        return False
    pairs = list(permutations(layout.usable, 2))
    is_changed = any(draft.is_changed for draft in layout.total.drafts)
    if not is_changed and not any(any(_exchanges(layout, *pair, margins=2)) for pair in pairs):
        return False
    searches = {pair: _exchanges(layout, *pair, margins=1) for pair in pairs}
    has_exchanged = False
    while searches:
        heavy, light = max(searches, key=lambda pair: layout.sizes[pair[0]] - layout.sizes[pair[1]])
        exchange = next(searches[heavy, light], None)
        if exchange is None:
            del searches[heavy, light]
            continue
        large, small = exchange
        layout.move(large, heavy, light)
        if small is not None and not layout.fits(small, heavy):  # the two nodes share a disk
            layout.move(large, light, heavy)
            continue
        if small is not None:
            layout.move(small, light, heavy)
        has_exchanged = True
    return has_exchanged


def _exchanges(layout: Layout, heavy: str, light: str, *, margins: int) -> Iterator[Exchange]:
    """Yields exchanges between two nodes, each for the layout as it is at that moment."""

    def excess() -> float:
        margin = NODE_MARGIN * layout.sizes[heavy] + NODE_MARGIN_BYTES
        return layout.sizes[heavy] - layout.sizes[light] - margins * margin

    kept = layout.movable(layout.total.drafts, heavy, light) if excess() > 0 else []
    if not kept:
        return
    offers = _Offers(layout, light, heavy)
    for large in sorted(kept, key=lambda draft: (draft.added_copies(heavy, light), -draft.size)):
        above = large.size - excess()
        below = large.size - margins * (REPLICA_MARGIN * large.size + REPLICA_MARGIN_BYTES)
        if below <= max(0, above) or not layout.may_move(large, heavy, light):
            continue
        if above < 0 and _has_more(large.tally, heavy, light) and _has_more(layout.total, heavy, light):
            yield large, None
        elif small := offers.find(large, above, below):
            yield large, small


def _has_more(tally: Tally, node: str, other: str) -> bool:
    return tally.replicas[node] > tally.replicas[other]


class _Offers:
    """The replicas that the emptier node can give in return."""

    def __init__(self, layout: Layout, light: str, heavy: str) -> None:
        self._layout = layout
        self._light = light
        self._heavy = heavy
        self._by_size: defaultdict[tuple[int, Tally], list[Draft]] = defaultdict(list)
        for draft in sorted(layout.movable(layout.total.drafts, light, heavy), key=_size):
            for tally in (draft.tally, layout.total):
                self._by_size[draft.added_copies(light, heavy), tally].append(draft)

    def find(self, large: Draft, above: float, below: float) -> Draft | None:
        """Returns the cheapest replica between two sizes. It is of the same topic, unless both topics stay as even."""
        tallies = [large.tally]
        if _has_more(large.tally, self._heavy, self._light):
            tallies.append(self._layout.total)
        found = (self._smallest(copies, tally, above, below) for copies in (-1, 0, 1) for tally in tallies)
        return next(filter(None, found), None)

    def _smallest(self, copies: int, tally: Tally, above: float, below: float) -> Draft | None:
        drafts = self._by_size[copies, tally]
        at = bisect_right(drafts, above, key=_size)
        while at < len(drafts) and drafts[at].size < below:
            draft = drafts.pop(at)
            keeps_topic_even = draft.tally is tally or _has_more(draft.tally, self._light, self._heavy)
            if keeps_topic_even and self._layout.may_move(draft, self._light, self._heavy):
                return draft
        return None
