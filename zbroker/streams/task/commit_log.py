"""Reads, takes over and writes a task's commit log, which is the durable record of all that the task has done.

The commit log is one partition of a compacted topic. A commit has the task's state changes, its outputs and its input
positions. It is one batch, so it is stored wholly or not at all. Any worker can restore the task by reading the log
into a *local store*, which is only a cache of it.

================================ =========================================================================
key                              value
================================ =========================================================================
`identity/<producer id>`         the topic's id. The first such record gives the task its producer id
`open`                           the producer epoch and a random number of the task's owner
`s…`                             the operators' state
`o/<topic id>/<partition>/<n>`   batches for an output partition, until they are delivered
`progress`                       the `Progress`; the last record of each commit
`waive`                          a `Skip`, written by `zbroker app skip`
`waive-deleted`                  from the same command: an `InputOffset` for each input that has lost records
`waive-erasures`                 from the same command: the ids of erasures up to which results are accepted
`retry/<partition>/<offsets>`    a `Parcel` of records from `zbroker app retry`, until they are processed
`former-identity/<producer id>`  from a restore: the task has written restored results with this id
`table-ids`                      from a restore: by a restored table's id, the id that the state knows
================================ =========================================================================

Only one worker, the task's *owner*, may commit. All owners of a task write with the same producer id, and each takes a
higher producer epoch, so the broker refuses earlier owners. For example, worker A freezes with epoch 4. Worker B reads
the log, appends `open` with epoch 5, and reads on to get A's last commits. When A wakes up, its next commit is refused,
and it gets `TaskMigrated`.

The local store never has anything that the log has not acknowledged. It gets each change in one write with the
`StoreCheckpoint`, so it always equals the log up to `checkpoint.offset`, apart from the outputs.
"""

from __future__ import annotations

from collections.abc import Mapping
from itertools import repeat
from typing import Any, TypeVar

import msgspec

from zbroker.client.partition_writer import PartitionWriter
from zbroker.errors import Diverged, InvalidApp, OffsetOutOfRange, OutOfOrderSequence, ProducerFenced, UnknownProducer
from zbroker.protocol import messages
from zbroker.protocol.batch import DECODE_ERRORS, PayloadRecord, encode_batch
from zbroker.protocol.chunks import Batch
from zbroker.streams.state_store import Changes, LocalStore
from zbroker.streams.task.partition import CATCH_UP_WAIT_MS, RemotePartition
from zbroker.streams.task.progress import Progress, StateFormat, failure
from zbroker.streams.task.scheduler import Scheduler

IDENTITY, OPEN, OUTPUT, PROGRESS, SKIP = b"identity/", b"open", b"o/", b"progress", b"waive"
DELETED = b"waive-deleted"
ACCEPTED = b"waive-erasures"
RETRY = b"retry/"
FORMER_IDENTITY = b"former-identity/"
TABLE_IDS = b"table-ids"
_CHECKPOINT = b"checkpoint"

T = TypeVar("T")


class TaskMigrated(Exception):
    """The task must be opened again, by this worker or by another."""


class StoreCheckpoint(msgspec.Struct, array_like=True):
    """How much of the log the local store has, and the identity that was found there."""

    topic_id: str
    offset: int = 0
    epoch: int = -1
    producer_id: int = -1
    first_topic_id: str = ""


def encode_records(records: Mapping[bytes, bytes | None]) -> bytearray:
    """One batch for a commit log, without its CRC. The topic gives records the time at which they are appended."""
    rows: list[Any] = list(map(PayloadRecord, repeat(0), records, records.values(), repeat(())))
    return encode_batch(rows, base_timestamp=0, max_timestamp=0, with_crc=False)


