"""The early messages that a session should have as well. They replace those that the broker's queue had no room for."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from time import monotonic, time

from zbroker import Consumer
from zbroker.bridge.early_buffer import EarlyMessage
from zbroker.bridge.endpoint import TICK_S
from zbroker.bridge.settings import BridgeSettings
from zbroker.errors import ZBrokerError

LEAD_MS = 1000
"""How much earlier than this bridge another bridge may have received the same message."""


class Spares:
    """The early messages that the session has not delivered so far. False if there are none.

    Attributes:
        matched_at: the monotonic time at which the session last delivered such a message.
    """

    def __init__(self, messages: Iterable[EarlyMessage] = ()) -> None:
        self.matched_at = monotonic()
        self._by_content: dict[tuple[bytes | None, bytes], deque[EarlyMessage]] = {}
        for message in messages:
            self._by_content.setdefault((message.key, message.value), deque()).append(message)

    def __bool__(self) -> bool:
        return bool(self._by_content)

    def discard(self, key: bytes, value: bytes) -> None:
        """Drops the oldest spare of a message that the session has delivered."""
        equal = self._by_content.get((key, value))
        if equal is None:
            return
        self.matched_at = monotonic()
        equal.popleft()
        if not equal:
            del self._by_content[key, value]

    def discard_stored(self, settings: BridgeSettings, taken_over_at: float) -> bool:
        """Drops the spares that another bridge has stored from the session. Returns False if that is not known.

        Args:
            taken_over_at: the monotonic time at which this bridge got the session. Later records may be its own.
        """
        since = max(0, min(equal[0].timestamp for equal in self._by_content.values()) - LEAD_MS)
        until = int((time() - (monotonic() - taken_over_at)) * 1000)
        deadline = monotonic() + settings.timeout
        try:
            with Consumer(
                settings.servers, settings.sink.address, key=settings.key, start=("time", since), until_end=True
            ) as consumer:
                while not consumer.ended and monotonic() < deadline:
                    for record in consumer.poll(TICK_S):
                        if since <= record.timestamp < until:
                            self.discard(record.key or b"", record.value or b"")
                return consumer.ended
        except (ZBrokerError, ValueError):  # the user may only write, or the clock is not set
            return False

    def take(self) -> list[EarlyMessage]:
        """Removes and returns all spares, in the order of their arrival."""
        messages = [message for equal in self._by_content.values() for message in equal]
        self._by_content.clear()
        return sorted(messages, key=attrgetter("arrived_at"))
