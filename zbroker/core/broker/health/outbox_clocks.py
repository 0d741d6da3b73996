"""Remembers the devices whose clocks differ from this node's, for the finding `outbox_clock_differs`.

A device with an outbox gives its records timestamps by its own clock, so a wrong clock puts them into wrong periods and
windows. The outbox compares its clock with the node's, and reports its *lead*: by how many ms it is ahead, or behind if
negative. A report counts for `REMEMBERED_MS`. Times are monotonic ms.
"""

from __future__ import annotations

import msgspec

from zbroker.core.metadata.health.node_checks import OutboxClock

REMEMBERED_MS = 3_600_000
OWNERS_MAX = 1000
WRITERS_MAX = 20
"""The devices that are remembered for one owner, so that one user's devices displace no other user's."""


class SavedClock(msgspec.Struct, frozen=True):
    """A device's last report, for a restarted node."""

    owner: str
    writer: str
    lead_ms: int
    age_ms: int


class OutboxClocks:
    """The devices whose clocks differ from this node's. An *owner* is a user, or without keys an address."""

    def __init__(self) -> None:
        self._owners: dict[str, dict[str, tuple[int, int]]] = {}
        """By owner and writer, the time of the last report and its lead. The latest writer comes last."""

    def add(self, owner: str, writer: str, lead: int, now: int) -> None:
        """Takes a report. A lead of 0 says that the clock is right again."""
        if owner not in self._owners and len(self._owners) >= OWNERS_MAX:
            return
        writers = self._owners.setdefault(owner, {})
        writers.pop(writer, None)
        if lead:
            writers[writer] = (now, lead)
        if len(writers) > WRITERS_MAX:
            del writers[next(iter(writers))]

    def to_save(self, now: int) -> list[SavedClock]:
        """Returns the last report of each device."""
        return [
            SavedClock(owner, writer, lead, now - at)
            for owner, writers in self._owners.items()
            for writer, (at, lead) in writers.items()
        ]

    def differing(self, now: int) -> list[OutboxClock]:
        """Returns each owner's latest report, sorted, and forgets old reports. Call it regularly."""
        found = []
        for owner, writers in list(self._owners.items()):
            recent = {writer: report for writer, report in writers.items() if now < report[0] + REMEMBERED_MS}
            if not recent:
                del self._owners[owner]
                continue
            self._owners[owner] = recent
            writer, (_, lead) = next(reversed(recent.items()))
            found.append(OutboxClock(owner, writer, lead, has_others=len(recent) > 1))
        return sorted(found)
