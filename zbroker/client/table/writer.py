"""Writes a table's keys, with or without compare-and-set, as an idempotent producer of one record at a time. Pure.

A key's *revision* is the offset of its record. The *copy* is the table as this client has read it, up to the offset
`position`. A conditional write first compares the expected revision with the copy. It then asks the leader to append
the record only if the key has no record from `position` on. If the leader refuses, the copy catches up, and the
comparison is repeated. `Conflict` is raised only after the copy has caught up.

Say that the copies of A and B are at position 10, and both expect revision 7 of a key. A's record gets offset 10. The
leader refuses B, whose copy catches up, finds revision 10, and raises `Conflict`. If A had written another key, B's
record would have got offset 11.

Catching up before the first attempt costs a request, and is skipped while the copy has a `log_version`. The leader
gives out this text with the log's end, and changes it with a restart, a new leader epoch or a new log start offset. It
refuses a write with an outdated version, since the copy may then differ from the log even before `position`.

A write that gets no answer is repeated unchanged, and the leader recognises a duplicate. After a write that was given
up, the next write has a new producer epoch. So it cannot pass for that write's duplicate, nor be overtaken by it. Each
write has its own `PartitionWriter`, because the topic may have been created again since the last one.
"""

from __future__ import annotations

from collections.abc import Callable

