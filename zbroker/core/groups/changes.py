"""Tells a backup which groups it has to read again, so that it pauses the commits of transactions only briefly.

A backup needs all groups' offsets and all partitions' ends from a moment at which no transaction is being committed. So
it pauses these commits while it reads them. But a cluster may have tens of thousands of groups of *loads*: each run of
`produce --once` keeps its checkpoint in a group, one for each file, and most never change again. Reading them all would
make the pause long. So the backup works in two steps:

1. Before the pause, it lists and reads all groups. Each coordinator's list comes with a *version*, which stands for the
   changes so far.
2. During the pause, it lists the groups again, and passes that version. It gets only the loads that have changed since,
   and all other groups, the *readers*. These commit all the time, so their changes are not tracked.

For example, the backup has got the version "T/7". Then one load commits, which is change 8. `names_since("T/7")`
returns the readers and that load.

Nothing here is stored. A version is valid only at the coordinator that gave it, and any other coordinator answers with
all groups.
"""

from __future__ import annotations

from itertools import takewhile

from zbroker.core.groups.state import GroupsState
from zbroker.shared.lag import LOAD_PREFIX


class GroupChanges:
    """The changes that one coordinator has made.

    Args:
        term: the first part of each version. It differs from that of every other coordinator of the partition.
    """

    def __init__(self, state: GroupsState, term: str) -> None:
        self._state = state
        self._term = term
        self._count = 0
        self._readers = {name for name in state.groups if not name.startswith(LOAD_PREFIX)}
        self._loads: dict[str, int] = {}
        """By load, the value of `_count` at its last change. The latest change comes last."""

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
