"""Keeps what bridges have last reported about the messages that they have dropped, for the finding `bridge_dropping`.

A bridge drops a message that it cannot deliver, or makes a ZeroMQ publisher drop some if it does not keep up. No topic
shows such a loss, so the bridge's own report is the only evidence. Times are monotonic ms.

A bridge repeats its totals to every node, so a node that was down, or has restarted, learns them too.
"""

from __future__ import annotations

from msgspec.structs import replace

from zbroker.core.broker.health.failing_parts import PARTS_MAX, TOPIC_PARTS_MAX
from zbroker.core.metadata.health.node_checks import DroppingBridge
from zbroker.protocol.messages import DROPS_KEPT_MS, BridgeDrops


class DroppingBridges:
    """The bridges whose last drop was within `DROPS_KEPT_MS`, even if they have ended since."""

    def __init__(self) -> None:
        self._latest: dict[tuple[str, str], tuple[int, BridgeDrops]] = {}
        """By topic and name: the time of the last drop, and the report."""

    def add(self, topic: str, drops: BridgeDrops, now: int) -> None:
        """Takes a report."""
        if (topic, drops.name) in self._latest or self._has_room(topic):
            self._latest[topic, drops.name] = (now - drops.ago, drops)

    def to_save(self, now: int) -> list[tuple[str, BridgeDrops]]:
        """Returns each bridge's topic, and the report that the bridge would send now."""
        return [(topic, replace(drops, ago=max(0, now - at))) for (topic, _), (at, drops) in self._latest.items()]

    def _has_room(self, topic: str) -> bool:
        return len(self._latest) < PARTS_MAX and sum(known == topic for known, _ in self._latest) < TOPIC_PARTS_MAX

    def dropping(self, now: int) -> list[DroppingBridge]:
        """Returns the bridges, the most recent drop first, and forgets old drops. Call it regularly."""
        self._latest = {key: (at, drops) for key, (at, drops) in self._latest.items() if now < at + DROPS_KEPT_MS}
        return sorted(
            DroppingBridge(
                now - at,
                drops.name,
                topic,
                drops.dropped,
                drops.overrun_seconds,
                drops.cause,
                drops.of_few_keys,
                drops.last_key,
            )
            for (topic, _), (at, drops) in self._latest.items()
        )
