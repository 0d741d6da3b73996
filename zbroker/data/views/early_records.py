"""Remembers which times have records from a clock that was ahead. Pure.

A topic reports only a floor for its deleted records, and counts each of them as no newer than its arrival. Otherwise
one wrong clock would make all periods final. So only the view can know that a later period has lost such a record, and
it has to store that while the record is still there.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from zbroker.client.periods import Period
from zbroker.shared.topics import HOUR

_GONE = 2**60
"""The lead of times that have lost their records already."""
_KINDS = 12
"""Leads of up to an hour form the first kind, and each further kind reaches twice as far."""


class Early(msgspec.Struct, frozen=True, array_like=True):
    """Records with timestamps from `since` to before `until` have arrived up to `lead` before these timestamps."""

    since: int
    until: int
    lead: int

    def lost(self, floor: int) -> Period:
        """Returns the timestamps from a topic's floor on of which the topic may have deleted records."""
        return Period(max(self.since, floor), min(self.until, floor + self.lead))


def joined(found: Iterable[Early], floor: int) -> tuple[Early, ...]:
    """Returns one entry for each kind of lead, so that their number is bounded. What is below a floor is left out."""
    kinds: dict[int, Early] = {}
    for one in found:
        if one.until > floor:
            kind = _GONE if one.lead == _GONE else min((one.lead // HOUR).bit_length(), _KINDS)
            known = kinds.get(kind, one)
            since = max(floor, min(one.since, known.since))
            kinds[kind] = Early(since, max(one.until, known.until), max(one.lead, known.lead))
    return tuple(kinds[kind] for kind in sorted(kinds))


def without_lost(entries: Sequence[Early], floor: int, since: int) -> list[Early]:
    """Returns the entries without the lost timestamps from a time on, whose rows no longer count the lost records."""
    left = []
    for one in entries:
        lost = one.lost(floor)
        if lost.until <= max(since, lost.since):
            left.append(one)
            continue
        if one.since < since:
            left.append(Early(one.since, since, _GONE))
        if lost.until < one.until:
            left.append(Early(lost.until, one.until, one.lead))
    return left
