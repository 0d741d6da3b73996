"""The topic of `--errors-to`, which takes the records that make no row."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from time import monotonic

from zbroker import Delivery, Record
from zbroker.bridge.endpoint import BridgeError, BridgeRun
from zbroker.bridge.topic_writer import describe_for_writing, open_producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.topic_patterns import matches
from zbroker.errors import BufferFull, MessageTooLarge, WaitTimedOut, ZBrokerError
from zbroker.units import parse_size

Place = tuple[str, int, int]
"""A record's topic, partition and offset."""


class ErrorTopic:
    """Sends each record once, however long the topic takes and however often the record's transaction is repeated."""

    def __init__(self, job: BridgeRun, admin: BatchClient, name: str) -> None:
        settings = job.settings
        if matches([settings.source.address], name):
            raise BridgeError(f"{settings.source} reads {name!r} too; choose another --errors-to")
        max_batch = parse_size(str(describe_for_writing(admin, name).settings["max_batch"]))
        self._name = name
        self._producer = open_producer(settings.servers, settings.key, name=job.name, linger_ms=5, max_batch=max_batch)
        self._sent: dict[Place, Delivery] = {}

    def close(self) -> None:
        self._producer.close(0)

    def store(self, misfits: Sequence[tuple[Record, str]], timeout: float) -> bool:
        """Sends records with the reasons why they make no row. Returns whether all are stored within the timeout."""
        for record, reason in misfits:
            place = place_of(record)
            if place in self._sent:
                continue
            facts = {"topic": record.topic, "partition": record.partition, "offset": record.offset, "error": reason}
            headers = [*record.headers, *((f"zbroker.{name}", str(fact).encode()) for name, fact in facts.items())]
            try:
                self._sent[place] = self._producer.send(self._name, record.value, record.key, headers=headers)
            except BufferFull:
                return False
            except ZBrokerError as error:
                raise self._failure(place, error) from None
        return self.wait(timeout)

    def wait(self, timeout: float) -> bool:
        """Returns whether all that was sent is stored within the timeout."""
        deadline = monotonic() + timeout
        for place, delivery in self._sent.items():
            try:
                delivery.result(max(0.0, deadline - monotonic()))
            except WaitTimedOut:
                return False
            except ZBrokerError as error:
                raise self._failure(place, error) from None
        return True

    def forget(self, places: Iterable[Place]) -> None:
        """Forgets that records were sent, once the table's positions are past them."""
        for place in places:
            self._sent.pop(place, None)

    def forget_all(self) -> None:
        self._sent.clear()

    def _failure(self, place: Place, error: ZBrokerError) -> BridgeError:
        message = f"{describe(place)} makes no row, and cannot be written to {self._name!r} either: {error}"
        if isinstance(error, MessageTooLarge):
            message += f"; allow more with `zbroker topic alter {self._name} --set max_batch=SIZE`"
        return BridgeError(message)


def place_of(record: Record) -> Place:
    return record.topic, record.partition, record.offset


def describe(place: Place) -> str:
    topic, partition, offset = place
    return f"offset {offset} of {topic}/{partition}"