from zbroker.base.units import parse_size
from zbroker.client.admin.operations import ask
from zbroker.client.network.routed_request import ATTEMPT_TIMEOUT
from zbroker.client.partition_writer import PartitionWriter
from zbroker.client.records import Record
from zbroker.client.table.reader import TableReader
from zbroker.errors import (
    Conflict,
    MessageTooLarge,
    OutOfOrderSequence,
    RequestTimedOut,
    TopicChanged,
    UnknownProducer,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import NO_PRODUCER, encode_batch

ABSENT = -1
"""The revision of a key without a value."""
EPOCH_MAX = 2**31 - 1
ANSWER_SHARE = 0.8
"""The part of an attempt's timeout that the leader may use. Its error then arrives in time, and names a cause."""


class TableWriter:
    """Writes to the table of a reader. One operation runs at a time, and may be given up at any point.

    Attributes:
        sequence: of the next record; None if a new epoch has to begin.
        append_time: the leader's clock at the last write, in ms since 1970.
    """

    def __init__(self, reader: TableReader, wall_clock: Callable[[], float]) -> None:
        self.sequence: int | None = None
        self.append_time = 0
        self._reader = reader
        self._wall_clock = wall_clock
        self._producer_id, self._epoch = NO_PRODUCER, EPOCH_MAX

    def last_identity(self) -> tuple[int, int]:
        """Returns the producer id and the highest epoch that was used."""
        return self._producer_id, self._epoch

    def continue_identity(self, producer_id: int, last_epoch: int) -> None:
        """Continues the id of a writer that has ended, with a new epoch. Call it before the first write."""
        self._producer_id = producer_id
        self._epoch = last_epoch

    async def write(self, key: bytes, value: bytes | None, expected: int | None) -> int:
        """Appends a record if the key has the expected revision, or in any case for None. Returns its offset."""
        reader, end, deadline = self._reader, -1, None
        while deadline is None or reader.clock() < deadline:
            await reader.check_topic("write")
            if self.sequence is None:
                await self._begin_epoch()
            # With a log version, an outdated copy may let the write pass, since the leader checks the later records.
            # But a conflict in an outdated copy may be false, so the copy catches up before one is raised.
            if expected is not None and (not reader.copy.log_version or self._find_conflict(key, expected)):
                await reader.catch_up(end)
                if refusal := self._find_conflict(key, expected):
                    raise refusal
            deadline, end = deadline or reader.clock() + reader.timeout, -1
            try:
                return await self._append(key, value, conditional=expected is not None)
            except Conflict as conflict:
                end = conflict.details.get("end", -1)
            except (TopicChanged, UnknownProducer, OutOfOrderSequence) as error:
                if isinstance(error, TopicChanged):
                    reader.start_over()
                if error.outcome_unknown:
                    raise
        raise RequestTimedOut(
            f"table {reader.topic.name!r} has changed before each attempt for {reader.timeout:g} s, so nothing was "
            "written; try again",
            outcome_unknown=False,
        )

    def _find_conflict(self, key: bytes, expected: int) -> Conflict | None:
        """Returns the error if the copy does not have the key at the expected revision.

        A log that has lost its end gives the same offsets to other records. So an equal revision is a conflict too if
        the caller knows it as that of another value (`is_reused`).
        """
        found = self._reader.copy.records.get(key)
        revision = ABSENT if found is None else found.offset
        if revision != expected or self._reader.revisions.is_reused(found):
            return _conflict(self._reader.topic.name, key, revision, expected)
        return None

    async def _begin_epoch(self) -> None:
        if self._epoch < EPOCH_MAX:
            self._epoch += 1
        else:
            reply = await ask(messages.InitProducerId(), messages.InitProducerIdReply)
            self._producer_id, self._epoch = reply.producer_id, reply.producer_epoch
        self.sequence = 0

    async def _append(self, key: bytes, value: bytes | None, *, conditional: bool) -> int:
        reader, sequence, now = self._reader, self.sequence or 0, int(self._wall_clock() * 1000)
        batch = encode_batch([(0, key, value, ())], base_timestamp=now, max_timestamp=now, with_crc=False)
        # A node closes the connection over a frame that is far too large, and the outcome would stay unknown.
        if len(batch) > (limit := parse_size(reader.topic.settings["max_batch"])):
            sentence = f"the record takes {len(batch)} bytes, and topic {reader.topic.name!r} has max_batch={limit}"
            raise MessageTooLarge(sentence, size=len(batch), limit=limit)
        timeout = int(min(reader.timeout, ATTEMPT_TIMEOUT) * ANSWER_SHARE * 1000)
        writer = PartitionWriter(reader.exchange, reader.leader.partition, timeout, *self.last_identity(), sequence)
        self.sequence = None
        try:
            reply = await (self._append_if(writer, batch, key, value, now) if conditional else writer.append(batch))
        except Conflict:
            self.sequence = sequence  # no attempt was appended, and none can be
            raise
        reader.revisions.on_written(key, value, reply.base_offset)
        self.sequence = writer.sequence
        self.append_time = reply.append_time
        return reply.base_offset

    async def _append_if(
        self, writer: PartitionWriter, batch: bytearray, key: bytes, value: bytes | None, timestamp: int
    ) -> messages.ProduceReply:
        """Appends a batch unless its key has a record that the copy lacks. The copy takes the record if it is next."""
        reader, copy = self._reader, self._reader.copy
        version, copy.log_version = copy.log_version, ""  # after any other outcome, the copy has to catch up
        reply = await writer.append(
            batch, expected_end_offset=copy.position, last_fetched_epoch=copy.epoch, by_key=True, log_version=version
        )
        assert isinstance(reply, messages.ProduceIfReply)
        if version and not reply.duplicate and reply.base_offset == copy.position:
            timestamp = reply.append_time if reply.is_stamped else timestamp
            record = Record(*reader.partition, copy.position, timestamp, key, value, (), reply.append_time)
            reader.apply([record], copy.position + 1, reply.leader_epoch)
            copy.log_version = version
        return reply


def _conflict(table: str, key: bytes, revision: int, expected: int) -> Conflict:
    if revision == ABSENT:
        found = f"has no value, expected revision {expected}"
    elif expected == ABSENT:
        found = f"has a value already, at revision {revision}"
    elif revision == expected:
        found = f"has changed since revision {expected}, which a lost write had; get the key again"
    else:
        found = f"has changed since revision {expected}, and is at revision {revision}"
    name = key[:200].decode(errors="backslashreplace")
    return Conflict(f"key {name!r} of table {table!r} {found}", revision=None if revision == ABSENT else revision)
