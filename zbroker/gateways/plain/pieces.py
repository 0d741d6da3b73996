"""Makes batches of the records in a plain port's request, and splits those that exceed the topic's `max_batch`. Pure.

Only a request with a ticket is split, and a *piece* is one of its batches. A client repeats a request that has got no
reply, perhaps at another node's port, and no record may be stored twice. The pieces have the ticket's producer id and
epoch, and consecutive sequences. A partition's pieces are sent one after the other, and after a refusal its remaining
pieces are not sent, except in the case below.

Every port finds the same pieces, so a leader recognises each piece of a repeated request.

A leader remembers only a writer's last few batches, so it refuses the early pieces of a long repetition as out of
order. The later pieces are sent all the same. If the leader then reports a later piece as a duplicate, the early ones
must be stored too, and get the offset `FORGOTTEN`.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from zbroker.errors import OutOfOrderSequence, ZBrokerError
from zbroker.gateways.plain.requests import Produce, Row
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import ProduceReply

BATCH_BYTES = 200
ITEM_BYTES = 24
"""The most that a batch, and a record or a header, take beside their contents."""
_FAR_MS = 2**62
"""Stands for the present when a batch is measured. No time takes more bytes, and ports' clocks differ."""
FORGOTTEN = -1
"""The offset of a piece that is stored, and that its leader no longer remembers."""

Outcome = int | ZBrokerError
"""The offset of a batch's first record, or why there is none."""


class Piece(NamedTuple):
    """Names one batch of a request. `sequence` counts the request's earlier records for that partition."""

    partition: int
    sequence: int = 0


def encode_rows(rows: Sequence[Row], now: int, **producer: int) -> bytearray:
    """Returns records as a batch. `producer` has the arguments of `encode_batch` that identify a writer."""
    times = [now if row[0] is None else row[0] for row in rows]
    base = times[0]
    records = [(time - base, row[1], row[2], row[3]) for time, row in zip(times, rows, strict=True)]
    return encode_batch(records, base_timestamp=base, max_timestamp=max(times), with_crc=True, **producer)


def cut(rows: Sequence[Row], limit: int) -> list[int]:
    """Returns how many records each piece has. Records that fit into one batch of `limit` bytes stay together.

    >>> rows = [(None, None, bytes(400), ())] * 5
    >>> cut(rows, 3000), cut(rows, 1100), cut(rows[:2], 100)
    ([5], [2, 2, 1], [1, 1])
    """
    if len(encode_rows(rows, _FAR_MS)) <= limit:
        return [len(rows)]
    counts: list[int] = []
    room = -1
    for _, key, value, headers in rows:
        size = ITEM_BYTES + len(key or b"") + len(value or b"")
        size += sum(ITEM_BYTES + len(name.encode()) + len(data or b"") for name, data in headers)
        if size > room:
            counts.append(0)
            room = limit - BATCH_BYTES
        counts[-1] += 1
        room -= size
    return counts


class Progress:
    """The pieces of one request with a ticket. Each partition has one piece under way at a time.

    Attributes:
        indexes: of each piece's records in the request.
        outcomes: of the pieces that are settled.
    """

    def __init__(self, request: Produce, shares: Mapping[int, list[int]], limit: int) -> None:
        self.indexes: dict[Piece, list[int]] = {}
        self.outcomes: dict[Piece, Outcome] = {}
        self._waiting: dict[int, deque[Piece]] = {number: deque() for number in shares}
        self._unconfirmed: defaultdict[int, list[Piece]] = defaultdict(list)
        rows = request.rows
        items = len(rows) + sum(len(row[3]) for row in rows)
        is_small = BATCH_BYTES + request.size + ITEM_BYTES * items <= limit
        for number, indexes in shares.items():
            sequence = 0
            for count in [len(indexes)] if is_small else cut([rows[index] for index in indexes], limit):
                piece = Piece(number, sequence)
                self.indexes[piece] = indexes[sequence : sequence + count]
                self._waiting[number].append(piece)
                sequence += count

    def next_pieces(self) -> dict[int, Piece]:
        """Returns the pieces to send now, by partition."""
        return {number: waiting.popleft() for number, waiting in self._waiting.items() if waiting}

    def on_reply(self, piece: Piece, reply: object, outcome: Outcome) -> None:
        """Takes the leader's reply to a piece, and the outcome that follows from that reply alone."""
        self.outcomes[piece] = outcome
        waiting = self._waiting[piece.partition]
        if isinstance(reply, OutOfOrderSequence) and waiting:
            self._unconfirmed[piece.partition].append(piece)  # a leader remembers only a writer's last batches
        elif isinstance(outcome, ZBrokerError) and not (isinstance(reply, ProduceReply) and outcome.outcome_unknown):
            while waiting:  # the rest must not overtake this piece, and so shares its fate
                self.indexes[piece] += self.indexes.pop(waiting.popleft())
        elif isinstance(reply, ProduceReply) and reply.duplicate:  # it was stored after all pieces before it
            self.outcomes |= dict.fromkeys(self._unconfirmed.pop(piece.partition, ()), FORGOTTEN)
