"""Saves stream apps so that they can continue after a restore, although topics are not saved at one instant.

Apps keep running during a backup. If a topic were saved before a commit that refers to it, the restored task would have
a position behind the end of its input, or would never send results that the restored output lacks. So whatever reads or
writes a topic is saved before that topic. One *round* copies, in this order:

1. The registries and the commit logs. A stage's commit log comes before that of the stage whose results it reads, so no
   saved task has processed a result that its sender's saved commit lacks.
2. The repartition topics, whose copies have to begin at or before the saved positions of their readers. But apps delete
   the records that they have processed. If they were quicker, another round follows, which copies only what is new and
   is therefore fast. The order of the stages is known only from their commits, so a new order needs another round too.

All other topics are saved afterwards. They have everything that the commits refer to, and newer results too, which a
restore leaves out (`app_restore`). Only then does `finish` replace all of an app's earlier copies in the manifest
together. The new copies have only what is *live*: the last value of each key, and the records that are not processed
yet.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from functools import partial

from msgspec.structs import replace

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
from zbroker.backup.backup_folder import BackupFolder, partition_folder
from zbroker.backup.manifest import Manifest, SavedPartition, SavedTopic
from zbroker.backup.parallel import run_parallel
from zbroker.backup.partition_copier import BackupReport, PartitionCopier, next_folder, now_ms
from zbroker.client.admin.batch_client import BatchClient, count_records
from zbroker.client.topic_patterns import matches
from zbroker.errors import BackupError, ClientClosed, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.chunks import joined
from zbroker.protocol.unreadable import LogGap
from zbroker.streams.task.progress import Progress

ROUNDS_MAX = 10


class _Copier(PartitionCopier):
    def _keep_old_copy(self, _topic: messages.Topic, _saved: SavedTopic, _old: SavedPartition, _cause: str) -> None:
        """Keeps nothing, since two histories of an app's state cannot be joined."""

    def _on_removed(self, _topic: messages.Topic, copy: SavedPartition, gap: LogGap) -> None:
        copy.start_offset = copy.log_start = gap.offsets.stop  # the app has processed these


class _Log:
    """A partition of an app's topic, and its copy for this run.

    Attributes:
        live: the offset of each key's last value, in a compacted topic.
    """

    def __init__(self, topic: messages.Topic, saved: SavedTopic, number: int) -> None:
        self.topic, self.saved, self.number, self.app = topic, saved, number, app_of(topic.name)
        self.compacts = is_commit_log(topic.name) or is_registry(topic.name)
        self.progress: Progress | None = None
        self.live: dict[bytes, int] = {}
        self.task = SavedTask()
        self._read = self.copy, 0

    @property
    def copy(self) -> SavedPartition:
        return self.saved.partitions[self.number]

    def read_on(self, folder: BackupFolder) -> None:
        """Reads the records that the copy has gained since the last call, or all if the copy was replaced."""
        copy, start = self._read
        if copy is not self.copy:
            self.live, self.task, start = {}, SavedTask(), 0
        for offset, key, value in saved_records(folder, self.copy, start):
            self.task.take(key, value)
            if value is None:
                self.live.pop(key, None)
            else:
                self.live[key] = offset
        self._read = self.copy, self.copy.end_offset


