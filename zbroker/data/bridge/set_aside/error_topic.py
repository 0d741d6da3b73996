"""Writes and reads the records of a topic for errors, such as that of `--errors-to`, for all kinds of bridge.

When a sink refuses a record, the bridge stores it in that topic and goes on. The stored record keeps its key, value and
headers. Behind these headers come `zbroker.timestamp`, the original's topic, partition and offset if it has any,
`zbroker.error` and `zbroker.bridge`. From them, `zbroker bridge --retry` rebuilds the original, and recognises its own
records in a topic that several bridges or stream apps share.
"""

from __future__ import annotations

from math import inf
from typing import NamedTuple

from zbroker.client.producer.delivery import Delivery
from zbroker.client.producer.producer import Producer
from zbroker.client.records import Headers, Record
from zbroker.data.bridge.client_links import Upload
from zbroker.data.bridge.endpoint import BridgeError
from zbroker.data.bridge.settings import BridgeSettings
from zbroker.errors import BufferFull, InvalidTimestamp, MessageTooLarge, WaitTimedOut, ZBrokerError
from zbroker.protocol.timestamps import check_timestamp


class Message(NamedTuple):
    """A message of a source that is not a topic."""

    key: bytes | None
    value: bytes | None
    headers: Headers
    timestamp: int


class Misfit(NamedTuple):
    """A record of the topic for errors, as its bridge had it.

    Attributes:
        original: its topic is empty if the bridge's source is not a topic.
        bridge: the `bridge_name`; None if an earlier version has written the record.
    """

    original: Record
    reason: str
    bridge: str | None

    @property
    def valid_timestamp(self) -> int | None:
        """The original's timestamp, if a producer takes it."""
        return self.original.timestamp if _is_valid(self.original.timestamp) else None


def bridge_name(settings: BridgeSettings) -> str:
    """Returns what tells a bridge's records from others in a topic for errors. It depends only on the options."""
    return settings.group or str(settings.sink)


def read_misfit(record: Record) -> Misfit | None:
    """Returns what `ErrorTopic.send` was given; None for a record that no bridge has set aside."""
    names = [name for name, _ in record.headers]
    if "zbroker.timestamp" not in names:
        return None
    first = len(names) - 1 - names[::-1].index("zbroker.timestamp")
    facts = {
        name.removeprefix("zbroker."): (value or b"").decode(errors="replace") for name, value in record.headers[first:]
    }
    if "error" not in facts or "app" in facts:
        return None
    try:
        place = (facts.get("topic", ""), int(facts.get("partition", -1)), int(facts.get("offset", -1)))
        original = Record(*place, int(facts["timestamp"]), record.key, record.value, record.headers[:first])
    except ValueError:
        return None
    return Misfit(original, facts["error"], facts.get("bridge"))


class ErrorTopic:
    """Stores what a sink does not take, with its original time. Retention counts from the write, not from that time.

    A `problem` says what is set aside. It begins the `BridgeError` that is raised if this topic refuses that too.
    """

    def __init__(self, name: str, producer: Producer, bridge: str) -> None:
        self.name = name
        self._bridge = bridge
        self._producer = producer
        self._upload = Upload(producer)

    @property
    def moved_at(self) -> float:
        """The monotonic time at which a record last moved. Records that are sent and turned down do not count."""
        moved_at = self._upload.moved_at
        return -inf if self._upload.refusal else moved_at

    def send(self, original: Record | Message, reason: str, problem: str) -> Delivery | None:
        """Sends a record with the reason and its source in headers. Returns None if the buffer is full."""
        # The header keeps the time also in a topic with `timestamp: append`.
        facts: dict[str, object] = {"timestamp": original.timestamp}
        if isinstance(original, Record):
            facts |= {"topic": original.topic, "partition": original.partition, "offset": original.offset}
        facts["error"] = reason
        facts["bridge"] = self._bridge
        headers = [*original.headers, *((f"zbroker.{name}", str(fact).encode()) for name, fact in facts.items())]
        timestamp = original.timestamp if _is_valid(original.timestamp) else None
        try:
            return self._producer.send(self.name, original.value, original.key, timestamp=timestamp, headers=headers)
        except BufferFull:
            return None
        except ZBrokerError as error:
            raise self._failure(problem, error) from error

    def wait(self, delivery: Delivery, timeout: float, problem: str) -> bool:
        """Returns whether a record is stored within the timeout."""
        try:
            delivery.result(timeout)
        except WaitTimedOut:
            return False
        except ZBrokerError as error:
            raise self._failure(problem, error) from error
        return True

    def close(self) -> None:
        """Gives up what is not stored."""
        self._producer.close(0)

    def _failure(self, problem: str, error: ZBrokerError) -> BridgeError:
        message = f"{problem}, and cannot be written to {self.name!r} either: {error}"
        if isinstance(error, MessageTooLarge):
            message += f"; allow more with `zbroker topic alter {self.name} --set max_batch=SIZE`"
        return BridgeError(message)


def _is_valid(timestamp: int) -> bool:
    """Returns whether a producer takes a timestamp. Other clients may have stored seconds, or a time before 1970."""
    try:
        check_timestamp(timestamp, now=0)
    except InvalidTimestamp:
        return False
    return timestamp >= 0
