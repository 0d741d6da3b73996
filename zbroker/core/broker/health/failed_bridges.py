"""Keeps which bridges and views have failed, as their processes report it, for the findings about them.

One process may run several bridges or views, and goes on if one of them fails. So the failure does not show as a
service that has ended. The process repeats its report while the failure lasts. A failure is forgotten when it is
reported without a cause, or has not been repeated for `UNHEARD_MS`. Times are monotonic ms.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.core.broker.health.failing_parts import PARTS_MAX, TOPIC_PARTS_MAX, UNHEARD_MS
from zbroker.protocol.messages import BridgeFailure


class FailedBridges:
    """The failures that are still being reported."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str, bool], tuple[int, BridgeFailure]] = {}
        """By the reporter's topic, the failure's name and its `is_view`: the time of the report, and the failure."""

    def add(self, topic: str, failures: Sequence[BridgeFailure], now: int) -> None:
        """Takes a report."""
        for failure in failures:
            key = (topic, failure.name, failure.is_view)
            if not failure.cause:
                self._latest.pop(key, None)
            elif key in self._latest or self._has_room(topic):
                self._latest[key] = (now, failure)

    def _has_room(self, topic: str) -> bool:
        return len(self._latest) < PARTS_MAX and sum(key[0] == topic for key in self._latest) < TOPIC_PARTS_MAX

    def causes(self, now: int) -> dict[str, str]:
        """Returns the bridges' causes by name, and forgets old reports. Call it regularly."""
        self._latest = {key: (at, failure) for key, (at, failure) in self._latest.items() if now < at + UNHEARD_MS}
        return {failure.name: failure.cause for failure in self._bridges() if not failure.is_warning}

    def warnings(self) -> dict[str, str]:
        """Returns by name what the bridges that still work have left out, as of the last call of `causes`."""
        return {failure.name: failure.cause for failure in self._bridges() if failure.is_warning}

    def _bridges(self) -> list[BridgeFailure]:
        return [failure for failure in self._failures() if not failure.is_view]

    def views(self) -> list[BridgeFailure]:
        """Returns one failure for each view, as of the last call of `causes`."""
        return list({failure.name: failure for failure in self._failures() if failure.is_view}.values())

    def _failures(self) -> list[BridgeFailure]:
        return [self._latest[key][1] for key in sorted(self._latest)]
