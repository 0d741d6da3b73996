"""Tells a backup which groups it has to read again while commits are paused, so that the pause stays short.

These are all groups of consumers, the *readers*, but only those groups of *loads* that have changed. A load is a run of
`produce --once`, which keeps its checkpoint in a group. Loads pile up, one for each file, and most never change again.

The backup passes in the *version* that it got when it first read the groups. Nothing here is stored: a version counts
only at the coordinator that gave it, and any other coordinator names all groups.
"""

from __future__ import annotations

from itertools import takewhile

from zbroker.core.groups.state import GroupsState
from zbroker.shared.lag import LOAD_PREFIX


class GroupChanges:
    """The changes that one coordinator has made.

    Args:
        term: differs from that of every other coordinator of the partition.
    """

    def __init__(self, state: GroupsState, term: str) -> None:
        self._state = state
        self._term = term
        self._count = 0
        self._readers = {name for name in state.groups if not name.startswith(LOAD_PREFIX)}
        self._loads: dict[str, int] = {}
        """The count at each load's last change, in that order."""

    @property
    def version(self) -> str:
        """Stands for the changes so far."""
        return f"{self._term}/{self._count}"

    def note(self, name: str) -> None:
        """Notes that a record of a group has been applied."""
        self._readers.discard(name)
        self._loads.pop(name, None)
        if name not in self._state.groups:
            return
        if name.startswith(LOAD_PREFIX):
            self._count += 1
            self._loads[name] = self._count
        else:
            self._readers.add(name)

    def names_since(self, version: str) -> list[str]:
        """Returns the readers and the loads that have changed since a version, or all groups if it is not known."""
        term, _, count = version.rpartition("/")
        if term != self._term or not count.isdecimal():
            return list(self._state.groups)
        known = int(count)
        return [*sorted(self._readers), *takewhile(lambda name: self._loads[name] > known, reversed(self._loads))]
