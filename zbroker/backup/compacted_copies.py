"""Removes from a backup the records that compaction has removed in the cluster, by copying the partition again.

A backup normally just appends to a partition's saved files, its *copy*. So the copy of a compacted topic keeps replaced
values and deleted keys, and grows without limit. `--prune` therefore replaces it.

To see whether that is needed, the saved offsets are compared with the cluster's. `compacted_below` cannot tell, since
it moves before a compaction removes anything, and also if it removes nothing. The previous copy goes only once the new
one is on disk, and has been checked for each key's last value: a value that the cluster has lost must not vanish from
the backup too.

The cluster keeps running meanwhile. If its normal work gets in the way, the previous copy stays until the next
`--prune`, and that is not reported as a problem.
"""

from __future__ import annotations

import contextlib
import heapq
from collections.abc import Iterable, Iterator
from itertools import takewhile
from operator import itemgetter

from msgspec.structs import replace

from zbroker.backup.app_logs import saved_batches
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.manifest import Manifest, SavedPartition, SavedTopic
from zbroker.backup.partition_copier import CHUNK, PartitionCopier, next_folder
from zbroker.backup.queues import removed_below
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import (
    BackupError,
    ClientClosed,
    InvalidRecord,
    OffsetOutOfRange,
    TopicChanged,
    UnknownTopic,
    UnsupportedAttribute,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.batch import PayloadRecord
from zbroker.protocol.chunks import Batch
from zbroker.protocol.erasures import rules_for

Records = Iterator[tuple[int, PayloadRecord]]


class _Postponed(Exception):
    """The old copy has to stay for a reason that passes by itself."""


class CompactedCopies:
    """Replaces copies that are up to date, while nothing else writes to the folder.

    Attributes:
        must_catch_up: whether the cluster, or a new copy, was found to be ahead of the other copies.
        problems: a sentence for each copy that had to stay because of a fault.
        notes: a sentence for each copy that is left to the next run.
    """

    def __init__(self, client: BatchClient, folder: BackupFolder, manifest: Manifest, copier: PartitionCopier) -> None:
        self.must_catch_up = False
        self.problems: list[str] = []
        self.notes: list[str] = []
        self._client, self._folder, self._manifest, self._copier = client, folder, manifest, copier

    def prune(self, topic: messages.Topic, saved: SavedTopic, number: int) -> None:
        """Replaces a partition's copy if it has a record that compaction has removed."""
        folder, old = self._folder, saved.partitions[number]
        new = old.successor(next_folder(*old.folders))
        stay = f"replaced and deleted records of {topic.name}/{number} stay in the backup"
        folder.make_readable()
        try:
            if not self._has_removed_records(topic, old):
                return
            self.must_catch_up = True
            with folder.tentative(self._manifest, new.folder):
                if not self._copier.copy_afresh(topic, old, new):
                    raise _Postponed("the partition changed while it was read")
                folder.make_readable()
                self._check(topic, saved, old, new)
        except ClientClosed:
            raise
        except (UnknownTopic, TopicChanged, OffsetOutOfRange):
            self.must_catch_up = True  # that finds out what has become of the topic, or of the old copy's end
            return
        except _Postponed as reason:
            self.notes.append(f"{stay} until the next --prune: {reason}")
            return
        except ZBrokerError as error:
            self.problems.append(f"{stay}: {error}")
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
        saved = takewhile(lambda row: row[0] < end, self._saved(copy, start))
        try:
            return start < end and any(next((at for at, _ in present if at >= one), -1) != one for one, _ in saved)
        except OffsetOutOfRange:
            return True  # retention has overtaken the comparison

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
        """Raises an error if the old copy has something that is still needed, and the new one lacks it."""
        # This fails if the cluster has lost the old copy's end meanwhile, which the new copy would not notice.
        reply, _ = self._client.read(topic, old.partition, old.end_offset, old.epoch, size=1)
        if new.holes:
            raise BackupError(f"the cluster cannot read offsets {new.holes[0][0]} to {new.holes[0][1] - 1}")
        start = new.log_start = max(new.log_start, reply.log_start_offset)
        if removed_below(self._manifest, replace(saved, partitions=[new]))[new.partition] < start:
            raise _Postponed("the saved jobs of a queue need records that the cluster has deleted")
        expired_below = max(reply.tombstones_removed_below, new.tombstones_at_start)  # the leader may have changed
        if expired_below > old.end_offset:
            return  # the old copy may have keys whose tombstones neither copy has, so any run would replace it
        if lost := self._without_erased(topic, old.partition, self._lacking(old, new, expired_below)):
            raise BackupError(
                f"the cluster lacks the record at offset {min(lost)}, which nothing has replaced; write "
                f"or delete its key again (`zbroker log show {self._folder.path / old.folder} --records` shows it)"
            )

    def _lacking(self, old: SavedPartition, new: SavedPartition, expired_below: int) -> dict[bytes | int, int]:
        """Returns the offset of each key's last record, unless the new copy has it or a later one, or it has expired.

        A record without a key is listed under its offset.
        """
        start = new.log_start
        before = ((at, row.key, row.value is None and at < expired_below) for at, row in self._saved(old, start))
        after = ((at, row.key, True) for at, row in self._saved(new, start))
        lacking: dict[bytes | int, int] = {}
        for offset, key, is_settled in heapq.merge(before, after, key=itemgetter(0)):
            if is_settled:
                lacking.pop(offset if key is None else key, None)
            else:
                lacking[offset if key is None else key] = offset
        return lacking

    def _without_erased(self, topic: messages.Topic, number: int, lacking: dict[bytes | int, int]) -> list[int]:
        """Returns the offsets that no erasure explains, not even one that was made during this run.

        An erasure's period does not count, since an erased record may have replaced one from another time.
        """
        if not lacking:
            return []
        newest = next((one for one in self._client.metadata().topics if one.topic_id == topic.topic_id), topic)
        rules = rules_for(newest.erasures, number)
        return [
            offset
            for key, offset in lacking.items()
            if not any(
                offset < rule.end and rule.has_offset(offset)
                for rule in rules.with_key(None if isinstance(key, int) else key)
            )
        ]


def _records(batches: Iterable[Batch], start: int) -> Records:
    """Yields the records from an offset on. Compaction leaves batches that cannot be decoded as they are."""
    for batch in batches:
        if not batch.header.is_control:
            with contextlib.suppress(InvalidRecord, UnsupportedAttribute):
                yield from zip(*batch.records(start), strict=True)
