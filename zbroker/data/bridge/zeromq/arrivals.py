"""The messages that a socket source has received while its writer had no room, with their times of arrival.

ZeroMQ's own queue would keep these messages too, but not their times.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import inf
from time import monotonic

from zbroker.client.producer.producer import BUFFER_BYTES
from zbroker.data.bridge.early_buffer import MESSAGE_OVERHEAD, timestamp_of


class Arrivals:
    """A queue of `hwm` messages. Until there is a writer, it also has the room of the writer's buffer."""

    def __init__(self, hwm: int) -> None:
        self._hwm = hwm
        self._messages: deque[tuple[list[bytes], float]] = deque()
        self._length_max = inf
        self._early_bytes = 0

    def __len__(self) -> int:
        return len(self._messages)

    @property
    def is_full(self) -> bool:
        return len(self._messages) >= self._length_max

    def limit(self) -> None:
        """Leaves room for at most `hwm` further messages."""
        self._length_max = min(self._length_max, len(self._messages) + self._hwm)

    def add(self, frames: list[bytes], arrived_at: float) -> None:
        """Keeps a message that has arrived at a monotonic time."""
        self._messages.append((frames, arrived_at))
        if self._length_max == inf:
            self._early_bytes += MESSAGE_OVERHEAD * len(frames) + sum(map(len, frames))
            if self._early_bytes >= BUFFER_BYTES:
                self.limit()

    def pass_on(self, store: Callable[[list[bytes], int], bool], until: float) -> None:
        """Hands the oldest messages over with their timestamps, until `store` returns False or the time is up."""
        messages = self._messages
        while messages and store(messages[0][0], timestamp_of(messages[0][1])):
            messages.popleft()
            if monotonic() >= until:
                break
        self.limit()
