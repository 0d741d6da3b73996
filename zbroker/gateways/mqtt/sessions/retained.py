"""Keeps the newest retained message of each MQTT topic, within limits, and finds those that match a filter.

MQTT gives these messages to every new subscription. Their MQTT topics are kept sorted, so a filter looks only at those
that begin as it does. A retained message with an empty payload *clears* its MQTT topic.

The number and the bytes of all messages are limited, and one faulty device must not push out the messages of the
others. So at a limit, the server takes the user that holds most, and that user's host that holds most. It lines up the
host's clients, largest first, and chooses the *median* client: the one at which the running sum reaches half of the
host's amount. That client loses the MQTT topic that it has added last. If this is the new message's own MQTT topic, the
new message is not retained.

The largest client would often be the wrong choice. Say that a host has a real device with 100 messages, and a script
that has left one message under each of 5,000 client ids. The device is the largest client, but the median is one of the
script's ids.

Changes reach the snapshot at the next *checkpoint*. Here that is the server's save, every few seconds, of all changed
keys and of its positions in the log. Until then, a successor would find the new messages in the log.

`messages`, `_topics` and `owners` have the same MQTT topics, except while `apply` makes room.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right, insort

from zbroker.gateways.mqtt.events import Events, shown
from zbroker.gateways.mqtt.holdings import Holder, RankedHoldings, described
from zbroker.gateways.mqtt.limits import Limits
from zbroker.gateways.mqtt.messages import Message
from zbroker.gateways.mqtt.sessions.owners import Owners
from zbroker.gateways.mqtt.snapshot import RETAINED_PREFIX
from zbroker.gateways.mqtt.store.origins import Origins
from zbroker.gateways.mqtt.store.saver import Saver
from zbroker.shared.mqtt.routes import STATE_TOPIC

_PATTERN_COST = 10
"""Compiling one byte of a filter takes about as long as looking at so many messages."""
_AFTER_ALL_TEXT = b"\xff"
_WILDCARD = re.compile(rb"[+#]")


class Retained:
    """The newest retained message of each MQTT topic."""

    def __init__(self, saver: Saver, origins: Origins, events: Events, limits: Limits) -> None:
        self.messages: dict[bytes, Message] = {}
        self.owners = Owners()
        self._saver = saver
        self._origins = origins
        self._events = events
        self._limits = limits
        self._topics: list[bytes] = []
        self._expiring: dict[bytes, None] = {}
        self._cleared: dict[bytes, Message] = {}
        """By MQTT topic, the message that has lately removed its retained message, without payload.

        A refused will is stored in another topic than the other messages of its MQTT topic, so it can arrive here after
        a newer message. The timestamp that is kept here stops such an old will from becoming the retained message of a
        cleared MQTT topic. `tidy` forgets these entries.
        """

    def apply(self, message: Message) -> None:
        """Takes a message with the retain flag. One that cannot be retained still removes the older message."""
        topic = message.topic
        if _is_overtaken(message, self.messages.get(topic) or self._cleared.get(topic)):
            return
        holder = self._origins.publisher_of(topic) or self.owners.holder_of(topic)
        problem = self._make_room(message, holder) if message.payload else ""
        if message.payload and not problem:
            self.put(message, holder)
        elif topic in self.messages:
            self._remove(topic)
            self._cleared[topic] = Message(
                message.ref, message.timestamp, topic, b"", is_refused_will=message.is_refused_will
            )
        if topic in self.messages or topic in self._cleared:
            self._saver.lagging[RETAINED_PREFIX + topic] = None
        if problem:
            sentence = f"the MQTT message for {shown(topic)} is stored and delivered, but not retained: {problem}"
            self._events.on_dropped("not_retained", (holder[:2], problem), sentence)

    def put(self, message: Message, holder: Holder | None) -> None:
        """Retains a message, whatever the limits are. `holder` is None if its publisher is not known."""
        topic = message.topic
        if topic not in self.messages:
            insort(self._topics, topic)
        self.owners.put(topic, holder or self.owners.holder_of(topic), message.size)
        self.messages[topic] = message
        self._expiring.pop(topic, None)
        if message.expiry is not None:
            self._expiring[topic] = None

    def discard(self, topic: bytes) -> None:
        """Removes a message by the server's own decision, as when it has expired. The next checkpoint saves that."""
        self._remove(topic)
        self._saver.lagging[RETAINED_PREFIX + topic] = None

    def tidy(self, now: int) -> None:
        """Removes the expired messages, and forgets `_cleared`. It is called before each regular checkpoint."""
        for topic in [topic for topic in self._expiring if self.messages[topic].has_expired(now)]:
            self.discard(topic)
        self._cleared.clear()

    def find(self, topic_filter: bytes, after: bytes, count: int) -> tuple[list[Message], bytes | None, int]:
        """Searches up to `count` of the MQTT topics behind `after`.

        Returns:
            The messages that match the filter; the next `after`, or None at the end; and the work, counted in messages.
        """
        wildcard = _WILDCARD.search(topic_filter)
        if wildcard is None:
            message = self.messages.get(topic_filter)
            return [message] if message and topic_filter > after else [], None, 1
        beginning = topic_filter[: wildcard.start()].removesuffix(b"/")
        first = max(bisect_left(self._topics, beginning), bisect_right(self._topics, after))
        end = bisect_left(self._topics, beginning + _AFTER_ALL_TEXT)
        candidates = self._topics[first : min(end, first + count)]
        if not candidates:
            return [], None, 1
        matching = filter(_pattern_of(topic_filter).fullmatch, candidates)
        work = len(candidates) + _PATTERN_COST * len(topic_filter)
        return [self.messages[topic] for topic in matching], candidates[-1] if first + count < end else None, work

    def _remove(self, topic: bytes) -> None:
        del self.messages[topic]
        self.owners.discard(topic)
        self._expiring.pop(topic, None)
        del self._topics[bisect_left(self._topics, topic)]

    def _make_room(self, message: Message, holder: Holder) -> str:
        """Gives up messages of the largest holders until a message fits. Returns why it cannot be retained, if so."""
        topic = message.topic
        size = message.size
        owners = self.owners
        # A session is saved as one record, together with the retained messages that it has in flight. So such a
        # message must leave room for the rest of the session.
        if size > self._saver.writer.record_max // 2:
            return f"it has more than half the max_batch of the topic {STATE_TOPIC}; raise that setting"
        former = self.messages.get(topic)
        if former is None:
            owners.put(topic, holder, size)
        elif owners.sizes.total + size - former.size > self._limits.retained_bytes:
            owners.discard(topic)  # so an update is never the message that is given up
        else:
            return ""
        while (exceeded := self._exceeded_limit(0 if former is None else size)) is not None:
            holdings, problem = exceeded
            loser = holdings.median(holder)
            host = loser[:2]
            largest = loser if 2 * holdings.of(loser) > holdings.of(host) else host
            problem = f"{problem}, and {described(largest)} holds most; see `zbroker mqtt forget`"
            if (newest := owners.newest_of(loser)) == topic:
                owners.discard(topic)
                return problem
            sentence = f"the retained message for {shown(newest)} is given up: {problem}"
            self._events.on_given_up("retained", largest, sentence, 1)
            self.discard(newest)
        return ""

    def _exceeded_limit(self, uncounted_bytes: int) -> tuple[RankedHoldings, str] | None:
        """Returns the holdings that are beyond their limit, and a clause that says so; None if all fits.

        `uncounted_bytes` is the size of an update, which `owners` does not count while room is made for it.
        """
        counts, sizes = self.owners.counts, self.owners.sizes
        limits = self._limits
        if counts.total > limits.retained_messages:
            return counts, f"there are {limits.retained_messages:,} retained messages"
        if sizes.total and sizes.total + uncounted_bytes > limits.retained_bytes:
            return sizes, f"retained messages have {limits.retained_bytes >> 20} MiB"
        return None


def _is_overtaken(message: Message, known: Message | None) -> bool:
    """Returns whether a message is older than the one that is known for its MQTT topic.

    The messages of one MQTT topic share a partition, and so come in order. Only refused wills are stored elsewhere. So
    timestamps are compared only between a refused will and another message, and the will loses a tie.
    """
    if known is None or message.is_refused_will == known.is_refused_will:
        return False
    return message.timestamp <= known.timestamp if message.is_refused_will else message.timestamp < known.timestamp


def _pattern_of(topic_filter: bytes) -> re.Pattern[bytes]:
    levels = topic_filter.split(b"/")
    has_rest = levels[-1] == b"#"
    parts = [rb"[^/]*" if level == b"+" else re.escape(level) for level in levels[: -1 if has_rest else None]]
    rest = (rb"(?:/.*)?" if parts else rb".*") if has_rest else b""
    return re.compile((rb"(?!\$)" if _WILDCARD.match(topic_filter) else b"") + b"/".join(parts) + rest)
