"""Keeps spare copies of MQTT messages, to replace those that the broker drops from the bridge's session.

A bridge that starts before its cluster listens without its session, and buffers what arrives. The broker queues the
same messages of QoS 1 for the session, but that queue is limited. Once the bridge has its session, each message from
there cancels one spare with the same topic and payload. The remaining spares are stored, unless the sink topic shows
that another bridge has stored them meanwhile.

For example, the buffer has the readings a, b and c, and the broker's queue had room for two. The session delivers a and
b, and the bridge stores c from its spare.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from operator import attrgetter
from time import monotonic, time

from zbroker.client.consumer.consumer import Consumer
from zbroker.data.bridge.early_buffer import EarlyMessage
from zbroker.data.bridge.endpoint import TICK_S
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.errors import ZBrokerError
from zbroker.shared.refused_topics import refused_topic

LEAD_S = 1.0
"""How much earlier than this bridge another bridge may have received the same message."""


def _earliest_arrival(equal: deque[EarlyMessage]) -> float:
    """Returns the monotonic time before which a record with this content is an earlier reading, and not a copy."""
    first = equal[0].arrived_at
    if len(equal) == 1:
        return first - LEAD_S
    interval = (equal[-1].arrived_at - first) / (len(equal) - 1)
    return first - min(LEAD_S, interval / 2)


def _timestamp(monotonic_time: float) -> int:
    age = monotonic() - monotonic_time
    return max(0, int((time() - age) * 1000))


class Spares:
    """The early messages that the session has not delivered so far. False if there are none.

    Attributes:
        matched_at: the monotonic time at which the session last delivered such a message.
        has_caught_up: whether the broker has once had nothing more to send. Set by the source.
    """

    def __init__(self, messages: Iterable[EarlyMessage] = ()) -> None:
        self.matched_at = monotonic()
        self.has_caught_up = False
        self._by_content: dict[tuple[bytes | None, bytes], deque[EarlyMessage]] = {}
        for message in messages:
            self._by_content.setdefault((message.key, message.value), deque()).append(message)
        self._repeated = {content for content, equal in self._by_content.items() if len(equal) > 1}
        self._earliest = {content: _earliest_arrival(equal) for content, equal in self._by_content.items()}

    def __bool__(self) -> bool:
        return bool(self._by_content)

    def discard(self, key: bytes, value: bytes) -> None:
        """Drops the oldest spare of a message that the session has delivered, unless it is a new, equal reading."""
        if not (self.has_caught_up and (key, value) in self._repeated):
            self._drop_oldest(key, value)

    def _drop_oldest(self, key: bytes, value: bytes) -> None:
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
        starts = {content: _timestamp(self._earliest[content]) for content in self._by_content}
        until = _timestamp(taken_over_at)
        sink = settings.sink.address
        is_known = self._discard_found(settings, sink, starts, until)
        self._discard_found(settings, refused_topic(sink), starts, until)  # which most topics lack
        return is_known

    def _discard_found(
        self, settings: BridgeSettings, topic: str, starts: dict[tuple[bytes | None, bytes], int], until: int
    ) -> bool:
        """Drops the spares that a topic has from their `starts` on. Returns whether it was read to its end."""
        deadline = monotonic() + settings.timeout
        try:
            start = ("time", min(starts.values()))
            with Consumer(settings.servers, topic, key=settings.key, start=start, until_end=True) as consumer:
                while not consumer.ended and monotonic() < deadline:
                    for record in consumer.poll(TICK_S):
                        content = (record.key or b"", record.value or b"")
                        if starts.get(content, until) <= record.timestamp < until:
                            self._drop_oldest(*content)
                return consumer.ended
        except (ZBrokerError, ValueError):  # the user may only write, or the clock is not set
            return False

    def take(self) -> list[EarlyMessage]:
        """Removes and returns all spares, in the order of their arrival."""
        messages = [message for equal in self._by_content.values() for message in equal]
        self._by_content.clear()
        return sorted(messages, key=attrgetter("arrived_at"))
