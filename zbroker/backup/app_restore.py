"""Rewrites the saved state of stream apps during a restore, so that the apps continue as they would after a crash.

Unchanged, that state would be useless. It names topics by their ids, and restored topics have new ids. Also, a backup
saves an app's commit logs before its output topics (`app_backup`), so an output topic may have results that the last
saved commit does not know of. The task would compute these again, and the topic would have them twice.

So the registry and the commit logs get the ids of the restored topics. Each task takes a new producer id, as at its
first start, and keeps the old id only to recognize its earlier results.

With `exactly_once`, a task commits its results first and sends them afterwards. So a commit has a list of the batches
that are not known to be delivered (`OutputProgress.queue`, which is no queue of jobs). Their producer id, epoch and
sequence show which of them the saved output topic has. Each batch of results is in one of three situations:

- The last saved commit lists it, and the topic has it. It is taken off the list, so it is not sent again.
- The commit lists it, and the topic lacks it. It stays on the list, and the task sends it.
- The topic has it, and it is newer than the commit, or *ahead*. The restore leaves it out, and its offsets stay empty.
  The task computes it again.

For example, a commit lists the batches with the sequences 10 and 11, and the topic has 10, 11 and 12, with one record
each. The restored commit lists nothing, and the restored topic lacks 12.

An app that cannot continue, for example because one of its topics is not restored, is restored as it was saved. It then
notices the new topic ids, and asks for a reset.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping

import msgspec

from zbroker.backup.app_logs import (
    UNREADABLE,
    SavedTask,
    app_of,
    is_commit_log,
    is_registry,
    pack,
    saved_batches,
    saved_records,
    saved_writers,
)
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.histories import place_position
from zbroker.backup.joined_copies import JoinedCopy, read_batches
from zbroker.backup.manifest import Manifest, SavedPartition, SavedTopic
from zbroker.base.text import command_line, format_count
from zbroker.errors import InvalidApp
from zbroker.protocol.batch import iter_batches, read_header
from zbroker.shared.topics import TopicIdPartition
from zbroker.streams.task.commit_log import FORMER_IDENTITY, IDENTITY, OPEN, OUTPUT, PROGRESS, TABLE_IDS
from zbroker.streams.task.progress import EarlierTopic, OutputProgress, Position, Progress, StateFormat
from zbroker.streams.worker.registry import PipelineEntry


class _Task(msgspec.Struct):
    """A task as of its last saved commit.

    Attributes:
        spans: how many records each undelivered batch has, by its key in the commit log.
    """

    producer_id: int
    progress: Progress
    spans: dict[bytes, list[int]]


class AppRestore:
    """Plans how one restore treats the stream apps, and then yields the batches to restore.

    Attributes:
        going_on: the names of the apps that need no reset.
        notes: sentences for the report.
        left_out: by saved topic id, the number of results that are ahead of their commits, and are not restored.
    """

    def __init__(
        self, folder: BackupFolder, manifest: Manifest, chosen: list[SavedTopic], states: Mapping[str, str]
    ) -> None:
        """Reads the saved registries and commit logs, and compares them with the saved output topics.

        Args:
            states: of the chosen topics, by id: `new`, or `begun` or `done` by an earlier restore.
        """
        self.going_on: list[str] = []
        self.notes: list[str] = []
        self.left_out: Counter[str] = Counter()
        self._folder, self._manifest, self._states = folder, manifest, states
        self._chosen = {topic.topic_id: topic for topic in chosen}
        self._registries: dict[str, dict[bytes, PipelineEntry]] = {}
        self._tasks: dict[TopicIdPartition, _Task | None] = {}
        self._ahead: dict[TopicIdPartition, dict[int, int]] = defaultdict(dict)
        """The batches to leave out: the number of records by base offset."""
        for app in sorted({app_of(topic.name) for topic in chosen if states[topic.topic_id] != "done"} - {""}):
            try:
                self._prepare(app)
                self.going_on.append(app)
            except UNREADABLE as error:
                self.notes.append(
                    f"stream app {app} cannot go on where it was: {error}; after `{command_line('app reset', app)}` "
                    "it computes its results again, including results that are already in its topics"
                )
        for (topic_id, _), ahead in self._ahead.items():
            self.left_out[topic_id] += sum(ahead.values())
        self.notes += self._note_left_out()
        saved = {app_of(topic.name) for topic in manifest.topics if not topic.deleted}
        self.notes += [
            f"the backup lacks stream app {app}, because no run has saved it completely; it starts from the "
            "beginning, and writes results that are already in its topics again"
            for app in manifest.wanted_apps
            if app not in saved
        ]

    def _prepare(self, app: str) -> None:
        """Plans one app's restore. Raises one of `UNREADABLE` if the app cannot continue, and then plans nothing."""
        if app not in self._manifest.apps:
            raise InvalidApp(
                "the backup lacks a consistent copy of it: an older zbroker made the backup, or the backup has only "
                "some of its topics"
            )
        registry = next(
            (one for one in self._chosen.values() if app_of(one.name) == app and is_registry(one.name)), None
        )
        if registry is None:
            raise InvalidApp("its list of pipelines is not restored with it")
        entries = {key: _entry(value) for _, key, value in saved_records(self._folder, registry.partitions[0]) if value}
        tasks: dict[TopicIdPartition, _Task | None] = {}
        for name, (topic_id, _) in (item for entry in entries.values() for item in entry.topics.items()):
            if self._is_restored(name, topic_id) and is_commit_log(name):
                tasks |= {(topic_id, one.partition): self._read_task(one) for one in self._chosen[topic_id].partitions}
        begun = list(filter(None, tasks.values()))
        for task in begun:
            for position in task.progress.positions.values():
                if self._is_restored(position.topic, position.topic_id):
                    self._follow_loss(position)
        written = {(one.topic, one.topic_id) for task in begun for one in task.progress.outputs.values()}
        ahead = {
            (topic_id, copy.partition): self._compare(topic_id, copy, begun)
            for name, topic_id in sorted(written)
            if self._is_restored(name, topic_id)
            for copy in self._chosen[topic_id].partitions
        }
        for (topic_id, _), batches in ahead.items():
            if batches and (self._states[topic_id], self._states[registry.topic_id]) == ("done", "new"):
                raise InvalidApp(f"topic {self._chosen[topic_id].name} was restored without it, and has newer results")
        self._registries[registry.topic_id] = entries
        self._tasks |= tasks
        for place, batches in ahead.items():
            self._ahead[place] |= batches

    def _follow_loss(self, position: Position) -> None:
        """Moves an input position with its records, if the restore inserts lost records before them (`histories`)."""
        copies = self._chosen[position.topic_id].partitions[position.partition :]
        if copies and isinstance(copies[0], JoinedCopy):
            position.offset = place_position(copies[0].histories, position.offset, position.epoch)

    def _is_restored(self, name: str, topic_id: str) -> bool:
        """Returns whether a topic that an app uses is restored with it.

        False means that the cluster had deleted the topic, or that the backup lacks it. The app then deals with the
        missing topic by itself.

        Raises:
            InvalidApp: the topic is saved and was not deleted, but the user has not chosen it.
        """
        saved = self._manifest.topic(topic_id)
        if topic_id not in self._chosen and saved is not None and not saved.deleted:
            raise InvalidApp(f"topic {name} is not restored with it")
        return topic_id in self._chosen

    def _read_task(self, copy: SavedPartition) -> _Task | None:
        task, spans = SavedTask(), {}
        for _, key, value in saved_records(self._folder, copy):
            task.take(key, value)
            if key.startswith(OUTPUT) and value:
                spans[key] = [read_header(batch).span for batch in msgspec.msgpack.decode(value, type=list[bytes])]
        if (progress := task.progress()) is None:
            return None
        if any(one.key not in spans for output in progress.outputs.values() for one in output.queue):
            raise InvalidApp("its commit log lacks results that it has committed")
        return _Task(task.producer_id, progress, spans)

    def _compare(self, topic_id: str, copy: SavedPartition, tasks: list[_Task]) -> dict[int, int]:
        """Compares a saved output partition with the tasks' last commits.

        Takes the batches that the partition has off the tasks' lists of undelivered batches. Returns the batches that
        are ahead of the commits, as their numbers of records by base offset.
        """
        writers: dict[int, tuple[_Task, OutputProgress]] = {}
        for task in tasks:
            of_topic = {one.partition: one for one in task.progress.outputs.values() if one.topic_id == topic_id}
            if of_topic and task.producer_id >= 0:
                writers[task.producer_id] = task, of_topic.get(copy.partition) or OutputProgress("", "", 0)
        start = min((output.offset for _, output in writers.values()), default=copy.end_offset)
        ahead = {}
        for _, _, header in saved_batches(self._folder, copy, max(start, copy.start_offset)):
            if header.producer_id in writers:
                task, output = writers[header.producer_id]
                while (
                    header.producer_epoch == output.epoch and output.queue and output.sequence <= header.last_sequence
                ):
                    _pop(output, task.spans)
                if (header.producer_epoch, header.base_sequence) >= (output.epoch, output.sequence):
                    ahead[header.base_offset] = header.span
        return ahead

    def _note_left_out(self) -> Iterator[str]:
        for topic_id, count in self.left_out.items():
            if count and not app_of(name := self._chosen[topic_id].name):
                results = format_count(count, "result")
                yield f"topic {name} is restored without {results} that its app computes again"
        twice = {
            one.topic
            for task in filter(None, self._tasks.values())
            for one in task.progress.positions.values()
            if any(offset < one.offset for offset in self._ahead.get((one.topic_id, one.partition), ()))
        }
        for name in sorted(twice):
            yield f"apps write and read topic {name} in a circle, so some of its last records may be processed twice"

    def batches(
        self, topic: SavedTopic, copy: SavedPartition, size: int, ids: Mapping[str, str]
    ) -> Iterator[tuple[memoryview, int]]:
        """Yields the batches to restore into any partition, in pieces as `BackupFolder.batches` does.

        An app's registry and commit logs are rewritten, and its output topics lack the results that are ahead.

        Args:
            ids: the ids of the restored topics, by those in the backup.
        """
        place, time = (topic.topic_id, copy.partition), self._manifest.started
        if topic.topic_id in self._registries:
            entries = self._registries[topic.topic_id].items()
            moved = ((key, msgspec.json.encode(_moved_entry(entry, ids))) for key, entry in entries)
            yield from pack(moved, time, saved_writers(self._folder, copy))
        elif place in self._tasks:
            table_id = self._whole_table_of(topic.name)
            yield from pack(self._commit_log(copy, self._tasks[place], ids, table_id), time)
        else:
            ahead = self._ahead.get(place)
            for piece, following in read_batches(self._folder, copy, copy.start_offset, size):
                if not ahead or following <= min(ahead):
                    yield piece, following
                elif kept := [(at, header) for at, header in iter_batches(piece) if header.base_offset not in ahead]:
                    yield memoryview(b"".join(piece[at : at + one.size] for at, one in kept)), kept[-1][1].next_offset

    def _whole_table_of(self, commit_log: str) -> str:
        """Returns the saved id of the topic that a pipeline's `.to_table()` writes, if it is restored with all rows.

        Returns "" if there is no such topic, or if it may lack rows that the saved state counts as written. That is
        possible if a result is left out, since compaction may have removed its row's earlier version. It is also
        possible if an earlier restore has completed the topic, since that may have used an older backup.
        """
        entries = (entry for registry in self._registries.values() for entry in registry.values())
        table_id = next(entry.table_id for entry in entries if commit_log in entry.topics)
        is_whole = self._states.get(table_id) in ("new", "begun") and not self.left_out[table_id]
        return table_id if is_whole else ""

    def _commit_log(
        self, copy: SavedPartition, task: _Task | None, ids: Mapping[str, str], table_id: str
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yields the keys and values of a task's new commit log.

        Delivered results are left out, and the task's producer id is marked as a former one.
        """
        queued = {one.key for output in task.progress.outputs.values() for one in output.queue} if task else set()
        table_ids: dict[str, str] = {}
        for _, key, value in saved_records(self._folder, copy):
            is_left = (
                key in (OPEN, PROGRESS) or key.startswith(IDENTITY) or (key.startswith(OUTPUT) and key not in queued)
            )
            if key == TABLE_IDS and value:
                table_ids = msgspec.msgpack.decode(value, type=dict[str, str])
            elif value is not None and not is_left:
                yield key, value
        if task is not None:
            if task.producer_id >= 0:
                yield b"%b%d" % (FORMER_IDENTITY, task.producer_id), b"restored"
            if table_id:
                yield TABLE_IDS, msgspec.msgpack.encode({ids[table_id]: table_ids.get(table_id, table_id)})
            yield PROGRESS, msgspec.msgpack.encode(_moved_progress(task.progress, ids))


def _entry(value: bytes) -> PipelineEntry:
    msgspec.json.decode(value, type=StateFormat).check("its list of pipelines")
    return msgspec.json.decode(value, type=PipelineEntry)


def _pop(output: OutputProgress, spans: Mapping[bytes, list[int]]) -> None:
    """Marks an output's first undelivered batch as delivered."""
    first = output.queue[0]
    output.sequence += spans[first.key][first.delivered]
    first.delivered += 1
    if first.delivered == len(spans[first.key]):
        del output.queue[0]


def _moved_entry(entry: PipelineEntry, ids: Mapping[str, str]) -> PipelineEntry:
    """Returns a registry entry with the restored topics' ids. `ids` has them by the saved ids."""
    return msgspec.structs.replace(
        entry,
        topics={name: (ids.get(topic_id, topic_id), count) for name, (topic_id, count) in entry.topics.items()},
        starts=entry.starts | {ids.get(topic_id, topic_id): offsets for topic_id, offsets in entry.starts.items()},
        backfill=entry.backfill
        | {ids.get(topic_id, topic_id): offsets for topic_id, offsets in entry.backfill.items()},
        table_id=ids.get(entry.table_id, entry.table_id),
        first_table_id=entry.first_table_id or entry.table_id,
    )


def _moved_progress(progress: Progress, ids: Mapping[str, str]) -> Progress:
    """Gives a task's progress the restored topics' ids, and resets what held only in the old topics."""
    for position in progress.positions.values():
        if position.topic_id in ids and not app_of(position.topic):
            position.earlier[position.topic_id] = EarlierTopic(position.offset, position.offset)
        position.topic_id, position.epoch = ids.get(position.topic_id, position.topic_id), -1
    for output in progress.outputs.values():
        output.topic_id = ids.get(output.topic_id, output.topic_id)
        output.epoch, output.sequence, output.offset = 0, 0, -1
        for undelivered in output.queue:
            undelivered.offset = 0
    progress.rest = None
    return progress
