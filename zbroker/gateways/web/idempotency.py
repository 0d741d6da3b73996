"""Makes HTTP writes with the header `Idempotency-Key` safe to repeat.

A client that gets no answer cannot know whether its records were stored, and sending them again could store them twice.
So for each key, this module remembers one of three states for each record:

- Stored: a repeated request gets the same partition and offset. Only if the topic was replaced and lacks the record is
  it sent again.
- Not stored: a repeated request sends the record again.
- Unknown: the write may have been made. The record is never sent again, and the client gets an error that says so.

A write goes on after its request has ended, and a repeated request waits for it. A key belongs to one user and one
topic. Keys are only in this process's memory, and only for `KEPT_S` after their last use. After that time, after a
restart, or at another `zbroker web`, a repeated request is a new write.
"""

from __future__ import annotations

import asyncio
import hashlib
from array import array
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable
from time import monotonic

import msgspec

from zbroker.client.lineage import Lineage
from zbroker.errors import Overloaded, WaitTimedOut, ZBrokerError
from zbroker.gateways.web.problems import HttpError
from zbroker.gateways.web.writing import Outcome, PartitionOffset
from zbroker.protocol.messages import Topic

KEPT_S = 900.0
"""For how long a key is kept after its last request and after the end of its write."""
ALL_KEYS_BYTES_MAX = 64 << 20
KEY_BYTES = 500
RECORD_BYTES = 12

_NOT_STORED = -1
_UNKNOWN = -2

Attempt = Callable[[list[int]], Awaitable[list[Outcome]]]
"""Writes a request's records with these indexes, and returns their outcomes."""
FindTopic = Callable[[], Awaitable[Topic | None]]
"""Returns the topic that has the request's topic name now, or None if that is not known."""


def digest(*parts: object) -> bytes:
    """Returns a hash of texts, bytes and numbers."""
    return hashlib.blake2b(msgspec.msgpack.encode(parts), digest_size=16).digest()


class KeyedWrite:
    """What is known about each record of the requests with one key."""

    __slots__ = ("_offsets", "_partitions", "_topic_id", "content", "size", "task", "used_at", "user")

    def __init__(self, user: str, content: bytes, count: int) -> None:
        self.user = user
        self.content = content
        self.size = KEY_BYTES + count * RECORD_BYTES
        self.used_at = monotonic()
        self.task: asyncio.Task[list[Outcome]] | None = None
        self._partitions = array("i", [_NOT_STORED]) * count
        self._offsets = array("q", [0]) * count
        self._topic_id = ""
        """Of the topic that has the stored records; empty if it is not known."""

    async def outcomes(
        self, attempt: Attempt, find_topic: FindTopic, hold: Callable[[], Callable[[], None]], timeout: float
    ) -> list[Outcome]:
        """Returns the outcomes of the pending attempt, or of a new attempt. An attempt outlives its request.

        Args:
            hold: keeps what a new attempt needs, and returns the function that releases it.
        """
        if self.task is None:
            release = hold()
            self.task = asyncio.create_task(self._run(attempt, find_topic))
            self.task.add_done_callback(lambda _: release())
        task = self.task
        await asyncio.wait([task], timeout=timeout)
        if task.done():
            return task.result()
        advice = "repeat the request with the same Idempotency-Key to get its outcome"
        return self._known(WaitTimedOut("the write is still pending", outcome_unknown=True, http_advice=advice))

    async def _run(self, attempt: Attempt, find_topic: FindTopic) -> list[Outcome]:
        try:
            if self._topic_id and (topic := await find_topic()):
                self._forget_lost(topic)
            missing_before = self._partitions.count(_NOT_STORED)
            outcomes = await self._send_missing(attempt)
            if self._partitions.count(_NOT_STORED) < missing_before:
                # Asked after the write: an id from before could be a deleted topic's, and cause a duplicate.
                topic = await find_topic()
                self._topic_id = "" if topic is None else topic.topic_id
            return outcomes
        finally:
            self.task = None
            self.used_at = monotonic()

    def _forget_lost(self, topic: Topic) -> None:
        """Marks the records that a recreated or restored topic lacks as not stored."""
        if topic.topic_id == self._topic_id:
            return
        for index, partition in enumerate(self._partitions):
            if partition >= 0 and self._offsets[index] >= Lineage(topic, partition).shared_ends.get(self._topic_id, 0):
                self._partitions[index] = _NOT_STORED

    async def _send_missing(self, attempt: Attempt) -> list[Outcome]:
        outcomes = self._known(_given_up("an earlier write with this Idempotency-Key was never acknowledged"))
        missing = [index for index, partition in enumerate(self._partitions) if partition == _NOT_STORED]
        for index in missing:
            self._partitions[index] = _UNKNOWN
        try:
            results = await attempt(missing) if missing or not outcomes else []
        except ZBrokerError as error:
            if not missing:  # an empty batch has no outcome that could carry the error
                raise
            results = [error] * len(missing)
        for index, result in zip(missing, results, strict=True):
            outcomes[index] = result
            if isinstance(result, PartitionOffset):
                self._partitions[index], self._offsets[index] = result
            elif result.outcome_unknown:
                outcomes[index] = _given_up(str(result))
            else:
                self._partitions[index] = _NOT_STORED
        return outcomes

    def _known(self, otherwise: ZBrokerError) -> list[Outcome]:
        places = map(PartitionOffset, self._partitions, self._offsets)
        return [place if place.partition >= 0 else otherwise for place in places]


def _given_up(cause: str) -> ZBrokerError:
    advice = "the write may have been made and is not sent again; if the topic lacks it, use a new Idempotency-Key"
    return WaitTimedOut(cause, outcome_unknown=True, http_advice=advice)


class IdempotencyKeys:
    """The keys of all users. When memory is short, new keys are refused: no key is forgotten early."""

    def __init__(self) -> None:
        self._writes: OrderedDict[bytes, KeyedWrite] = OrderedDict()
        self._sizes: Counter[str] = Counter()
        self._size = 0

    def write_of(self, user: str, topic: str, key: str, content: bytes, count: int) -> KeyedWrite:
        """Returns a key's write, which has `count` records with the digest `content`. Raises `ZBrokerError`."""
        key = key.strip('"')  # shells remove the quotes
        if not key:
            raise HttpError(400, "Idempotency-Key is empty; send a text that is unique to this write, or no header")
        name = digest(user, topic, key)
        write = self._writes.get(name) or self._add(name, KeyedWrite(user, content, count))
        if write.content != content:
            raise HttpError(
                422, "this Idempotency-Key was used with another body or other parameters; use a new key for each write"
            )
        write.used_at = monotonic()
        self._writes.move_to_end(name)
        return write

    def _add(self, name: bytes, write: KeyedWrite) -> KeyedWrite:
        # A user gets no more than remains free, so a single user cannot shut the others out.
        if self._sizes[write.user] + write.size > ALL_KEYS_BYTES_MAX - self._size:
            raise Overloaded(
                f"the Idempotency-Keys of the last {KEPT_S / 60:.0f} minutes fill this user's share of the memory; "
                "try again later, or send more records with each request"
            )
        self._writes[name] = write
        self._sizes[write.user] += write.size
        self._size += write.size
        return write

    def expire(self, now: float) -> None:
        """Forgets the keys whose time is over."""
        expired = []
        for name, write in self._writes.items():
            if now - write.used_at <= KEPT_S:
                break
            if write.task is None:
                expired.append(name)
        for name in expired:
            write = self._writes.pop(name)
            self._sizes[write.user] -= write.size
            self._size -= write.size
