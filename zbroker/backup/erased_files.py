"""Removes erased records from a backup's files, and gives restored topics their erasures.

Erased records must not survive in a backup. Fetching the partition again would lose the records that only the backup
still has, so the files are rewritten instead:

1. A backup saves a topic's new erasures in the manifest (`SavedTopic.erasures`).
2. Each *copy*, the saved files of one partition, is written to a new folder if it has erased records. The old folder
   stays whole until the manifest names the new one.
3. `SavedTopic.erased` becomes the id of the last erasure.

If a run ends between steps 1 and 3, the erasures after that id are *unapplied*, and a restore filters their records out
as it reads.

An erasure that selects no record is a forced *compaction*: it removes the records that a later record of their key
replaces (`old_versions`). Erasures also reach the *old copies*, which have records that the cluster has lost
(`histories`), and the saved files of a restored topic's deleted ancestors.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Iterable, Iterator, Sequence

from msgspec.structs import replace

from zbroker.backup.backup_folder import FILE_SIZE, BackupFolder
from zbroker.backup.holes import compacts
from zbroker.backup.later_erasures import for_ancestor
from zbroker.backup.manifest import Manifest, SavedFile, SavedPartition, SavedTopic
from zbroker.backup.old_versions import OldVersions, find_old_versions
from zbroker.backup.partition_copier import CHUNK, forced_end, next_folder
from zbroker.client.admin import erase_operations
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.operations import ask
from zbroker.client.network.request_size import split_list
from zbroker.errors import BackupError, Forbidden, InvalidRequest
from zbroker.protocol import messages
from zbroker.protocol.batch import MAX_INT64, iter_batches
from zbroker.protocol.copies import is_views_compaction
from zbroker.protocol.erasures import (
    Rule,
    Rules,
    carried_over,
    erase_in_batch,
    erase_in_chunk,
    erased_in_pack,
    erasures_after,
    last_erasure_id,
    rules_for,
)
from zbroker.protocol.features import MANY_ERASURES_LEVEL
from zbroker.protocol.messages import Erasure

Piece = tuple[memoryview, int]


def unapplied(topic: SavedTopic) -> list[Erasure]:
    """Returns the erasures whose records a topic's files may still have."""
    return [erasure for erasure in _after_applied(topic) if not erasure.is_compaction]


def _after_applied(topic: SavedTopic) -> Sequence[Erasure]:
    later = erasures_after(topic.erasures, topic.erased)
    return topic.erasures if later is None else later


def _for_lost_records(erasures: Iterable[Erasure]) -> list[Erasure]:
    """Returns erasures that reach the records which the cluster had lost before the erasures were made.

    Such records may lie behind an erasure's end offset, but they have an earlier leader epoch.
    """
    return [replace(one, ends=tuple((MAX_INT64, epoch - 1) for _, epoch in one.ends)) for one in erasures]


def without_erased(topic: SavedTopic, number: int, pieces: Iterable[Piece]) -> Iterator[Piece]:
    """Yields a partition's pieces without the records of the erasures that its files still have."""
    erasures = unapplied(topic)
    rules = rules_for([*erasures, *_for_lost_records(one for one in erasures if one.made_in is None)], number)
    for piece, following in pieces:
        yield memoryview(erase_in_chunk(piece, rules)) if rules else piece, following


def restore_erasures(client: BatchClient, saved: SavedTopic, topic: messages.Topic) -> None:
    """Gives an empty topic the saved erasures, in their order and with their ids, by which readers know them."""
    wanted = _erasures_to_restore(saved)
    known = {erasure.id for erasure in topic.erasures}
    selecting = {erasure.id for erasure in wanted if not erasure.is_compaction}
    if any(not erasure.is_compaction and erasure.id not in selecting for erasure in topic.erasures) or (
        selecting - known and any(client.restore(topic, copy.partition, b"", 0) for copy in saved.partitions)
    ):
        raise InvalidRequest(
            f"the restore of {topic.name} began with other erasures than it has now; delete the topic and restore it "
            "again"
        )
    missing = [erasure for erasure in wanted if erasure.id not in known]
    if missing and client.feature_level() >= MANY_ERASURES_LEVEL:
        for some in split_list(missing):
            client._run(erase_operations.commit(topic, *some), timeout_each_step=True)
        return
    for erasure in missing:
        if erasure.is_compaction:
            with contextlib.suppress(Forbidden, InvalidRequest):
                request = messages.CompactTopic(topic.name, topic.topic_id, erasure.id)
                client._run(ask(request, messages.CompactTopicReply))
        else:
            client._run(erase_operations.commit(topic, erasure), timeout_each_step=True)


