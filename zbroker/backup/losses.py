"""Keeps track of groups and queues when a cluster loses saved records, and moves them when those are restored.

After an unclean election or a start from a disk image, a partition may lack records that the backup has, and reuse
their offsets. The backup keeps the partition's saved files as an *old copy*, and begins a new copy. Each copy is one
*history* of the partition, and the offset at which they begin to differ is their *parting*. A restore joins the copies
(`joined_copies`), and needs to know how far each *reader*, a group or a queue, had come in each history (`histories`).

But a run of `backup` overwrites the saved readers and erasures before it reads records, and so before it can notice a
loss. Therefore:

1. At a run's start, `note_last_seen` stores the readers and the erasures of earlier runs in each copy's `last_seen`.
2. If the run finds a loss, `partition_copier` keeps that `last_seen` with the old copy.
3. At the run's end, `note_readers` clears `last_seen` in each partition that was read to its end.

A restore calls `join_copies`, which changes the manifest only in memory.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Iterator

from msgspec.structs import replace

from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.histories import History, place_reader
from zbroker.backup.holes import compacts, uncovered
from zbroker.backup.job_records import add_page, jobs_in, without_erased
from zbroker.backup.joined_copies import compare, join
from zbroker.backup.manifest import LastSeen, Manifest, OldCopy, SavedJobs, SavedPartition, SavedReader, SavedTopic
from zbroker.base.text import join_names
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.erasures import rules_for
from zbroker.protocol.messages import Erasure, JobListing
from zbroker.shared.topics import TopicIdPartition

Readers = dict[TopicIdPartition, dict[str, SavedReader]]


def _group_name(name: str) -> str:
    return f"group {name}"


def _queue_name(queue_id: str) -> str:
    return f"queue {queue_id}"


def _find_readers(manifest: Manifest, topic_ids: Collection[str]) -> Readers:
    """Returns the saved groups and queues of some topics' partitions."""
    readers: Readers = defaultdict(dict)
    for group, offsets in manifest.groups.items():
        for one in offsets:
            if one.topic_id in topic_ids:
                readers[one.topic_id, one.partition][_group_name(group)] = SavedReader(one.offset, one.epoch)
    for queue in manifest.queues:
        for saved in (one for one in queue.topics if one.topic_id in topic_ids):
            parts = {number: SavedJobs(saved.topic_id) for number in saved.cursors or ()}
            for page in saved.pages:
                jobs: dict[int, list[JobListing]] = defaultdict(list)
                for job in jobs_in(replace(saved, pages=[page])):
                    jobs[job.partition].append(job)
                for number in jobs.keys() & parts.keys():
                    add_page(parts[number], jobs[number])
            for number, cursor in (saved.cursors or {}).items():
                readers[saved.topic_id, number][_queue_name(queue.queue_id)] = SavedReader(cursor, jobs=parts[number])
    return readers


# A backup ---


def note_last_seen(manifest: Manifest, topic_ids: Collection[str]) -> None:
    """Notes what earlier runs have found in the copies of some topics, unless a run that failed has done so."""
    readers = _find_readers(manifest, topic_ids)
    for topic in (one for one in manifest.topics if one.topic_id in topic_ids):
        for copy in topic.partitions:
            if copy.last_seen is None:
                copy.last_seen = LastSeen(readers[topic.topic_id, copy.partition], [one.id for one in topic.erasures])


def note_readers(manifest: Manifest, checked: Collection[TopicIdPartition]) -> None:
    """Ends a run: clears `last_seen` in the `checked` partitions, which were read up to their ends.

    After a loss, it also stores each reader's first changed offset as `doubtful`: the reader may have committed it
    before the loss or after it.
    """
    with_loss = {topic.topic_id for topic in manifest.topics if any(copy.earlier for copy in topic.partitions)}
    readers = _find_readers(manifest, with_loss)
    for topic in manifest.topics:
        for copy in topic.partitions:
            if (topic.topic_id, copy.partition) not in checked:
                continue
            copy.last_seen = None
            for name, reader in readers[topic.topic_id, copy.partition].items() if copy.earlier else ():
                old = copy.earlier[-1]
                if reader.offset != old.seen.readers.get(name, SavedReader(-1)).offset:
                    old.doubtful.setdefault(name, reader.offset)


def note_partings(folder: BackupFolder, manifest: Manifest) -> None:
    """Finds where each copy parts from its old copies. It is compared again until it has a record that they lack."""
    folder.make_readable()
    for topic in manifest.topics:
        for copy in (one for one in topic.partitions if one.earlier):
            old = copy.earlier[-1]
            if old.compared_to <= old.parted_at and old.compared_to != copy.end_offset:
                old.parted_at = compare(folder, copy, is_compacted=compacts(topic.settings))[-1].later_from
                old.compared_to = copy.end_offset


