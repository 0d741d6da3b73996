"""Keeps track of the times that have early records, whose timestamp is later than their arrival. Pure.

A view has to know which periods have lost records, since those become final. A topic reports only one time for that,
`lost_until`: all its deleted records were older. For this report, it counts a record as no newer than its arrival.
Otherwise one wrong clock would make all periods final. So the report hides that a later period has lost an early
record. Only the view can know that, and it has to store it while the record is still there.

For example, a record arrives on 1 March with a timestamp of 5 March, so its *lead* is four days. After it has expired,
the topic may report 2 March. The view's entry for 5 March with a lead of four days then shows that 5 March may have
lost a record, because 2 March plus the lead is later.

The entries are stored in an offset's metadata, which is small. So entries with similar leads are joined. A joined entry
may claim too many times, but never too few.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

import msgspec

from zbroker.client.periods import Period
from zbroker.shared.topics import HOUR

_GONE = 2**60
"""The lead of times that have lost their records already."""
_KINDS = 12
"""The highest class of leads. Class 0 has leads below an hour, each further class reaches twice as far, and this one
has all that are longer. More classes would be more exact, and need more room."""


class Early(msgspec.Struct, frozen=True, array_like=True):
    """Records with timestamps from `since` to before `until` have arrived up to `lead` before these timestamps."""

    since: int
    until: int
    lead: int

    def lost(self, lost_until: int) -> Period:
        """Returns the timestamps, from `lost_until` on, at which the topic may have deleted some of these records."""
        return Period(max(self.since, lost_until), min(self.until, lost_until + self.lead))


def joined(found: Iterable[Early], lost_until: int) -> tuple[Early, ...]:
    """Returns at most one entry for each class of leads, without the times before `lost_until`."""
    kinds: dict[int, Early] = {}
    for one in found:
        if one.until > lost_until:
            kind = _GONE if one.lead == _GONE else min((one.lead // HOUR).bit_length(), _KINDS)
            known = kinds.get(kind, one)
            since = max(lost_until, min(one.since, known.since))
            kinds[kind] = Early(since, max(one.until, known.until), max(one.lead, known.lead))
    return tuple(kinds[kind] for kind in sorted(kinds))


def without_lost(entries: Sequence[Early], lost_until: int, since: int) -> list[Early]:
    """Returns the entries without their lost timestamps from `since` on, whose rows no longer count lost records."""
    left = []
    for one in entries:
        lost = one.lost(lost_until)
        if lost.until <= max(since, lost.since):
            left.append(one)
            continue
        if one.since < since:
            left.append(Early(one.since, since, _GONE))
        if lost.until < one.until:
            left.append(Early(lost.until, one.until, one.lead))
    return left