def _erasures_to_restore(saved: SavedTopic) -> list[Erasure]:
    """Returns a restored topic's erasures.

    A view's compaction says that its old rows are gone, so it is left out if the files may have them. The view then
    follows its input's erasures once more. The rows have left the files if either the nodes or the backup have
    removed them. The nodes may need half an hour for that.
    """
    places = {erasure.id: place for place, erasure in enumerate(saved.erasures)}
    compacted = min((places.get(copy.compacted, -1) for copy in saved.partitions), default=-1)
    applied = places.get(saved.erased, -1)
    return [
        Erasure(erasure.id, ()) if erasure.is_compaction else carried_over(erasure, saved.topic_id)
        for place, erasure in enumerate(saved.erasures)
        if not is_views_compaction(erasure)
        or place <= compacted
        or (place <= applied and all(_reaches_end(copy, erasure) for copy in saved.partitions))
    ]


def _reaches_end(copy: SavedPartition, compaction: Erasure) -> bool:
    """Returns whether a restore gives a partition all records that it had when a compaction was asked for."""
    rule = Rule(compaction, copy.partition)
    whole_until = min([copy.shared_end, *(first for first, _ in (*copy.omitted, *(copy.holes or ())))])
    # Behind that end, records of an earlier epoch are from a history that the cluster has lost.
    return rule.end <= whole_until and (rule.end == copy.end_offset or rule.epoch <= copy.epoch)


def erase_in_files(folder: BackupFolder, manifest: Manifest) -> list[str]:
    """Removes erased records from all files, and returns a sentence about each file that has to stay as it is.

    Raises:
        BackupError: the disk is full, for example.
    """
    eraser = _Eraser(folder, manifest)
    for topic in manifest.topics:
        if topic.erased != last_erasure_id(topic.erasures):
            eraser.apply(topic)
    eraser.save()
    return list(dict.fromkeys(eraser.problems))


def delete_in_old_copies(folder: BackupFolder, manifest: Manifest) -> list[str]:
    """Removes from old copies the keys for which the newest copy has tombstones.

    The tombstones will expire, and a restore would then bring these keys back from the old copies. Returns and raises
    as `erase_in_files` does.
    """
    eraser = _Eraser(folder, manifest)
    for topic in (one for one in manifest.topics if compacts(one.settings)):
        for copy in (one for one in topic.partitions if one.earlier):
            old, end = copy.earlier[-1], min([copy.end_offset, *(first for first, _ in copy.omitted)])
            if eraser.remove_from_old_copies(copy, old.deleted_to, end, only_tombstones=True):
                old.deleted_to = end
    eraser.save()
    return eraser.problems


