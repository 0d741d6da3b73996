"""Verifies some of the saved files in each run, and saves a damaged file again while the cluster has its records.

Otherwise damage on the backup's disk would be found only by a restore, when the cluster's records are gone. Each run
reads about `CHECKED_BYTES` of the files that have waited longest, so each file is checked sooner or later, although a
run's work does not grow with the backup.

A repair writes the partition's files, its *copy*, to a new folder. The old folder stays as it was until the manifest
names the new one.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from operator import attrgetter

from msgspec.structs import replace

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.holes import compacts
from zbroker.backup.manifest import Manifest, SavedFile, SavedPartition, SavedTopic
from zbroker.backup.partition_copier import CHUNK, PartitionCopier, next_folder
from zbroker.client.admin.batch_client import BatchClient, count_records
from zbroker.errors import BackupError, ClientClosed, OffsetOutOfRange, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.chunks import Batch, joined, single_batches
from zbroker.protocol.unreadable import find_gap

CHECKED_BYTES = 512 << 20
"""Bytes after which a run begins to verify no further file."""
FILE_COST = 64 << 10
"""What opening a file counts for, in bytes."""


class _LacksTombstones(Exception):
    """The damaged part may have had tombstones that the cluster has removed since."""


def verify_share(folder: BackupFolder, manifest: Manifest) -> None:
    """Reads the files that have waited longest, and those that are known to be damaged or are too short.

    Marks the files that turn out to be damaged.
    """
    files = [(copy, file) for copy in manifest.copies() for file in copy.files]
    last_place = max((file.check_order for _, file in files), default=0) + 1
    for _, file in files:
        # New files queue at the end, or they could keep all others waiting.
        file.check_order = file.check_order or last_place
    left = CHECKED_BYTES
    for copy, file in sorted(files, key=lambda one: one[1].check_order):
        if left > 0:
            left -= file.size + FILE_COST
            file.check_order = last_place + 1
        elif not file.is_damaged and not folder.find_shortage(copy, file):
            continue
        file.is_damaged = bool(_find_damage(folder, copy, file))


def describe_damage(folder: BackupFolder, manifest: Manifest) -> list[str]:
    """Returns a sentence for each file that is missing, cut short, or still damaged."""
    found = (
        _find_damage(folder, copy, file) if file.is_damaged else folder.find_shortage(copy, file)
        for copy in manifest.copies()
        for file in copy.files
    )
    return list(filter(None, found))


def _find_damage(folder: BackupFolder, copy: SavedPartition, file: SavedFile) -> str:
    try:
        for _ in folder.read(copy, file, CHUNK):
            pass
    except BackupError as error:
        return str(error)
    return ""


class FileRepair:
    """Replaces the copies that have damaged files, while nothing else writes to the folder.

    Args:
        prune: whether a repaired file may lack the records that the cluster has deleted.
    """

    def __init__(
        self, client: BatchClient, folder: BackupFolder, manifest: Manifest, copier: PartitionCopier, *, prune: bool
    ) -> None:
        self._client, self._folder, self._manifest, self._copier = client, folder, manifest, copier
        self._prune = prune

    def repair(self, topics: Iterable[messages.Topic]) -> Iterator[str]:
        """Repairs the copies of some topics as far as possible, and yields a sentence for each damaged file."""
        by_id = {topic.topic_id: topic for topic in topics}
        for saved in (one for one in self._manifest.topics if one.topic_id in by_id):
            for number, copy in enumerate(saved.partitions):
                for file in [one for one in copy.files if one.is_damaged]:
                    if file not in saved.partitions[number].files:
                        break  # the whole partition was saved again
                    damage = _find_damage(self._folder, saved.partitions[number], file)
                    try:
                        self._replace(by_id[saved.topic_id], saved, number, file)
                    except ClientClosed:
                        raise
                    except ZBrokerError as error:
                        yield f"a damaged file of {saved.name}/{number} cannot be saved again: {error}"
                    else:
                        yield f"{damage}; its records were saved again, but check the disk"

    def _replace(self, topic: messages.Topic, saved: SavedTopic, number: int, damaged: SavedFile) -> None:
        folder, old = self._folder, saved.partitions[number]
        name = next_folder(*old.folders)
        self._copier.require_same_history(topic, old)
        try:
            with folder.tentative(self._manifest, name):
                new = replace(old, folder=name, files=self._save_again(topic, old, damaged, name))
                self._copier.require_same_history(topic, old)
                for file in (one for one in old.files if one is not damaged):
                    folder.take_over(old, file, new)
                    new.files.append(file)
                new.files.sort(key=attrgetter("name"))
        except _LacksTombstones:
            with folder.tentative(self._manifest, name):
                new = old.successor(name)
                if not self._copier.copy_afresh(topic, old, new) or new.holes:
                    raise BackupError("the cluster cannot read the whole partition now") from None
                self._copier.require_same_history(topic, old)
        saved.partitions[number] = new
        if compacts(topic.settings):
            saved.erased = ""  # the leader may still have old versions that an erasure has removed from the file
        folder.save(self._manifest)
        folder.remove(old.folder)

    def _save_again(self, topic: messages.Topic, old: SavedPartition, file: SavedFile, name: str) -> list[SavedFile]:
        """Writes a file's records to a new folder: its own up to the damage, since the cluster may lack them by now."""
        new = SavedPartition(old.partition, name)
        offset = max(file.base_offset, old.start_offset)
        for piece, following in self._folder.intact_start(old, file):
            self._append(new, single_batches(piece, iter_batches(piece)))
            offset = max(offset, following)
        while offset < file.end_offset:
            try:
                # Without packs: the file may end inside a pack.
                reply, batches = self._client.read(topic, old.partition, offset, size=CHUNK)
            except OffsetOutOfRange as error:
                if (gap := find_gap(error, offset)) is None:
                    raise
                if not self._prune:
                    raise BackupError(f"{gap.describe()} in the cluster; --prune saves the others") from None
                offset = gap.offsets.stop
                continue
            if reply.tombstones_removed_below > offset:
                raise _LacksTombstones
            if reply.next_offset <= offset:
                raise BackupError(f"the cluster has no committed record at offset {offset}")
            self._append(new, [batch for batch in batches if batch.header.base_offset < file.end_offset])
            offset = reply.next_offset
        return new.files

    def _append(self, copy: SavedPartition, batches: list[Batch]) -> None:
        if batches:
            saved_by_packs = sum(header.plain_size - header.size for _, _, header in batches)
            end = batches[-1].header.next_offset
            self._folder.append(copy, joined(batches), count_records(batches), end, saved_by_packs)
