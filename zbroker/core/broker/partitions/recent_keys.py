"""Remembers which keys a leader has appended lately, so that a conditional write can ignore the writes to other keys.

A compare-and-set says: append this only if its key has no record from offset N on. Without this memory, the leader
could only require that the log still ends at N, and any write to another key would cause a conflict.

The hash of every key of the records from `_known_from` to `_end_offset` is in `_older` or `_newer`. The keys are kept
in memory only, from a partition's first such write on. What is not known counts as changed, and what is forgotten is
never learned again. So a condition that has failed fails for every later attempt, at any leader.
"""

from __future__ import annotations

from zbroker.errors import InvalidRecord, UnsupportedAttribute
from zbroker.protocol.batch import BatchHeader, Buffer
from zbroker.protocol.compacted_batch import iter_records
from zbroker.protocol.markers import plain_header

KEYS_MAX = 8192
"""Different keys after which the older of two generations is forgotten."""
BATCH_RECORDS_MAX = 32_768
BATCH_BYTES_MAX = 4 << 20
"""A larger batch is not decoded, since that would hold up the node's loop."""


class RecentKeys:
    """The hashes of the keys at a log's end, each with the offset behind the last batch that has the key."""

    def __init__(self, epoch: int, end_offset: int) -> None:
        self._begin(epoch, end_offset)

    def _begin(self, epoch: int, offset: int) -> None:
        self._epoch = epoch
        self._known_from = self._newer_from = self._end_offset = offset
        self._older: dict[int, int] = {}
        self._newer: dict[int, int] = {}

    def follow(self, epoch: int, end_offset: int) -> None:
        """Forgets all keys if the log has changed other than by `add`: under another leader, or on a full disk."""
        if epoch != self._epoch or end_offset != self._end_offset:
            self._begin(epoch, end_offset)

    def add(self, batch: Buffer, header: BatchHeader) -> None:
        """Notes the keys of a stamped batch that is being appended."""
        self.follow(header.leader_epoch, header.base_offset)
        hashes = _key_hashes(batch, header)
        if hashes is None:
            self._begin(header.leader_epoch, header.next_offset)
            return
        if len(self._newer) >= KEYS_MAX:
            self._known_from = self._newer_from
            self._newer_from = header.base_offset
            self._older = self._newer
            self._newer = {}
        self._newer.update(dict.fromkeys(hashes, header.next_offset))
        self._end_offset = header.next_offset

    def are_unchanged(self, batch: Buffer, header: BatchHeader, since: int) -> bool:
        """Returns whether it is certain that no record from an offset on has one of a batch's keys."""
        if not self._known_from <= since <= self._end_offset:
            return False
        hashes = _key_hashes(batch, header)
        if hashes is None:
            return False
        return all(self._newer.get(key, self._older.get(key, 0)) <= since for key in hashes)


def _key_hashes(batch: Buffer, header: BatchHeader) -> list[int] | None:
    """Returns the hashes of a batch's keys, or None if the batch is too large or cannot be decoded."""
    if header.is_control:
        return []
    if header.span > BATCH_RECORDS_MAX or header.uncompressed_size > BATCH_BYTES_MAX:
        return None
    if header.is_transactional:
        header = plain_header(header)
    try:
        return [hash(row.key) for piece in iter_records(batch, header) for row in piece if row is not None]
    except (InvalidRecord, UnsupportedAttribute):
        return None