class _Eraser:
    def __init__(self, folder: BackupFolder, manifest: Manifest) -> None:
        self.problems: list[str] = []
        self._folder = folder
        self._manifest = manifest
        self._has_changes = False
        self._unsaved_bytes = 0

    def apply(self, topic: SavedTopic) -> None:
        """Applies a topic's new erasures to its copies, and to those of the topics that it was restored from."""
        erasures, problems_before = unapplied(topic), len(self.problems)
        self._erase_in_topic(topic, erasures)
        if compacts(topic.settings):
            self._remove_old_versions(topic)
        for ancestor in filter(None, (self._manifest.topic(one.topic_id) for one in topic.ancestors)):
            if ancestor.deleted:
                self.save()  # this run may have written its files again, and new files can be read only then
                self._erase_in_topic(ancestor, for_ancestor(ancestor, topic, erasures))
        if len(self.problems) == problems_before:
            topic.erased = last_erasure_id(topic.erasures)
            self._has_changes = True

    def save(self) -> None:
        """Makes the new copies count, and deletes the old ones."""
        if self._has_changes:
            self._folder.save(self._manifest)
            self._folder.remove_unlisted(self._manifest)
        self._has_changes, self._unsaved_bytes = False, 0

    def _erase_in_topic(self, topic: SavedTopic, erasures: Sequence[Erasure]) -> None:
        earlier = _for_lost_records(erasures)
        for number, copy in enumerate(topic.partitions if erasures else ()):
            for old in copy.earlier:
                old.copy = self._erase_in_copy(old.copy, rules_for(old.seen.reaching(erasures), number), copy)
            # No run has compared a deleted topic's copy with its last log.
            rules = rules_for([*erasures, *earlier] if topic.deleted else erasures, number)
            topic.partitions[number] = self._erase_in_copy(copy, rules, copy)
            if self._unsaved_bytes >= FILE_SIZE:
                self.save()
            for name in self._manifest.replaced:
                head, tail = posixpath.split(name)
                if head == posixpath.dirname(copy.folder) and tail.partition(".")[0] == str(number):
                    self._erase_in_replaced(name, rules_for([*erasures, *earlier], number))

    def _remove_old_versions(self, topic: SavedTopic) -> None:
        for number in range(len(topic.partitions)):
            start, end = 0, forced_end(_after_applied(topic), number)
            if topic.partitions[number].earlier:
                self.remove_from_old_copies(topic.partitions[number], start, end, only_tombstones=False)
            while start < end:
                self.save()  # new files can be read only then
                copy = topic.partitions[number]
                try:
                    newest, start = find_old_versions(self._folder, copy, start, end)
                except BackupError as error:
                    self._report_damage(copy, error)
                    break
                topic.partitions[number] = self._erase_in_copy(copy, Rules([OldVersions(newest)]), copy)

    def remove_from_old_copies(self, copy: SavedPartition, start: int, end: int, *, only_tombstones: bool) -> bool:
        """Removes the keys of a copy's records between two offsets from its old copies. Returns whether it could."""
        problems_before = len(self.problems)
        # The old copies may have newer versions of the records that they share with this copy.
        start = max(start, copy.earlier[-1].parted_at)
        while start < end:
            self.save()
            try:
                newest, start = find_old_versions(self._folder, copy, start, end, only_tombstones=only_tombstones)
            except BackupError as error:
                self._report_damage(copy, error)
                break
            for old in copy.earlier if newest else ():
                rules = Rules([OldVersions(dict.fromkeys(newest, MAX_INT64))])
                old.copy = self._erase_in_copy(old.copy, rules, copy)
        return len(self.problems) == problems_before

    def _erase_in_copy(self, copy: SavedPartition, rules: Rules, present: SavedPartition) -> SavedPartition:
        """Returns a copy, or its successor if it has erased records. `present` is its partition's newest copy."""
        changing = {file.name for file in copy.files if self._must_change(copy, file, rules)}
        if not changing:
            return copy
        new = replace(copy, folder=next_folder(*present.folders), files=[])
        self._folder.remove(new.folder)
        for file in copy.files:
            if file.name not in changing:
                self._folder.take_over(copy, file, new)
                new.files.append(file)
                continue
            changed = replace(file, size=0, saved_by_packs=0)
            for piece in self._erased_pieces(copy, file, rules):
                self._folder.extend(new, changed, piece)
                changed.saved_by_packs += sum(header.plain_size - header.size for _, header in iter_batches(piece))
            new.files.append(changed)
        self._has_changes = True
        self._unsaved_bytes += sum(file.size for file in new.files)
        return new

    def _erase_in_replaced(self, name: str, rules: Rules) -> None:
        """Replaces the files themselves, since the manifest does not have their sizes."""
        copy = SavedPartition(0, name, files=self._folder.list_files(name))
        for file in copy.files:
            if self._must_change(copy, file, rules):
                self._folder.replace_file(copy, file, self._erased_pieces(copy, file, rules))

    def _erased_pieces(self, copy: SavedPartition, file: SavedFile, rules: Rules) -> Iterator[bytes]:
        return (erase_in_chunk(piece, rules) for piece, _ in self._folder.read(copy, file, CHUNK))

    def _must_change(self, copy: SavedPartition, file: SavedFile, rules: Rules) -> bool:
        """Returns whether a file is intact and may have erased records. New checksums would hide its damage."""
        must_change = self._folder.has_surplus(copy, file)
        if not must_change and file.base_offset >= rules.end:
            return False
        try:
            for piece, _ in self._folder.read(copy, file, CHUNK):
                must_change = must_change or _has_erased(piece, rules)
        except BackupError as error:
            file.is_damaged = self._has_changes = True  # so that the next run saves it again
            self._report_damage(copy, error)
            return False
        return must_change

    def _report_damage(self, copy: SavedPartition, error: BackupError) -> None:
        is_replaced = copy.folder in self._manifest.replaced
        advice = "delete the file" if is_replaced else "put the file back, or back up into a new folder"
        self.problems.append(f"{error}, so erased records may stay in it; {advice}")


def _has_erased(piece: memoryview, rules: Rules) -> bool:
    for at, header in iter_batches(piece):
        part = piece[at : at + header.size]
        if erased_in_pack(part, header, rules) if header.is_pack else erase_in_batch(part, header, rules):
            return True
    return False