class AppBackup:
    """The apps of one run of `backup`: `catch_up` comes before the other topics are saved, and `finish` after."""

    def __init__(
        self, client: BatchClient, folder: BackupFolder, manifest: Manifest, report: BackupReport, main: PartitionCopier
    ) -> None:
        """Begins without any app. `main` is the copier of the other topics, which reports the run's progress."""
        self._client, self._folder, self._manifest, self._report = client, folder, manifest, report
        self._advance = main.advance
        self._logs: list[_Log] = []
        self._order: list[str] = []
        """The commit logs in the order in which they are copied."""
        self._failed: dict[str, str] = {}
        """Why an app is not saved, by its name."""
        self._partial: dict[str, str] = {}
        """Why an app could not go on from what is saved."""

    @property
    def outputs(self) -> set[str]:
        """The names of the topics that apps write."""
        return {name for log in self._logs for name in _outputs(log)}

    def add(self, topics: Iterable[messages.Topic]) -> None:
        """Adds apps' internal topics. Their copies get folders that the manifest does not name yet."""
        for topic in topics:
            before = self._manifest.topic(topic.topic_id)
            saved = SavedTopic(topic.name, topic.topic_id, dict(topic.settings), automatic=topic.automatic)
            for number in range(len(topic.partitions)):
                known = before.partitions[number:] if before else []
                name = next_folder(known[0].folder) if known else partition_folder(topic.name, topic.topic_id, number)
                saved.partitions.append(SavedPartition(number, name))
                self._logs.append(_Log(topic, saved, number))

    def catch_up(self) -> None:
        """Copies the apps' internal topics until the copies fit together. It may be called again."""
        for _ in range(ROUNDS_MAX):
            self.copy_round()
            late = self.check_round()
            if not late:
                return
        self._failed |= dict.fromkeys(late, "it deletes records faster than they are read")

    def copy_round(self, on_step: Callable[[], None] = lambda: None) -> None:
        """Adds the new records to the copies, and calls `on_step` after each fetch."""
        self._copy((log for log in self._logs if log.compacts and log.topic.name not in self._order), on_step)
        for name in self._order:
            self._copy((log for log in self._logs if log.topic.name == name), on_step)
        self._copy((log for log in self._logs if not log.compacts), on_step)

    def check_round(self) -> set[str]:
        """Reads what the last round has copied, and returns the apps that need another round."""
        self._read()
        used = self._order
        self._order = self._readers_first()
        positions = self._positions()
        late = {
            log.app
            for log in self._logs
            if self._order != used or log.copy.start_offset > positions.get((log.topic.topic_id, log.number), 1 << 62)
        }
        return late - self._failed.keys()

    def _copy(self, logs: Iterable[_Log], on_step: Callable[[], None]) -> None:
        def advance(size: int, _done: int, _count: int) -> None:
            on_step()
            self._advance(size)

        found = BackupReport()
        copier = _Copier(self._client, self._folder, self._manifest, found, advance)

        def copy(log: _Log) -> None:
            try:
                if log.app not in self._failed:
                    copier.update(log.topic, log.saved, log.number)
            except (BackupError, ClientClosed):
                raise
            except ZBrokerError as error:
                self._failed[log.app] = f"{log.topic.name}/{log.number} cannot be read: {error}"
            for problem in copier.describe_holes(log.topic, log.copy):
                self._failed[log.app] = problem

        run_parallel([partial(copy, log) for log in logs], self._client.close)

    def _read(self) -> None:
        self._folder.make_readable()
        for log in self._logs:
            if log.compacts and log.app not in self._failed:
                try:
                    log.read_on(self._folder)
                    log.progress = log.task.progress()
                except UNREADABLE as error:
                    self._failed[log.app] = f"{log.topic.name}/{log.number} cannot be understood: {error}"
                is_broken = log.copy.log_start or log.task.first_topic_id not in ("", log.topic.topic_id)
                if is_commit_log(log.topic.name) and is_broken:
                    self._partial[log.app] = "it needs a reset in this cluster too"

    def _readers_first(self) -> list[str]:
        """The commit logs, each before those of the stages that write its inputs, unless these form a circle."""
        readers: dict[str, set[str]] = defaultdict(set)
        writes: dict[str, set[str]] = defaultdict(set)
        for log in self._logs:
            if log.progress is not None:
                writes[log.topic.name] |= _outputs(log)
                for name in _inputs(log):
                    readers[name].add(log.topic.name)
        order: list[str] = []
        seen: set[str] = set()

        def visit(stages: Iterable[str]) -> None:
            for stage in sorted(stages):
                if stage not in seen:
                    seen.add(stage)
                    visit({reader for name in writes[stage] for reader in readers[name]})
                    order.append(stage)

        visit(writes)
        return order

    def _positions(self) -> dict[tuple[str, int], int]:
        """How far each partition of the repartition topics is processed."""
        found: dict[tuple[str, int], int] = {}
        for log in self._logs:
            for one in log.progress.positions.values() if log.progress else ():
                if app_of(one.topic):
                    place = one.topic_id, one.partition
                    found[place] = min(one.offset, found.get(place, one.offset))
        return found

    def finish(
        self,
        whole: dict[str, int],
        failed: set[str],
        exists: Callable[[str], bool],
        before: set[str],
        patterns: list[str],
    ) -> None:
        """Puts the new copies of each app into the manifest, provided that the app's inputs and outputs were saved.

        Args:
            whole: how many partitions each chosen topic has, by name. `failed`: those that are not saved to their ends.
            exists: whether the cluster has a topic that was not chosen.
            before: the ids of all topics when the run began. `patterns`: by which topics were chosen.
        """
        self._check_meanwhile(whole, before, patterns)
        for log in self._logs:
            for name, number in _partitions(log):
                if name in failed:
                    self._failed.setdefault(log.app, f"topic {name} was not saved to its end")
                elif name in whole and number >= whole[name]:
                    self._failed.setdefault(log.app, f"topic {name} got more partitions meanwhile")
                elif name not in whole and log.app not in self._partial and exists(name):
                    self._partial[log.app] = f"topic {name} is not saved with it"
        apps, manifest = sorted({log.app for log in self._logs}), self._manifest
        kept = self._failed.keys() | (self._partial.keys() & manifest.apps)
        self._keep_readers_of(kept)
        manifest.wanted_apps = sorted({*manifest.wanted_apps, *self._failed})
        for app in sorted(self._failed):
            stays = "stays in the backup as it was" if app in manifest.apps else "was not saved"
            self._report.problems.append(f"stream app {app} {stays}: {self._failed[app]}")
        for app in sorted(self._partial.keys() - self._failed.keys()):
            stays = "stays in the backup as it was" if app in kept else "will need a reset after a restore"
            self._report.notes.append(f"stream app {app} {stays}: {self._partial[app]}")
        positions = self._positions()
        for app in (app for app in apps if app not in kept):
            logs = [log for log in self._logs if log.app == app]
            for log in logs:
                log.saved.partitions[log.number] = self._live_copy(log, positions)
            new = {log.topic.topic_id: log.saved for log in logs}
            manifest.topics = [topic for topic in manifest.topics if topic.topic_id not in new] + list(new.values())
            manifest.apps = sorted({*manifest.apps, app} - self._partial.keys())
            self._report.topics += len(new)
            self._report.partitions += len(logs)

    def _check_meanwhile(self, chosen: dict[str, int], before: set[str], patterns: list[str]) -> None:
        """Fails the apps with a task that began after the last round: no saved commit identifies its results."""
        apps, began = {log.app for log in self._logs}, "it began while the backup ran; run the backup again"
        for topic in self._client.metadata().topics:
            app = app_of(topic.name)
            if app and topic.topic_id not in before and (not patterns or matches(patterns, topic.name)):
                self._failed.setdefault(app, began)
            elif app in apps and topic.name not in chosen:
                self._partial.setdefault(app, f"topic {topic.name} is not saved with it")
        for log in self._logs:
            if is_commit_log(log.topic.name) and log.progress is None and log.app not in self._failed:
                try:
                    if count_records(self._client.read(log.topic, log.number, log.copy.end_offset, size=1)[1]):
                        self._failed[log.app] = began
                except ZBrokerError as error:
                    self._failed[log.app] = f"{log.topic.name}/{log.number} cannot be read: {error}"

    def _keep_readers_of(self, kept: set[str]) -> None:
        """Adds to `kept`, the apps whose older copies stay, every app that reads their results.

        A restore leaves out the results that are newer than an app's saved commit, so no saved reader may have
        processed them.
        """
        while True:
            written = {name: log.app for log in self._logs if log.app in kept for name in _outputs(log)}
            more = {
                log.app: f"it reads the results of app {written[name]}"
                for log in self._logs
                for name in sorted(_inputs(log) & written.keys())
                if log.app not in kept
            }
            if not more:
                return
            kept |= more.keys()
            self._failed |= more

    def _live_copy(self, log: _Log, positions: dict[tuple[str, int], int]) -> SavedPartition:
        folder, copy = self._folder, log.copy
        live = replace(copy, folder=next_folder(copy.folder), files=[])
        if log.compacts:
            records = ((key, value or b"") for at, key, value in saved_records(folder, copy) if log.live.get(key) == at)
            ended = 0
            writers = saved_writers(folder, copy) if is_registry(log.topic.name) else None
            for batch, end in pack(records, now_ms(), writers):
                folder.append(live, batch, end - ended, end)
                ended = end
        else:
            live.start_offset = live.log_start = positions.get((log.topic.topic_id, log.number), copy.start_offset)
            for one in saved_batches(folder, copy, live.start_offset):
                folder.append(live, joined([one]), one.header.span, one.header.next_offset)
        return live


def _inputs(log: _Log) -> set[str]:
    return {one.topic for one in log.progress.positions.values()} if log.progress else set()


def _outputs(log: _Log) -> set[str]:
    return {one.topic for one in log.progress.outputs.values()} if log.progress else set()


def _partitions(log: _Log) -> Iterator[tuple[str, int]]:
    if log.progress is not None:
        yield from ((one.topic, one.partition) for one in log.progress.positions.values())
        yield from ((one.topic, one.partition) for one in log.progress.outputs.values())
