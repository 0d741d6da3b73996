"""Finds the views whose worker has died or hangs, so that nobody takes their outdated rows for current ones.

A view's note says whether its worker should be `running`, or was `stopped` on purpose. A running worker also reports to
the nodes every ten seconds. A view is *missing* if its note says `running`, and no report has come for `SILENT_S`.

Each node with a replica of the view's group counts this silence, so that a new coordinator knows it at once. It counts
only the seconds in which it has run and could be reached, so that a node which was frozen or has just started blames no
worker.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from zbroker.protocol.messages import BridgeFailure

SILENT_S = 30
"""Three times the interval between a worker's reports."""


class NotedView(NamedTuple):
    """A view's name, the `WorkerState` in its note, and whether this node coordinates its group."""

    name: str
    worker: str
    is_coordinated: bool


class ViewWorkers:
    """The workers of the views. Only a coordinator names a view, since a follower's note may be outdated.

    Attributes:
        missing: the views whose worker has died or hangs, sorted.
        unserved: those, and the views that were stopped on purpose, sorted.
    """

    def __init__(self) -> None:
        self.missing: list[str] = []
        self.unserved: list[str] = []
        self._silences: dict[str, int] = {}

    def on_report(self, topic: str, failures: Iterable[BridgeFailure]) -> None:
        """Takes a view's report in the name of its own topic as a sign of life, whatever the report says."""
        if topic in self._silences and any(one.is_view and one.name == topic for one in failures):
            self._silences[topic] = 0

    def on_second(self, views: Sequence[NotedView], *, is_reachable: bool) -> None:
        """Counts a second.

        Args:
            is_reachable: whether workers send their reports to this node. If not, their silence proves nothing.
        """
        silences = {view.name: self._silences.get(view.name, 0) for view in views if view.worker == "running"}
        self._silences = {
            name: seconds + 1 if is_reachable or seconds > SILENT_S else 0 for name, seconds in silences.items()
        }
        own = [view for view in views if view.is_coordinated]
        stopped = [view.name for view in own if view.worker == "stopped"]
        self.missing = sorted(view.name for view in own if self._silences.get(view.name, 0) > SILENT_S)
        self.unserved = sorted([*self.missing, *stopped])
