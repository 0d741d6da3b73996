"""Adapts the sequence numbers of Kafka's idempotent producers, and the error codes that they get. Pure.

Three cases need more than passing a batch on. `unwrap` and `begin` are called before a batch is sent, and `settle` with
its outcome.

Wrapping: Kafka's sequences wrap to 0 after 2³¹ - 1, and zbroker's go on. A gateway that is new to a producer learns
from the node's refusal how often they have wrapped, and has the client repeat the batch.

Batches behind a failure: when a Kafka broker fails, all batches in flight fail together. Behind a gateway, batch 5 may
fail at the old leader while batch 6 reaches the new one, which finds a gap. Clients take that for lost records: they
stop, or begin a new epoch and write batches twice. So after a batch that has to be repeated, those that were sent
behind it also get a code on which the client repeats them.

The first batch: a partition that does not know a producer can be told to take whatever sequence comes. If batch 6 were
taken that way while batch 5 is still on its way, 5 could never be stored. So this is allowed only for a batch with no
earlier one in flight or failed. With several gateways, an earlier one could be on its way through another gateway.
There the batch is refused once, and allowed when it comes again, since clients repeat a batch only behind all earlier
ones.
"""

from __future__ import annotations

from itertools import takewhile

import msgspec

from zbroker.gateways.kafka.errors import Code

WRAP = 1 << 31
WRITERS_MAX = 200_000
UNUSED_MAX = 3600.0
"""Seconds after which a writer is forgotten. If it writes again, it is as new as on another connection."""

Writer = tuple[int, str, int, int, int]
"""Connection, topic, partition, producer id and producer epoch."""

_REPEATED = {
    Code.UNKNOWN_TOPIC_OR_PARTITION, Code.NOT_LEADER_OR_FOLLOWER, Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS,
    Code.NOT_ENOUGH_REPLICAS_AFTER_APPEND, Code.KAFKA_STORAGE_ERROR, Code.UNKNOWN_PRODUCER_ID,
}  # fmt: skip
_GAPS = (Code.OUT_OF_ORDER_SEQUENCE_NUMBER, Code.UNKNOWN_PRODUCER_ID)


class _Position(msgspec.Struct, gc=False):
    epoch: int
    used_at: float = 0.0
    near: int = 0
    """A recent sequence, unwrapped."""
    behind_failure: int = -1
    """Kafka's sequence of the batch behind one that has to be repeated."""
    in_flight: int = 0
    was_unknown: bool = False
    """Whether the partition has refused a batch as that of an unknown producer, and taken none since."""


class Sequences:
    """See the module."""

    def __init__(self) -> None:
        self._writers: dict[tuple[int, str, int, int], _Position] = {}
        """The one that was used last comes last."""
        self._now = 0.0

    def on_tick(self, now: float) -> None:
        """Forgets the writers of connections, producers and topics that are long gone. `now`: monotonic seconds."""
        self._now = now
        writers = self._writers
        for key in list(takewhile(lambda key: now - writers[key].used_at > UNUSED_MAX, writers)):
            del writers[key]

    def unwrap(self, writer: Writer, sequence: int) -> int:
        """zbroker's sequence for Kafka's."""
        position = self._position(writer)
        position.near = _nearest(sequence, position.near)
        return position.near

    def begin(self, writer: Writer, sequence: int, *, is_only_gateway: bool) -> bool:
        """Notes a batch that is to be settled. Returns whether it may be the first of its producer."""
        position = self._position(writer)
        is_next = not position.in_flight and position.behind_failure != sequence % WRAP
        position.in_flight += 1
        return is_next and (is_only_gateway or position.was_unknown)

    def settle(
        self, writer: Writer, sequence: int, count: int, code: Code, expected: int | None = None, *, first: bool = False
    ) -> Code:
        """The code to answer with. Called for each batch in the order of the requests.

        Args:
            sequence: as it was sent to the node.
            expected: the sequence that the node has asked for instead.
            first: what `begin` has returned. Only a transaction refuses such a batch for its unknown producer.
        """
        position = self._position(writer)
        is_behind = position.behind_failure == sequence % WRAP
        position.in_flight = max(0, position.in_flight - 1)
        position.was_unknown = code == Code.UNKNOWN_PRODUCER_ID or (position.was_unknown and code != Code.NONE)
        if expected is not None and _nearest(sequence % WRAP, expected) != sequence:
            position.near, code = expected, Code.NOT_LEADER_OR_FOLLOWER
        elif (is_behind and code in _GAPS) or (code == Code.UNKNOWN_PRODUCER_ID and not first):
            code = Code.NOT_LEADER_OR_FOLLOWER
        elif is_behind and code == Code.NONE:
            code = Code.REQUEST_TIMED_OUT  # librdkafka would acknowledge the failed batch too, without its offset
        position.behind_failure = (sequence + count) % WRAP if code in _REPEATED else -1
        return code

    def _position(self, writer: Writer) -> _Position:
        """Only that of the last epoch is kept, since a transactional producer has a new one for each transaction."""
        key = writer[:4]
        known = self._writers.get(key)
        if known is not None and known.epoch == writer[-1] and known.used_at == self._now:
            return known  # it was moved to the end in this tick already
        fresh = _Position(writer[-1])
        position = self._writers.pop(key, fresh)
        position = self._writers[key] = fresh if position.epoch < fresh.epoch else position
        position.used_at = self._now
        if len(self._writers) > WRITERS_MAX:
            del self._writers[next(iter(self._writers))]
        return position if position.epoch == fresh.epoch else fresh


def _nearest(sequence: int, near: int) -> int:
    return sequence + max(0, (near - sequence + WRAP // 2) // WRAP) * WRAP
