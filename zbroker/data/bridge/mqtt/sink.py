"""Implements the sink `mqtt://`, which publishes each record's value to an MQTT broker with QoS 1.

The MQTT topic comes from the URL, in which `{topic}` and `{key}` stand for the record's topic and key. After a lost
connection, all unacknowledged records are published again, so a message may arrive twice. A record that makes no valid
MQTT topic, or is larger than the broker's limit, is dropped with a warning, since it would fail at every attempt. If
the broker answers a message with a refusal, the bridge ends. A record that this sink has published before, and that has
come back into its topic, is left out; see `circles`.
"""

from __future__ import annotations

import re
from collections import deque
from collections.abc import Sequence
from math import inf
from typing import Any

from paho.mqtt.client import Client
from paho.mqtt.reasoncodes import ReasonCode

from zbroker.client.records import Record
from zbroker.data.bridge.endpoint import TICK_S, Away, BridgeError, BridgeRun, Sink
from zbroker.data.bridge.mqtt.circles import Marker, size_of
from zbroker.data.bridge.mqtt.connection import WINDOW, Connection
from zbroker.data.bridge.settings import parse_mqtt
from zbroker.formats.message_parts import USE_ARCHIVE, OmittedParts

CIRCLE_WARNING_S = 3600.0
TOPIC_BYTES_MAX = 65_535
PACKET_OVERHEAD = 10
"""The most bytes of a PUBLISH besides its topic, payload and properties."""

_PLANE_ENDS = "".join(chr(plane << 16 | last) for plane in range(17) for last in (0xFFFE, 0xFFFF))
_NOT_IN_A_TOPIC = re.compile(f"[+#\0-\x1f\x7f-\x9f\ufdd0-\ufdef{_PLANE_ENDS}]")


def _place(record: Record) -> str:
    return f"offset {record.offset} of {record.topic}/{record.partition}"


class MqttSink(Sink):
    """A record is done with once the broker has acknowledged it."""

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._template = parse_mqtt(job.settings.sink.address).topic
        self._connection: Connection | None = None
        self._marker = Marker()
        self._omitted = OmittedParts(job.warn, "MQTT", USE_ARCHIVE)
        self._sent: deque[int | str | None] = deque()
        """For each record in flight: the number of its message, why it has none, or None if it has come back."""
        self._answers: dict[int, ReasonCode] = {}
        self._suspects = 0
        """How many records go one at a time, since a connection ended while they were in flight. A broker may end it
        for a message that it dislikes, and those before that one would be repeated at each attempt."""

    def open(self, _topics: Sequence[str]) -> None:
        self._connection = Connection(self._job, self._job.settings.sink)
        self._connection.client.on_publish = self._on_publish
        if getattr(self._connection.limits, "MaximumQoS", 1) == 0:
            self.close()
            raise BridgeError(
                f"{self._job.settings.sink} takes only QoS 0; the bridge needs a broker that allows QoS 1"
            )

    def _on_publish(self, _client: Client, _data: Any, number: int, answer: ReasonCode, _properties: Any) -> None:
        self._answers[number] = answer

    def write(self, records: Sequence[Record]) -> int:
        if self._connection is None:
            self.open(())
        assert self._connection is not None
        window = min(WINDOW, getattr(self._connection.limits, "ReceiveMaximum", WINDOW))
        for record in records[len(self._sent) : 1 if self._suspects else window]:
            self._sent.append(self._publish(self._connection, record))
        sent = len(self._sent)
        try:
            self._turn(TICK_S if isinstance(self._sent[0], int) else 0)
        except Away:
            if self._suspects:
                self._job.warn_seldom(
                    "suspect",
                    f"{self._job.settings.sink} has ended the connection at {_place(records[0])}; if this repeats, "
                    "check the broker's log for a problem with that message's topic or size",
                )
            self._suspects = max(self._suspects, sent)
            raise
        done = 0
        while self._sent and (not isinstance(first := self._sent[0], int) or first in self._answers):
            place = _place(records[done])
            if first is None:
                self._warn_of_circle(place)
            elif isinstance(first, str):
                self._job.drop(f"{place} {first}")
            elif (answer := self._answers[first]).is_failure:
                if done:
                    break  # those before it are done with
                raise BridgeError(f"{self._job.settings.sink} refuses {place}: {answer}")
            else:
                del self._answers[first]
                self._job.messages += 1
            self._sent.popleft()
            done += 1
        self.in_flight, self._suspects = len(self._sent), max(0, self._suspects - done)
        return done

    def _warn_of_circle(self, place: str) -> None:
        self._job.warn_seldom(
            "circle",
            f"{place} is a message that this bridge has published to {self._job.settings.sink}, so the bridges form a "
            "circle; it leaves out all such records. Give the MQTT source a filter that does not match these messages",
            CIRCLE_WARNING_S,
        )

    def _publish(self, connection: Connection, record: Record) -> int | str | None:
        self._omitted.check([record])
        properties = self._marker.properties_for(record)
        if properties is None:
            return None
        topic, payload = self._template.replace("{topic}", record.topic), record.value or b""
        if "{key}" in topic:
            if not record.key:
                return "has no key"
            try:
                topic = topic.replace("{key}", record.key.decode())
            except UnicodeDecodeError:
                return "has a key that is not text"
        size = len(topic.encode())
        # A broker would end the connection at each attempt.
        if _NOT_IN_A_TOPIC.search(topic) or size > TOPIC_BYTES_MAX:
            return f"has a key that makes no MQTT topic: {topic[:80]!r}"
        limit = getattr(connection.limits, "MaximumPacketSize", None)
        if limit is not None and size + len(payload) + PACKET_OVERHEAD > limit:
            return f"is larger than the {limit} bytes that the broker takes"
        # A message that fits only without its marks goes without them.
        has_room = limit is None or size + len(payload) + size_of(properties) + PACKET_OVERHEAD <= limit
        return connection.client.publish(topic, payload, qos=1, properties=properties if has_room else None).mid

    def _turn(self, timeout: float) -> None:
        assert self._connection is not None
        try:
            self._connection.turn(timeout)
        except Away:
            self.close()
            raise

    @property
    def moved_at(self) -> float:
        return -inf if self._connection is None else self._connection.moved_at

    def idle(self) -> None:
        if self._connection is not None:
            self._turn(0)

    def close(self) -> bool:
        if self._connection is not None:
            self._connection.close()
        self._connection, self.in_flight = None, 0
        self._sent.clear()
        self._answers.clear()
        return True
