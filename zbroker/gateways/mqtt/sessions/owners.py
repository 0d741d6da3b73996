"""Counts the retained messages by the client that has last published each, which is called its *holder*.

Retained messages have limits for their number and their bytes. With these counts, `retained` gives up the messages of
whoever has filled a limit, and spares the other devices. Each MQTT topic is counted for one holder at most.
"""

from __future__ import annotations

from zbroker.gateways.mqtt.holdings import Holder, RankedHoldings
from zbroker.gateways.mqtt.sessions.session import NAME_MAX


class Owners:
    """The MQTT topics with a retained message, by holder.

    Attributes:
        counts: the number of messages.
        sizes: their bytes.
    """

    def __init__(self) -> None:
        self.counts = RankedHoldings()
        self.sizes = RankedHoldings()
        self._owners: dict[bytes, _Owner] = {}
        self._by_holder: dict[Holder, _Owner] = {}

    def holder_of(self, topic: bytes) -> Holder:
        """Returns who holds an MQTT topic.

        A producer's record names no client, nor does a record that a successor reads from the log. Such messages have
        the user "", and their first two levels stand for the host and the client.
        """
        if topic in self._owners:
            return self._owners[topic].holder
        first, second, *_ = (*topic[:NAME_MAX].decode(errors="replace").split("/", 2), "")
        return "", first, second

    def put(self, topic: bytes, holder: Holder, size: int) -> None:
        """Counts a message, in place of the former message of its MQTT topic."""
        owner = self._owners.get(topic)
        if owner is None or owner.holder != holder:
            self.discard(topic)
            owner = self._by_holder.get(holder) or self._by_holder.setdefault(holder, _Owner(holder))
            self._owners[topic] = owner
            self.counts.add(holder, 1)
        if growth := size - owner.sizes.get(topic, 0):
            self.sizes.add(holder, growth)
        owner.sizes[topic] = size

    def discard(self, topic: bytes) -> None:
        """Ceases to count an MQTT topic."""
        if (owner := self._owners.pop(topic, None)) is None:
            return
        self.counts.add(owner.holder, -1)
        self.sizes.add(owner.holder, -owner.sizes.pop(topic))
        if not owner.sizes:
            del self._by_holder[owner.holder]

    def newest_of(self, holder: Holder) -> bytes:
        """Returns the MQTT topic that a holder has added last. A faulty device's real topics are among its first."""
        return next(reversed(self._by_holder[holder].sizes))


class _Owner:
    """A holder, and the bytes of each of its MQTT topics."""

    __slots__ = ("holder", "sizes")

    def __init__(self, holder: Holder) -> None:
        self.holder = holder
        self.sizes: dict[bytes, int] = {}
