"""The early messages that a session should have as well. They replace those that the broker's queue had no room for."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from time import monotonic

from zbroker.bridge.early_buffer import EarlyMessage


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

    def take(self) -> list[EarlyMessage]:
        """Removes and returns all spares, in the order of their arrival."""
        messages = [message for equal in self._by_content.values() for message in equal]
        self._by_content.clear()
        return sorted(messages, key=attrgetter("arrived_at"))
