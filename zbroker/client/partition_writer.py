"""Appends encoded batches to one partition, one at a time, for zbroker's own code that uses no `Producer`.

Tables and erasures, for example, need neither a buffer nor a thread for their writes. The writer is pure: it sends
through an `Exchange` (see `partition_reader`), which finds the leader and repeats the request. A batch's *sequence* is
the number of its first record under its producer id and epoch, by which the leader recognises a repeated batch.
"""

from __future__ import annotations

from typing import Any

from zbroker.client.partition_reader import Exchange, NamedPartition
from zbroker.protocol.batch import NO_PRODUCER, Buffer, read_header, set_producer
from zbroker.protocol.messages import Produce, ProduceIf, ProduceReply


class PartitionWriter:
    """Appends batches with one epoch of a producer id, so that the leader stores a repeated batch once.

    One append runs at a time, and `sequence` moves only when it has succeeded. After an error with `outcome_unknown`,
    or an append that was given up, the log may have that sequence or still get it. The next batch could then pass for
    a duplicate, and be lost. So the caller has to stop, take a new epoch, or use the sequence for a batch without a
    record.

    Args:
        timeout_ms: how long the leader waits for the in-sync replicas.
        producer_id: without one, each attempt may store the batch.
    """

    def __init__(
        self, exchange: Exchange, partition: NamedPartition, timeout_ms: int, producer_id: int = NO_PRODUCER,
        epoch: int = -1, sequence: int = 0,
    ) -> None:  # fmt: skip
        self.sequence = sequence
        self._exchange = exchange
        self._partition = partition
        self._timeout_ms = timeout_ms
        self._producer_id = producer_id
        self._epoch = epoch

    async def append(self, batch: bytearray, **fields: Any) -> ProduceReply:
        """Gives a batch its producer, its sequence and its checksum, and waits until it is committed.

        Args:
            fields: further fields of `Produce`. With `expected_end_offset`, they are those of `ProduceIf`.
        """
        set_producer(batch, self._producer_id, self._epoch, -1 if self._producer_id == NO_PRODUCER else self.sequence)
        span = read_header(batch).span
        reply = await self.send(batch, **fields)
        self.sequence += span
        return reply

    async def send(self, body: Buffer, **fields: Any) -> ProduceReply:
        """Does what `append` does, but leaves the bytes and the sequence as they are."""
        kind = ProduceIf if "expected_end_offset" in fields else Produce
        message = kind(*self._partition, timeout=self._timeout_ms, **fields)
        reply: ProduceReply = (await self._exchange(message, body))[0]
        return reply
