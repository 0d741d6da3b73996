"""Recognises the messages that a broker sends again after a lost connection, and that the producer has already.

A bridge acknowledges a message only once its record is stored. If the connection to the MQTT broker ends before that,
the producer still has the record and will store it, while the broker sends the message again. Without this check, it
would be stored twice. Instead, the repeated message gets the *outcome* of the first: the producer's delivery, or the
topic's refusal. This is kept only in memory, so it does not help after the bridge has been restarted.
"""

from __future__ import annotations

from collections.abc import Iterable

from paho.mqtt.client import MQTTMessage

from zbroker.client.producer.delivery import Delivery
from zbroker.errors import ZBrokerError

Outcome = Delivery | ZBrokerError


class Redeliveries:
    """The messages that earlier connections of a session have left unacknowledged.

    A message keeps its packet id until it is acknowledged. Another bridge may have done that, so the content has to
    match too. A message that this bridge has acknowledged is never expected: its id may belong to a new, equal reading.
    """

    def __init__(self) -> None:
        self._by_id: dict[int, tuple[MQTTMessage, Outcome]] = {}

    def expect(self, unacknowledged: Iterable[tuple[MQTTMessage, Outcome]]) -> None:
        """Takes the messages of a connection that has ended."""
        self._by_id |= {message.mid: (message, outcome) for message, outcome in unacknowledged}

    def take(self, message: MQTTMessage) -> Outcome | None:
        """Returns the outcome of a message's first delivery, or None if the message has to be stored."""
        if message.qos and not message.dup:  # a broker repeats its messages before it sends new messages
            self._by_id.clear()
        if message.mid not in self._by_id:
            return None
        first, outcome = self._by_id.pop(message.mid)
        is_same = (message.topic, message.payload) == (first.topic, first.payload)
        return outcome if is_same else None

    def clear(self) -> None:
        """Expects nothing any more."""
        self._by_id.clear()
