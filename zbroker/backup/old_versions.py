"""Finds the records in a partition's saved files that a later record with the same key replaces.

When a view has followed an erasure, the old versions of its rows still contain the erased data, so it forces a
compaction of its topic. The old versions have to leave the backup too. A leader may wait half an hour for its time
slot, so a backup does not wait for the nodes, and compacts its own files. `OldVersions` has the form of an erasure's
`Rule`, so `erased_files` removes these records with the same code as erased ones.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.manifest import SavedPartition
from zbroker.backup.partition_copier import CHUNK
from zbroker.errors import InvalidRecord, UnsupportedAttribute
from zbroker.protocol.batch import MAX_INT64, iter_batches
from zbroker.protocol.chunks import single_batches
from zbroker.protocol.erasures import Rule
from zbroker.protocol.messages import Erasure

KEYS_AT_ONCE = 300_000
"""Bounds the memory. A copy with more keys is searched several times."""


class OldVersions(Rule):
    """Selects the records that lie before the newest record of their key.

    Args:
        newest: the offset of that record, by key.
    """

    def __init__(self, newest: dict[bytes, int]) -> None:
        super().__init__(Erasure("", ((max(newest.values(), default=0), MAX_INT64),)), 0)
        self.is_compaction = False
        self._newest = newest

    def erases(self, offset: int, epoch: int, timestamp: int, key: bytes | None) -> bool:  # noqa: ARG002
        """Returns whether a later record replaces a record."""
        return key is not None and offset < self._newest.get(key, 0)

    def has_key(self, key: bytes | None) -> bool:
        """Returns whether records with a key may be replaced."""
        return key in self._newest


def find_old_versions(
    folder: BackupFolder, copy: SavedPartition, start: int, end: int, *, only_tombstones: bool = False
) -> tuple[dict[bytes, int], int]:
    """Returns the newest offset of each key between two offsets, and the offset up to which they were read.

    Raises:
        BackupError: a file is damaged.
    """
    newest: dict[bytes, int] = {}
    for offset, key, is_tombstone in _keys(folder, copy, start):
        if offset >= end:
            break
        if only_tombstones and not is_tombstone:
            continue
        if len(newest) >= KEYS_AT_ONCE and key not in newest:
            return newest, offset
        newest[key] = offset
    return newest, end


def _keys(folder: BackupFolder, copy: SavedPartition, start: int) -> Iterator[tuple[int, bytes, bool]]:
    """Yields the offset and the key of each record that a restore would send, and whether it is a tombstone."""
    for piece, _ in folder.batches(copy, start, CHUNK):
        for batch in single_batches(piece, iter_batches(piece)):
            base = batch.header.base_offset
            if batch.header.is_control or copy.omits(base):
                continue
            with contextlib.suppress(InvalidRecord, UnsupportedAttribute):
                offsets, rows = batch.records(start)
                for at, row in zip(offsets, rows, strict=True):
                    if row.key is not None:
                        yield at, row.key, row.value is None
