"""Keeps which bridges have failed, as the other bridges of their files report it. Times are monotonic ms."""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.broker.health.failing_parts import PARTS_MAX, TOPIC_PARTS_MAX, UNHEARD_MS
from zbroker.protocol.messages import BridgeFailure


class FailedBridges:
    """The failures that are still being reported."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], tuple[int, str]] = {}
        """By the reporter's topic and the failed bridge's name: the time of the report, and the cause."""

    def add(self, topic: str, failures: Sequence[BridgeFailure], now: int) -> None:
        """Takes a report."""
        for failure in failures:
            key = (topic, failure.name)
            if not failure.cause:
                self._latest.pop(key, None)
            elif key in self._latest or self._has_room(topic):
                self._latest[key] = (now, failure.cause)

    def _has_room(self, topic: str) -> bool:
        return len(self._latest) < PARTS_MAX and sum(known == topic for known, _ in self._latest) < TOPIC_PARTS_MAX

    def causes(self, now: int) -> dict[str, str]:
        """Returns the causes by the bridge's name, and forgets old reports. Call it regularly."""
        self._latest = {key: (at, cause) for key, (at, cause) in self._latest.items() if now < at + UNHEARD_MS}
        return {name: cause for (_, name), (_, cause) in sorted(self._latest.items())}
