"""Sends the records that do not fit an SQL table to the bridge's topic for errors, and tracks their deliveries.

The table's position may pass such a record only once it is stored in that topic, or a crash would lose it. So the SQL
transaction waits for the delivery, and is rolled back and repeated if that takes too long. This module remembers what
was sent, so that the repeated transaction does not send the record a second time.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from time import monotonic

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.producer.delivery import Delivery
from zbroker.client.records import Record
from zbroker.client.topic_patterns import matches
from zbroker.data.bridge.endpoint import BridgeError, BridgeRun
from zbroker.data.bridge.inbound.topic_writer import describe_for_writing, open_error_topic

TopicPartitionOffset = tuple[str, int, int]
"""A record's topic, partition and offset."""


class SqlMisfits:
    """Sends each record once, however long the topic takes and however often the record's transaction is repeated."""

    def __init__(self, job: BridgeRun, admin: BatchClient, name: str) -> None:
        settings = job.settings
        if matches([settings.source.address], name):
            raise BridgeError(f"{settings.source} reads {name!r} too; choose another --errors-to")
        self._topic = open_error_topic(job, describe_for_writing(admin, name), settings.servers, settings.key)
        self._sent: dict[TopicPartitionOffset, Delivery] = {}

    def close(self) -> None:
        self._topic.close()

    def store(self, misfits: Sequence[tuple[Record, str]], timeout: float) -> bool:
        """Sends records with the reasons why they make no row. Returns whether all are stored within the timeout."""
        for record, reason in misfits:
            place = place_of(record)
            if place in self._sent:
                continue
            delivery = self._topic.send(record, reason, _problem(place))
            if delivery is None:
                return False
            self._sent[place] = delivery
        return self.wait(timeout)

    def wait(self, timeout: float) -> bool:
        """Returns whether all that was sent is stored within the timeout."""
        deadline = monotonic() + timeout
        return all(
            self._topic.wait(delivery, max(0.0, deadline - monotonic()), _problem(place))
            for place, delivery in self._sent.items()
        )

    def forget(self, places: Iterable[TopicPartitionOffset]) -> None:
        """Forgets that records were sent, once the table's positions are past them."""
        for place in places:
            self._sent.pop(place, None)

    def forget_all(self) -> None:
        self._sent.clear()


def _problem(place: TopicPartitionOffset) -> str:
    return f"{describe(place)} makes no row"


def place_of(record: Record) -> TopicPartitionOffset:
    return record.topic, record.partition, record.offset


def describe(place: TopicPartitionOffset) -> str:
    topic, partition, offset = place
    return f"offset {offset} of {topic}/{partition}"
