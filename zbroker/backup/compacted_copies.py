"""Prunes what compaction has removed, by copying a partition afresh.

The records themselves are compared, since `compacted_below` moves before a compaction removes anything, and also if it
removes nothing. The old copy goes only once the new one is on disk and is known to lack no key's last value.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Iterable, Iterator
from operator import itemgetter

from msgspec.structs import replace

from zbroker.backup.app_logs import saved_batches
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.manifest import Manifest, SavedPartition, SavedTopic
from zbroker.backup.partition_copier import CHUNK, PartitionCopier, next_folder
from zbroker.backup.queues import removed_below
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import BackupError, ClientClosed, InvalidRecord, UnsupportedAttribute, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import rules_for

Records = Iterator[tuple[int, PayloadRecord]]


class CompactedCopies:
    """Replaces copies that are up to date, while nothing else writes to the folder.

    Attributes:
        has_copied: whether a new copy was begun.
        problems: a sentence for each copy that had to stay.
    """

    def __init__(self, client: BatchClient, folder: BackupFolder, manifest: Manifest, copier: PartitionCopier) -> None:
        self.has_copied = False
        self.problems: list[str] = []
        self._client, self._folder, self._manifest, self._copier = client, folder, manifest, copier

    def prune(self, topic: messages.Topic, saved: SavedTopic, number: int) -> None:
        """Replaces a partition's copy if it has a record that compaction has removed."""
        folder, old = self._folder, saved.partitions[number]
        new = SavedPartition(number, next_folder(old.folder), cut=old.cut, holes=[])
        folder.make_readable()
        try:
            if not self._has_removed_records(topic, old):
                return
            self.has_copied = True
            with folder.tentative(self._manifest, new.folder):
                self._copier.copy_afresh(topic, old, new)
                folder.make_readable()
                self._check(topic, saved, old, new)
        except ClientClosed:
            raise
        except ZBrokerError as error:
            self.problems.append(f"replaced and deleted records of {topic.name}/{number} stay in the backup: {error}")
            return
        if new.end_offset == old.end_offset and not old.omitted:
            new.cut = old.cut
        saved.partitions[number] = new
        saved.erased = ""  # the leader may still have old versions that an erasure has removed from the old copy
        folder.save(self._manifest)
        folder.remove(old.folder)

    def _has_removed_records(self, topic: messages.Topic, copy: SavedPartition) -> bool:
        reply, _ = self._client.read(topic, copy.partition, copy.end_offset, copy.epoch, size=1)
        start, end = reply.log_start_offset, min(reply.compacted_below, copy.end_offset)
        present = _records(self._fetch(topic, copy.partition, start, end), start)
        for offset, _ in self._saved(copy, start) if start < end else ():
            if offset >= end:
                break
            if next((at for at, _ in present if at >= offset), None) != offset:
                return True
        return False

    def _fetch(self, topic: messages.Topic, number: int, offset: int, end: int) -> Iterator[Batch]:
        while offset < end:
            reply, batches = self._client.read(topic, number, offset, size=CHUNK)
            if reply.next_offset <= offset:
                return
            yield from batches
            offset = reply.next_offset

    def _saved(self, copy: SavedPartition, start: int) -> Records:
        return _records(saved_batches(self._folder, copy, start), start)

    def _check(self, topic: messages.Topic, saved: SavedTopic, old: SavedPartition, new: SavedPartition) -> None:
        """Raises a `ZBrokerError` if the old copy has something that the cluster has not deleted, and the new lacks."""
        # This fails if the cluster has lost the old copy's end meanwhile, which the new copy would not notice.
        reply, _ = self._client.read(topic, old.partition, old.end_offset, old.epoch, size=1)
        if new.holes:
            raise BackupError(f"the cluster cannot read offsets {new.holes[0][0]} to {new.holes[0][1] - 1}")
        start = new.log_start
        if removed_below(self._manifest, replace(saved, partitions=[new]))[new.partition] < start:
            raise BackupError("the saved jobs of a queue need records that the cluster has deleted")
        erasures = [rule for rule in rules_for(topic.erasures, old.partition) if not rule.is_compaction]

        def may_go(offset: int, record: PayloadRecord) -> bool:
            is_expired = record.value is None and offset < reply.tombstones_removed_below
            return is_expired or any(offset < rule.end and rule.has_key(record.key) for rule in erasures)

        # A key stays in `lacking` unless the new copy has the same record or a later one.
        before = ((offset, record.key, may_go(offset, record)) for offset, record in self._saved(old, start))
        after = ((offset, record.key, True) for offset, record in self._saved(new, start))
        lacking: dict[bytes | int, int] = {}
        for offset, key, is_settled in heapq.merge(before, after, key=itemgetter(0)):
            if is_settled:
                lacking.pop(offset if key is None else key, None)
            else:
                lacking[offset if key is None else key] = offset
        if lacking:
            raise BackupError(
                f"the cluster lacks the record at offset {min(lacking.values())}, which nothing has replaced; write "
                f"or delete its key again (`zbroker log show {self._folder.path / old.folder} --records` shows it)"
            )


def _records(batches: Iterable[Batch], start: int) -> Records:
    """Yields the records from an offset on. Compaction leaves batches that cannot be decoded as they are."""
    for batch in batches:
        if not batch.header.is_control:
            with contextlib.suppress(InvalidRecord, UnsupportedAttribute):
                yield from zip(*batch.records(start), strict=True)