def count_lost(old: OldCopy) -> int:
    """Returns about how many records an old copy has that the next copy lacks."""
    lost = [*uncovered(old.covers, [(old.parted_at, MAX_INT64)]), (old.parted_at, MAX_INT64)]
    return sum(
        min(file.records, sum(max(0, min(end, file.end_offset) - max(first, file.base_offset)) for first, end in lost))
        for file in old.copy.files
    )


def has_outlived_old_copies(copy: SavedPartition, start: int) -> bool:
    """Returns whether a log that starts at an offset has deleted records that are newer than all the lost ones."""
    return all(old.compared_to >= 0 and old.parted_at < start for old in copy.earlier[-1:])


# A restore ---


def join_copies(
    folder: BackupFolder, manifest: Manifest, topic: SavedTopic, unapplied: list[Erasure], *, removed: bool
) -> Iterator[str]:
    """Puts one copy in the place of each partition's copies, and moves the groups and queues. Yields the notes.

    Args:
        unapplied: the erasures whose records the topic's files may still have.
    """
    with_loss = [copy for copy in topic.partitions if copy.earlier]
    readers = _find_readers(manifest, [topic.topic_id] if with_loss else [])
    is_compacted = compacts(topic.settings)
    for copy in with_loss:
        number, name = copy.partition, f"{topic.name}/{copy.partition}"
        if not removed and has_outlived_old_copies(copy, copy.start_offset):
            histories = [History(replace(copy, earlier=[]), [])]
            yield _describe_left_out(name)
        else:
            for old in () if removed else copy.earlier:
                old.copy.start_offset = max(old.copy.start_offset, old.copy.log_start)
            histories = compare(folder, copy, is_compacted=is_compacted)
            erasures = [*(old.seen.reaching(unapplied) for old in copy.earlier), unapplied]
            rules = [rules_for(each, number) for each in erasures]
            topic.partitions[number] = join(histories, rules, is_compacted=is_compacted, removed=removed)
            yield _describe_join(name, histories[-1])
            if topic.partitions[number].start_offset > histories[0].copy.start_offset:
                yield _describe_left_out(name)
        for reader in readers[topic.topic_id, number].values():
            reader.jobs = reader.jobs and without_erased(reader.jobs, topic.erasures)
        if back := _move_readers(manifest, topic, number, histories, readers[topic.topic_id, number]):
            yield (
                f"in {name}, these go back to lost records that they may not have read, and so repeat later ones: "
                f"{join_names(back)}"
            )


def _describe_left_out(name: str) -> str:
    return (
        f"since its loss of records in {name}, the cluster has deleted records there. Saved records before them are "
        "left out, also lost ones; --removed restores them"
    )


def _describe_join(name: str, last: History) -> str:
    note = f"the cluster had lost saved records of {name}, which are restored too"
    if not last.shift or last.later_from == last.copy.end_offset:
        return note
    return f"{note}; the later records, from offset {last.later_from} on, begin at {last.place(last.later_from)}"


def _move_readers(
    manifest: Manifest, topic: SavedTopic, number: int, histories: list[History], readers: dict[str, SavedReader]
) -> list[str]:
    """Gives a partition's groups and queues their places, and returns those that go back."""
    back = []
    start = topic.partitions[number].start_offset
    for group, offsets in manifest.groups.items():
        for one in offsets:
            if (one.topic_id, one.partition) == (topic.topic_id, number):
                name = _group_name(group)
                one.offset, reached, _ = place_reader(histories, name, readers[name], start)
                back += [name] if one.offset < reached else []
    for queue in manifest.queues:
        name = _queue_name(queue.queue_id)
        for saved in queue.topics:
            if saved.topic_id == topic.topic_id and saved.cursors and name in readers:
                saved.cursors[number], reached, jobs = place_reader(histories, name, readers[name], start)
                others = [job for job in jobs_in(saved) if job.partition != number]
                saved.pages, saved.has_records = [], False
                add_page(saved, others + jobs)
                back += [f"queue {queue.name}"] if saved.cursors[number] < reached else []
    return back


def note_unjoined(manifest: Manifest, topics: list[SavedTopic]) -> Iterator[str]:
    """Yields a sentence for each old copy of some topics that a release up to 0.28 has set aside."""
    folders = {copy.folder.rpartition("/")[0] for topic in topics for copy in topic.partitions}
    for name in manifest.replaced:
        if name.rpartition("/")[0] in folders:
            yield (
                f"the backup's folder {name} has records that the cluster had lost, and is not restored, since an "
                "earlier release has set it aside; `zbroker log show FOLDER --records` prints them"
            )
