"""The batches of the metadata log that are not applied yet, decoded and in memory.

A node applies a batch to its metadata only once the batch is committed. But it needs some uncommitted records earlier:
in Raft, a change of the voters is in force as soon as it is in the log, and a new leader plans with all records of its
log. Keeping them here also spares a read from disk when they are committed.

They always cover the log from the applied offset to its end: batches that are appended to the log are added here, and
batches that the log truncates are removed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping, Sequence

import msgspec

from zbroker.core.metadata.records import (
    ClusterCreated,
    DiskTokenRenewed,
    MetadataRecord,
    VotersChanged,
    decode,
    encode,
)
from zbroker.protocol.batch import (
    CONTROL,
    BatchHeader,
    Buffer,
    EncodedRecord,
    decode_records,
    encode_batch,
    iter_batches,
    stamp,
)


class Entry(msgspec.Struct, frozen=True):
    """A decoded batch: its offsets, its size in bytes, its records and its time in ms since the epoch."""

    base: int
    end: int
    size: int
    records: Sequence[MetadataRecord]
    time: int


def encode_entry(records: Sequence[MetadataRecord], *, base: int, epoch: int, wall: int, run_time: int) -> bytearray:
    """Encodes records as a stamped batch. Without records it is a no-op."""
    rows: list[EncodedRecord | None] = [(0, None, encode(record), ()) for record in records]
    batch = encode_batch(
        rows or [(0, None, None, ())],
        base_timestamp=wall,
        max_timestamp=wall,
        attributes=0 if records else CONTROL,
    )
    stamp(batch, base_offset=base, append_time=wall, run_time=run_time, leader_epoch=epoch)
    return batch


def decode_entry(chunk: Buffer, at: int, header: BatchHeader) -> Entry:
    """Decodes a batch.

    Raises:
        UnsupportedVersion: the batch has a record that this version does not know.
    """
    records: list[MetadataRecord] = []
    if not header.is_control:
        rows = decode_records(chunk, at, header)
        records = [decode(row[2]) for row in rows if row is not None]
    return Entry(header.base_offset, header.next_offset, header.size, records, header.append_time)


class UnappliedEntries:
    """The batches in the log that are not applied.

    Attributes:
        end: the offset after the last batch, or the applied offset if there is none.
        voters: the voters in the newest `VotersChanged` among the batches; None if there is none.
    """

    def __init__(self, begin: int) -> None:
        self.end = begin
        self.voters: dict[str, str] | None = None
        self._begin = begin
        self._entries: deque[Entry] = deque()

    def add(self, entry: Entry) -> None:
        """Adds an appended batch. A batch that is applied already is ignored."""
        if entry.end <= self._begin:
            return
        assert entry.base == self.end, (entry.base, self.end)
        self._entries.append(entry)
        self.end = entry.end
        for record in entry.records:
            if isinstance(record, VotersChanged | ClusterCreated):
                self.voters = dict(record.voters)

    def add_batches(self, chunks: Iterable[Buffer], log_end: int) -> None:
        """Adds the next batches, up to the offset `log_end`.

        Raises:
            UnsupportedVersion: a batch has a record that this version does not know.
        """
        for chunk in chunks:
            for at, header in iter_batches(chunk):
                if self.end <= header.base_offset < log_end:
                    self.add(decode_entry(chunk, at, header))

    def truncate(self, end: int) -> None:
        """Removes the batches from an offset on, because the log was truncated there."""
        while self._entries and self._entries[-1].end > end:
            self._entries.pop()
        self._rescan()

    def pop_committed(self, committed: int) -> Entry | None:
        """Removes and returns the next batch if it ends at or below the offset `committed`."""
        if not self._entries or self._entries[0].end > committed:
            return None
        entry = self._entries.popleft()
        self._begin = entry.end
        if self.voters is not None:
            self._rescan()
        return entry

    def skip_to(self, offset: int) -> None:
        """Removes the batches below an offset, because a snapshot has applied them."""
        while self._entries and self._entries[0].end <= offset:
            self._entries.popleft()
        self._begin = max(self._begin, offset)
        self._rescan()

    def records(self, offset: int = 0) -> list[MetadataRecord]:
        """The records of the batches that reach beyond an offset, in order."""
        return [record for entry in self._entries if entry.end > offset for record in entry.records]

    def replaced_voters(self, applied: Mapping[str, str]) -> Mapping[str, str]:
        """Returns the voters before the newest change of voters in these batches; none if there is no such change.

        Args:
            applied: the voters before these batches.
        """
        if self.voters is None:
            return {}
        changes = [record.voters for record in self.records() if isinstance(record, VotersChanged | ClusterCreated)]
        return changes[-2] if len(changes) > 1 else applied

    def disk_token(self, disk_id: str) -> int | None:
        """A disk's newest token in these batches; None if there is none."""
        for entry in reversed(self._entries):
            for record in reversed(entry.records):
                if isinstance(record, DiskTokenRenewed) and record.disk_id == disk_id:
                    return record.token
        return None

    def _rescan(self) -> None:
        self.end = self._entries[-1].end if self._entries else self._begin
        self.voters = None
        for record in self.records():
            if isinstance(record, VotersChanged | ClusterCreated):
                self.voters = dict(record.voters)
