"""Warns of a group whose last member has fallen silent, if no member joins within `ABANDONED_AFTER_MS`.

Nobody reads such a group's topics any more, and the consumer probably has crashed, since it did not leave in order. The
removal of a silent member is by itself logged only as information: a device may have restarted, or lost its WiFi for a
moment. The warning goes to the node's log. Nothing here is stored, so a new coordinator does not give it.
"""

from __future__ import annotations

from typing import NamedTuple

from zbroker.core.groups.coordinator_result import CoordinatorResult
from zbroker.core.groups.state import Group, GroupsState

ABANDONED_AFTER_MS = 300_000


class _Emptied(NamedTuple):
    due_at: int
    empty_since: int | None
    client: str


class AbandonedGroups:
    """The groups that have lately lost their last member to silence, the oldest first."""

    def __init__(self, state: GroupsState, result: CoordinatorResult) -> None:
        self._state = state
        self._result = result
        self._emptied: dict[str, _Emptied] = {}

    def on_silent(self, group: Group, client: str, run_time: int) -> None:
        """Notes that a silent member was removed from a group."""
        self._emptied.pop(group.name, None)
        if not group.members:
            self._emptied[group.name] = _Emptied(run_time + ABANDONED_AFTER_MS, group.empty_since, client)

    def on_tick(self, run_time: int) -> None:
        """Reports each group that has had no member since, once."""
        while self._emptied:
            name, emptied = next(iter(self._emptied.items()))
            if run_time < emptied.due_at:
                return
            del self._emptied[name]
            group = self._state.groups.get(name)
            if group is not None and not group.members and group.empty_since == emptied.empty_since:
                minutes = ABANDONED_AFTER_MS // 60_000
                self._result.report("group_abandoned", group=name, client=emptied.client, minutes=minutes)