class CommitLog:
    """The log, and its copy in the local store. Outputs are not copied.

    Attributes:
        run_time: how long the cluster had been running at the last batch that was read, in ms.
        is_current: False from the beginning of a commit until the local store has it.
        catch_ups: how often the local store has got records that others have written.
    """

    def __init__(self, scheduler: Scheduler, partition: RemotePartition, local: LocalStore) -> None:
        self.partition = partition
        self.local = local
        self.run_time = 0
        self.is_current = True
        self.catch_ups = 0
        self._scheduler = scheduler
        self._writer: PartitionWriter
        """Of this owner's epoch, from `take_over` on."""
        self.checkpoint = self.get(_CHECKPOINT, StoreCheckpoint) or StoreCheckpoint("")
        if self.checkpoint.topic_id != partition.topic.topic_id:
            self._start_over()

    def get(self, key: bytes, kind: type[T]) -> T | None:
        """A record's value, as far as the log has been read."""
        found = self.local.get_many([key])
        return msgspec.msgpack.decode(found[key], type=kind) if found else None

    def _start_over(self) -> None:
        self.local.clear()
        self.checkpoint = StoreCheckpoint(self.partition.topic.topic_id)

    async def catch_up(self) -> None:
        """Copies all records that are committed by now into the local store."""
        ends = await self.partition.offsets()
        if ends.log_start_offset and ends.log_start_offset > self.checkpoint.offset:
            raise failure(f"records of the commit log {self.partition.name} were deleted; run `zbroker app reset`")
        removed_below = 0
        while True:
            offset = self.checkpoint.offset
            wait_ms = CATCH_UP_WAIT_MS if offset < ends.offset else 0
            try:
                reply, batches = await self.partition.fetch(offset, self.checkpoint.epoch, wait_ms=wait_ms)
            except (Diverged, OffsetOutOfRange) as error:
                self._scheduler.host.warn(f"the local state is discarded, because the commit log has changed: {error}")
                self._start_over()
                raise TaskMigrated from error
            # If compaction has removed tombstones that the store has not seen, the store would keep deleted keys.
            missed_tombstones = offset and reply.tombstones_removed_below > max(offset, removed_below)
            removed_below = reply.tombstones_removed_below
            if missed_tombstones:
                self._start_over()
                continue
            changes: Changes = {}
            for batch in batches:
                changes.update({record.key or b"": record.value for record in batch.records(offset)[1]})
                self.run_time = batch.header.run_time
            self._store(changes, reply.next_offset, reply.last_fetched_epoch)
            self.catch_ups += 1
            if reply.next_offset >= ends.offset:
                (self.get(PROGRESS, StateFormat) or StateFormat()).check(f"the commit log {self.partition.name}")
                return

    def _store(self, changes: Changes, offset: int, epoch: int) -> None:
        checkpoint = self.checkpoint
        checkpoint.offset, checkpoint.epoch = offset, epoch
        if checkpoint.producer_id < 0 and (first := next((key for key in changes if key.startswith(IDENTITY)), None)):
            checkpoint.producer_id, checkpoint.first_topic_id = (
                int(first[len(IDENTITY) :]),
                (changes[first] or b"").decode(),
            )
        kept = {key: value for key, value in changes.items() if key[:2] != OUTPUT}
        kept[_CHECKPOINT] = msgspec.msgpack.encode(checkpoint)
        self.local.write(kept)

    async def take_over(self) -> None:
        """Fences all earlier owners, and reads their last commits. Call `catch_up` first.

        Raises:
            TaskMigrated: another worker has taken the task at the same time.
        """
        topic_id = self.partition.topic.topic_id
        if self.checkpoint.producer_id < 0:
            proposed = (await self._scheduler.request(messages.InitProducerId())).producer_id
            self._writer = self.partition.writer(proposed, 0)
            await self._append({b"%b%d" % (IDENTITY, proposed): topic_id.encode()})
            await self.catch_up()
        if self.checkpoint.first_topic_id != topic_id:
            raise failure(
                f"the commit log {self.partition.name} is from a backup that has no consistent copy of the app; "
                "run `zbroker app reset` to compute the results again"
            )
        epoch = (self.get(OPEN, tuple[int, bytes]) or (0,))[0] + 1
        if epoch >= 1 << 31:  # a batch's header has a signed 32-bit field for it
            raise failure(f"the commit log {self.partition.name} has used all its epochs; run `zbroker app reset`")
        claim = (epoch, self._scheduler.host.new_nonce())
        self._writer = self.partition.writer(self.checkpoint.producer_id, epoch)
        await self._append({OPEN: msgspec.msgpack.encode(claim)})
        await self.catch_up()
        # The broker acknowledges both of two claims with one epoch: it takes the second for a retry of the first.
        if self.get(OPEN, tuple[int, bytes]) != claim:
            raise TaskMigrated

    async def commit(self, records: Changes) -> None:
        """Appends one commit, and then copies it into the local store. Raises `TaskMigrated` if it is refused."""
        self.is_current = False
        reply = await self._append(records)
        if reply.base_offset == self.checkpoint.offset:
            self._store(records, reply.base_offset + len(records), reply.leader_epoch)
        else:  # somebody else has written between two commits
            await self.catch_up()
        self.is_current = True

    async def _append(self, records: Changes) -> messages.ProduceReply:
        try:
            return await self._writer.append(encode_records(records))
        except (ProducerFenced, UnknownProducer) as error:
            raise TaskMigrated from error
        except OutOfOrderSequence as error:
            if not self._writer.sequence:  # the winner of a race has committed several times by now
                raise TaskMigrated from error
            raise failure(f"the commit log {self.partition.name} has lost commits ({error})") from error

    async def read_outputs(self, keys: set[bytes], offset: int) -> dict[bytes, tuple[list[bytes], int]]:
        """The batches under some keys, which are not before an offset, and their age in ms of run time."""
        found = {}

        def on_batch(batch: Batch) -> None:
            for record in batch.records(offset)[1]:
                if record.key in keys and record.value is not None:
                    found[record.key] = msgspec.msgpack.decode(record.value), self.run_time - batch.header.run_time

        await self.partition.read(offset, self.checkpoint.offset, on_batch)
        if len(found) < len(keys):  # a successor has delivered them, and compaction has removed them
            raise TaskMigrated
        return found


async def read_progress(partition: RemotePartition) -> Progress:
    """The progress of a task's last commit, without restoring its state. Raises `InvalidApp` if it is malformed."""
    return await read_progress_as(partition, Progress)


async def read_progress_as(partition: RemotePartition, kind: type[T]) -> T:
    """Does what `read_progress` does, but decodes into a struct that has only some of the fields."""
    ends = await partition.offsets()
    first, back, latest = ends.offset, 1, b""

    def on_records(records: list[PayloadRecord]) -> None:
        nonlocal latest
        latest = next((record.value for record in reversed(records) if record.key == PROGRESS and record.value), latest)

    # The progress is usually the very last record. If not, each round reads four times as far back.
    while first > ends.log_start_offset and not latest:
        first, back = max(ends.log_start_offset, ends.offset - back), back * 4
        await partition.scan(first, ends.offset, on_records)
    if not latest:
        return kind()
    try:
        msgspec.msgpack.decode(latest, type=StateFormat).check(f"the commit log {partition.name}")
        return msgspec.msgpack.decode(latest, type=kind)
    except DECODE_ERRORS as error:
        raise InvalidApp(f"{partition.name} cannot be read ({error}); only the app may write to it") from None
