"""`backup`: saves what a cluster has committed in a folder, and in later runs only what is new.

Groups, queues and the MQTT server's table are read before the records, so that no offset points behind the last saved
record, and stream apps in between. What the cluster has deleted stays in the folder until `prune`. A backup changes
nothing in the cluster.
"""

from __future__ import annotations

import contextlib
import posixpath
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path

from zbroker.backup.app_backup import AppBackup
from zbroker.backup.app_logs import app_of
from zbroker.backup.backup_folder import BackupFolder, partition_folder
from zbroker.backup.manifest import Manifest, SavedOffset, SavedPartition, SavedTopic
from zbroker.backup.parallel import run_parallel
from zbroker.backup.partition_copier import BackupReport, PartitionCopier, Progress, now_ms
from zbroker.backup.queues import save_queues
from zbroker.backup.service_stops import save_stops
from zbroker.backup.users import save_users
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.lineage import ancestors_of
from zbroker.client.topic_patterns import matches
from zbroker.errors import (
    BackupError,
    ClientClosed,
    Forbidden,
    InvalidTopic,
    ServersUnreachable,
    TopicChanged,
    UnknownQueue,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.mqtt_shared.routes import STATE_TOPIC
from zbroker.protocol import messages

FILE_NAME_MAX = 255
TIMEOUTS_MAX = 3
"""Partitions in a row whose leaders do not answer. Then the backup ends."""


def backup(
    servers: str | Sequence[str],
    path: str | Path,
    topics: Sequence[str] = (),
    *,
    prune: bool = False,
    timeout: float = 10.0,
    progress: Progress = lambda _size, _done, _count: None,
) -> BackupReport:
    """Backs up records, topics, offsets, queues, stream apps and users to a folder. Later runs are incremental.

    The backup on disk is always consistent. After an error or Ctrl-C, the backup contains the data copied so far.

    Args:
        topics: names, or patterns such as `sensors.*`. Defaults to all topics.
        prune: delete expired records and deleted topics from the backup too.
        timeout: seconds to wait for each answer of a node, and for an open transaction.

    Returns:
        A report of what was saved. Its `problems` field lists what could not be saved, and its `damaged` field lists
            missing or truncated files. To find damage inside a file, call `restore` with `dry_run=True`, which reads
            every file completely.

    Raises:
        BackupError: the folder belongs to another cluster, is damaged or in use, or its disk is full.
        ZBrokerError: the servers cannot be reached.
    """
    with (
        BatchClient(servers, timeout, client_id="zbroker-backup") as client,
        BackupFolder(Path(path), create=True) as folder,
    ):
        report = BackupJob(client, folder, progress).run(list(topics), prune=prune)
    if folder.new_parent is not None:
        report.warnings.append(
            f"{folder.new_parent} did not exist, so it was created, and this is a new backup; if it belongs on a "
            "share, mount the share and back up again"
        )
    return report


class BackupJob:
    """One run of `backup`."""

    def __init__(self, client: BatchClient, folder: BackupFolder, progress: Progress) -> None:
        self.report = BackupReport()
        self._client = client
        self._folder = folder
        self._manifest = manifest = self._load()
        self._copier = PartitionCopier(client, folder, manifest, self.report, progress)
        self._has_user = False
        self._timeouts = 0
        self._failed: set[str] = set()
        """The topics that are not saved to their ends."""
        self._restored_from: set[str] = set()
        """Ids of saved topics that a restore is reading. They are kept, although the cluster has deleted them."""

    def _load(self) -> Manifest:
        cluster = self._client.metadata()
        manifest = self._folder.load()
        if manifest is None:
            return Manifest(cluster.cluster_id, cluster.cluster_name)
        if manifest.cluster_id != cluster.cluster_id:
            raise BackupError(
                f"{self._folder.path} has the backup of cluster {manifest.cluster_name!r} ({manifest.cluster_id}), and "
                f"this is {cluster.cluster_name!r} ({cluster.cluster_id}); give another folder"
            )
        return manifest

    def run(self, patterns: list[str], *, prune: bool) -> BackupReport:
        """Saves the topics that match a pattern, or all topics."""
        manifest, folder, report = self._manifest, self._folder, self.report
        # The first answer named the controller, which answers now: a topic that it does not name does not exist.
        cluster = self._client.metadata()
        found, self._has_user = cluster.topics, bool(cluster.user)
        chosen = [topic for topic in found if not patterns or matches(patterns, topic.name)]
        unmatched = [pattern for pattern in patterns if not any(matches([pattern], topic.name) for topic in chosen)]
        refusals = {pattern: self._refusal(pattern) for pattern in unmatched}
        if patterns and not chosen:
            raise next(filter(None, refusals.values()), UnknownTopic(f"no topic matches {', '.join(patterns)}"))
        report.problems += [
            f"topic {pattern} was not saved: {error}"
            if error
            else f"no topic matches {pattern}: nothing was saved for it"
            for pattern, error in refusals.items()
        ]
        manifest.started = now_ms()
        manifest.origin = cluster.origin
        self._restored_from = {topic.restored_from for topic in found if topic.restoring}
        wanted = {*manifest.wanted_apps, *(app_of(topic.name) for topic in chosen)}
        manifest.wanted_apps = sorted(wanted & {app_of(topic.name) for topic in found} - {""})
        present = {topic.topic_id for topic in found}
        for saved in manifest.topics:
            if (
                saved.topic_id not in present
                and not saved.deleted
                and not self._is_hidden(self._client.describe_topic, saved.name)
            ):
                self._mark_deleted(saved)
        self._save(prune=prune)  # before anything is copied: the disk may be full, and pruning makes room
        report.problems += [
            f"topic {topic.name} was not saved: a backup is being restored into it"
            for topic in chosen
            if topic.restoring
        ]
        chosen = [topic for topic in chosen if not topic.restoring]
        ids = {topic.name: topic.topic_id for topic in chosen if not app_of(topic.name)}
        groups = self._committed_offsets({*ids.values()})
        save_queues(self._client, manifest, report, ids, self._is_hidden)
        save_users(self._client, cluster, manifest, report)
        save_stops(self._client, manifest, report)
        try:
            self._save_topics(chosen, found, patterns)
        except BaseException:
            # After a second Ctrl-C, other threads may still append. The lock keeps each piece whole.
            with contextlib.suppress(OSError, BackupError), self._copier.lock:
                self._clamp_offsets()
                folder.save(manifest)
            raise
        if groups and self._copier.has_given_up:  # their results may lie behind the open transaction
            report.problems.append("the offsets of groups stay in the backup as they were, since records are missing")
        elif groups is not None:
            manifest.groups = groups
        self._clamp_offsets()
        if not report.problems:
            manifest.finished = now_ms()
        self._save(prune=prune)
        self._count_totals()
        report.damaged = folder.find_missing(manifest)
        return report

    def _save_topics(self, chosen: list[messages.Topic], found: list[messages.Topic], patterns: list[str]) -> None:
        jobs = {topic.name: list(self._partition_jobs(topic)) for topic in chosen if not app_of(topic.name)}
        self._copier.count = sum(map(len, jobs.values()))
        # The MQTT server's positions must not point behind the saved records.
        if snapshot := jobs.pop(STATE_TOPIC, []):
            run_parallel(snapshot, self._client.close)
        apps = AppBackup(self._client, self._folder, self._manifest, self.report, self._copier)
        apps.cut(topic for topic in chosen if app_of(topic.name))
        # Results come before the inputs: one that a restore leaves out can then be computed again.
        outputs = apps.outputs
        for are_results in (True, False):
            if phase := [job for name, some in jobs.items() if (name in outputs) == are_results for job in some]:
                run_parallel(phase, self._client.close)
        names = {topic.name for topic in found}
        apps.finish(
            {topic.name: len(topic.partitions) for topic in chosen},
            self._failed,
            lambda name: name in names or self._refusal(name) is not None,
            {topic.topic_id for topic in found},
            patterns,
        )

    def _save(self, *, prune: bool) -> None:
        if prune:
            self._prune()
        self._folder.save(self._manifest)
        self._folder.remove_unlisted(self._manifest)

    def _refusal(self, pattern: str) -> Forbidden | None:
        """The error if a pattern is a name on which the user has no right: such a topic is not listed."""
        try:
            if self._has_user and "*" not in pattern:
                self._client.describe_topic(pattern)
        except Forbidden as error:
            return error
        except (UnknownTopic, InvalidTopic):
            pass
        return None

    def _is_hidden(self, describe: Callable[[str], object], name: str) -> bool:
        """Whether a saved topic, group or queue is not listed because the user has no right on it. It may exist."""
        try:
            if self._has_user:
                describe(name)
        except Forbidden as error:
            self.report.problems.append(f"{name} stays in the backup as it was: {error}")
            return True
        except (UnknownTopic, UnknownQueue):
            pass
        return False

    # Topics ---

    def _mark_deleted(self, topic: SavedTopic) -> None:
        if not topic.deleted:
            topic.deleted = True
            self.report.notes.append(f"topic {topic.name} was deleted in the cluster")

    def _partition_jobs(self, topic: messages.Topic) -> Iterator[Callable[[], None]]:
        """Adds a topic to the manifest, and yields a job for each partition."""
        saved = self._manifest.topic(topic.topic_id)
        if saved is None:
            saved = SavedTopic(topic.name, topic.topic_id, {})
            self._manifest.topics.append(saved)
        saved.settings, saved.kafka_configs = dict(topic.settings), dict(topic.kafka_configs)
        saved.ancestors = ancestors_of(topic)
        if (saved.schema, saved.protobuf) != (topic.json_schema, topic.protobuf):
            saved.schema, saved.protobuf = topic.json_schema, topic.protobuf
            self._manifest.choose_format()
        self.report.topics += 1
        for part in topic.partitions:
            folder = partition_folder(topic.name, topic.topic_id, part.partition)
            if part.partition >= len(saved.partitions):
                saved.partitions.append(SavedPartition(part.partition, folder))
            elif max(map(len, saved.partitions[part.partition].folder.split("/"))) > FILE_NAME_MAX:
                saved.partitions[part.partition].folder = folder  # an earlier version chose it, and could not make it
            yield partial(self._save_partition, topic, saved, part.partition)

    def _save_partition(self, topic: messages.Topic, saved: SavedTopic, number: int) -> None:
        """Saves a partition. Most errors are only reported, since other partitions can still be saved."""
        problem: ZBrokerError | None = None
        try:
            if not saved.deleted:
                self._copier.update(topic, saved, number)
        except (BackupError, ClientClosed):
            raise
        except ZBrokerError as error:
            problem = error
        copier = self._copier
        with copier.lock:
            self._timeouts = self._timeouts + 1 if isinstance(problem, ServersUnreachable) else 0
            if isinstance(problem, UnknownTopic | TopicChanged):
                self._mark_deleted(saved)
            elif problem is None:
                self.report.partitions += 1
            elif self._timeouts >= TIMEOUTS_MAX:
                raise problem
            else:
                self._failed.add(topic.name)
                self.report.problems.append(f"partition {topic.name}/{number} was not saved to its end: {problem}")
            copier.done += 1
            copier.advance(0)

    # Groups ---

    def _committed_offsets(self, chosen: set[str]) -> dict[str, list[SavedOffset]] | None:
        """Groups' offsets: new ones in the chosen topics, the saved ones in others. None if no coordinator answers."""
        groups: dict[str, list[SavedOffset]] = {}
        for name, offsets in self._manifest.groups.items():
            kept = [one for one in offsets if one.topic_id not in chosen]
            if kept:
                groups[name] = kept
        try:
            listed = self._client.groups()
            for name in sorted(self._manifest.groups.keys() - {group.name for group in listed}):
                if self._is_hidden(self._client.committed, name):
                    groups[name] = self._manifest.groups[name]
            for group in listed:
                try:
                    committed = self._client.committed(group.name)
                except (ServersUnreachable, ClientClosed):
                    raise
                except ZBrokerError as error:
                    self.report.problems.append(f"the offsets of group {group.name} were not saved: {error}")
                    if group.name in self._manifest.groups:
                        groups[group.name] = self._manifest.groups[group.name]
                    continue
                for one in committed:
                    if one.topic_id in chosen and one.offset >= 0:
                        saved = SavedOffset(one.topic_id, one.partition, one.offset, one.metadata, one.first_added)
                        groups.setdefault(group.name, []).append(saved)
        except ZBrokerError as error:
            self.report.problems.append(f"the offsets of groups were not saved: {error}")
            return None
        return groups

    def _clamp_offsets(self) -> None:
        """Moves offsets back that point behind the saved records. Applications can commit any offset."""
        ends = {
            (topic.topic_id, copy.partition): copy.end_offset
            for topic in self._manifest.topics
            for copy in topic.partitions
        }
        for name, offsets in self._manifest.groups.items():
            for one in offsets:
                end = ends.get((one.topic_id, one.partition), 0)
                if one.offset > end:
                    self.report.notes.append(
                        f"group {name} had committed offset {one.offset}, but the saved records end at {end}: that is "
                        "its offset in the backup"
                    )
                    one.offset = end

    # Totals ---

    def _prune(self) -> None:
        """Removes from the manifest what the cluster has removed, unless a restore still needs it."""
        manifest, needed = self._manifest, self._restored_from
        manifest.topics = [topic for topic in manifest.topics if not topic.deleted or topic.topic_id in needed]
        # A replaced copy has records that the cluster has lost, not deleted. It stays for as long as its topic.
        folders = {posixpath.dirname(copy.folder) for topic in manifest.topics for copy in topic.partitions}
        manifest.replaced = [folder for folder in manifest.replaced if posixpath.dirname(folder) in folders]
        for topic in manifest.topics:
            for copy in topic.partitions if topic.topic_id not in needed else ():
                copy.files = copy.files_from(copy.log_start)
                copy.start_offset = max(copy.start_offset, copy.log_start)
        known = {topic.topic_id for topic in manifest.topics}
        groups = {name: [one for one in offsets if one.topic_id in known] for name, offsets in manifest.groups.items()}
        manifest.groups = {name: offsets for name, offsets in groups.items() if offsets}
        for queue in manifest.queues:
            queue.topics = [one for one in queue.topics if one.topic_id in known]
        manifest.set_queues([queue for queue in manifest.queues if queue.topics or not queue.deleted])

    def _count_totals(self) -> None:
        report = self.report
        report.groups = len(self._manifest.groups)
        report.queues = sum(not queue.deleted for queue in self._manifest.queues)
        living = {app_of(topic.name) for topic in self._manifest.topics if not topic.deleted}
        report.apps = [app for app in self._manifest.apps if app in living]
        for topic in self._manifest.topics:
            for copy in topic.partitions:
                present = [] if topic.deleted else copy.files_from(copy.log_start)
                size = sum(file.size for file in copy.files)
                report.records += 0 if app_of(topic.name) else sum(file.records for file in copy.files)
                report.bytes += size
                report.removed_bytes += size - sum(file.size for file in present)
