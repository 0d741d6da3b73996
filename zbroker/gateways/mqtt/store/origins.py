"""Remembers who has sent messages that are not committed yet, since their records do not say so.

The server needs that for two things. A retained message counts towards the limits of its sender. And when uncommitted
messages reach their limit of bytes, clients that have few of them may go on, while the one that floods has to wait. So
only retained messages are always noted, and the others only while much is uncommitted.
"""

from __future__ import annotations

from zbroker.gateways.mqtt.holdings import Holder, Holdings
from zbroker.gateways.mqtt.limits import Limits, reserve_of
from zbroker.gateways.mqtt.store.writer import Write


class Origins:
    """The senders of retained messages, and of all messages while much is uncommitted. Others cost no time here."""

    def __init__(self) -> None:
        self._sizes = Holdings()
        self._writes: dict[Write, tuple[Holder, int]] = {}
        self._retained: dict[bytes, Write] = {}

    def note(self, write: Write, holder: Holder, *, is_retained: bool) -> None:
        """Notes the sender of a message."""
        self._writes[write] = holder, write.size
        self._sizes.add(holder, write.size)
        if is_retained:
            self._retained[write.key] = write

    def forget(self, writes: list[Write]) -> None:
        """Forgets messages that are applied or refused."""
        for write in writes if self._writes else ():
            if (noted := self._writes.pop(write, None)) is not None:
                self._sizes.add(noted[0], -noted[1])
                if self._retained.get(write.key) is write:
                    del self._retained[write.key]

    def newest_retained(self, mqtt_topic: bytes) -> Write | None:
        """Returns the newest uncommitted retained message of an MQTT topic, if there is one."""
        return self._retained.get(mqtt_topic)

    def publisher_of(self, mqtt_topic: bytes) -> Holder | None:
        """Returns who has sent the newest uncommitted retained message of an MQTT topic, if there is one."""
        write = self._retained.get(mqtt_topic)
        return None if write is None else self._writes[write][0]

    def admits(self, holder: Holder, size: int, uncommitted: int, limits: Limits) -> bool:
        """Returns whether a client's next message may be read, while so many bytes are uncommitted."""
        limit = limits.uncommitted_bytes
        counted = min(size, reserve_of(limit))  # or a very large message might wait for ever
        return self._sizes.admits(holder, counted, limit, uncommitted)
