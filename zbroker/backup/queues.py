"""Saves and restores queues: their settings, their cursors, and the unfinished jobs before the cursors.

These are read in that order, and before the records. So a job that the backup does not list is either finished, or is
at or after a saved cursor and runs after a restore. They are added to the manifest immediately; otherwise all records
saved by an interrupted run would become jobs again. A restore limits them to the saved records, and writes them while
the topics are still closed to clients.

A job may get a copy of its record after it was listed, and retention may then delete the record before it is saved. So
`save_late_copies` lists the jobs again after the records.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from itertools import chain, groupby

from msgspec.structs import replace

from zbroker.backup.job_records import add_late_copies, add_page, first_needed, jobs_in, without_erased
from zbroker.backup.manifest import Manifest, SavedJobs, SavedQueue, SavedTopic
from zbroker.backup.partition_copier import BackupReport
from zbroker.base.text import command_line, format_count
from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import ClientClosed, InvalidSetting, UnknownQueue, UnsupportedVersion, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.features import COPY_LEVEL, REVOKE_LEVEL

TIMEOUTS_MAX = 3
"""After this many coordinators in a row have not answered, the remaining queues are skipped."""


def save_queues(
    client: BatchClient,
    manifest: Manifest,
    report: BackupReport,
    chosen: Mapping[str, str],
    is_hidden: Callable[[Callable[[str], object], str], bool],
) -> None:
    """Adds the queues to the manifest. Jobs are read for the chosen topics, and kept unchanged for other topics.

    Args:
        chosen: the ids of the topics that this run saves, by name.
        is_hidden: tells whether a queue is not listed because the user has no right on it.
    """
    before = {queue.name: queue for queue in manifest.queues}
    deleted = {topic.topic_id for topic in manifest.topics if topic.deleted}
    inherited = {topic.topic_id for topic in manifest.topics if topic.is_inherited}
    ids = {topic.name: topic.topic_id for topic in manifest.topics if not topic.deleted} | dict(chosen)
    queues: list[SavedQueue] = []
    timeouts: list[ZBrokerError] = []
    for queue in client.declared_queues():
        old = before.pop(queue.name, None)
        saved = SavedQueue(queue.name, queue.queue_id, dict(queue.settings))
        known = {jobs.topic_id: jobs for jobs in (old.topics if old else ()) if jobs.topic_id in inherited}
        if old and old.queue_id == queue.queue_id:
            known = {jobs.topic_id: jobs for jobs in old.topics}
            saved.revoked = old.revoked
        wanted = {name: chosen[name] for name in queue.topics if name in chosen}
        try:
            if wanted and len(timeouts) >= TIMEOUTS_MAX:
                raise timeouts[-1]
            if wanted:
                read, revoked = _read_jobs(client, queue, wanted)
                older = saved.revoked if known.keys() - read.keys() - deleted else []  # for the jobs of earlier runs
                saved.revoked = list(dict.fromkeys([*revoked, *older]))
                known |= read
                timeouts.clear()
        except ClientClosed:
            raise
        except ZBrokerError as error:
            if error.retriable:
                timeouts.append(error)
            stay = "stay in the backup as they were" if known else "were not saved"
            report.problems.append(f"the jobs of queue {queue.name} {stay}: {error}")
        known = {one: SavedJobs(one) for one in wanted.values()} | known
        # In the queue's order, which is the priority for workers that name no topics; then the deleted topics.
        saved.topics = [known.pop(ids[name]) for name in queue.topics if ids.get(name) in known]
        # A chosen topic that is not listed has left the queue, and its jobs with it.
        saved.topics += [one for one in known.values() if one.topic_id not in chosen.values()]
        if saved.topics or not queue.topics:
            queues.append(saved)
    for old in before.values():
        if not old.deleted and is_hidden(client.describe_queue, old.name):
            queues.append(old)
        elif kept := [one for one in old.topics if one.topic_id in deleted]:  # for `restore --removed`
            queues.append(replace(old, topics=kept, deleted=True))
    manifest.queues = queues


def _read_jobs(
    client: BatchClient, queue: messages.Queue, wanted: Mapping[str, str]
) -> tuple[dict[str, SavedJobs], list[bytes]]:
    """Returns a queue's cursors and jobs by topic id, and its revocations. Omits a topic that is deleted meanwhile.

    A revocation outlives its jobs, so those that come with the first cursors cover all jobs that are saved.
    """
    saved = {name: SavedJobs(topic_id) for name, topic_id in wanted.items()}
    # A discarded job's mark is removed once the cursor has passed it, which may be just after the cursor was read.
    marks = {_place(job): job for page in client.unfinished_jobs(queue.name) for job in page if job.discarded}
    first = client.queue_cursors(queue.name)
    later = (
        [job for job in page if not (job.discarded and _place(job) in marks)]
        for page in client.unfinished_jobs(queue.name)
    )
    for page in chain(later, [list(marks.values())]):
        for name, jobs in groupby(page, lambda job: job.topic):
            if name in saved:
                add_page(saved[name], list(jobs))
    last = client.queue_cursors(queue.name)  # after an unclean election a cursor is rewound, and drops jobs
    if {first.queue.queue_id, last.queue.queue_id} != {queue.queue_id}:
        raise UnknownQueue("it was deleted and declared again meanwhile")
    ends = {(one.topic_id, one.partition): one.offset for one in last.cursors}
    cursors: dict[str, dict[int, int]] = {}
    for one in first.cursors:
        if (end := ends.get((one.topic_id, one.partition))) is not None:
            cursors.setdefault(one.topic_id, {})[one.partition] = min(one.offset, end)
    read = {one: replace(saved[name], cursors=cursors[one]) for name, one in wanted.items() if one in cursors}
    return read, first.revoked


def _place(job: messages.JobListing) -> tuple[str, int, int]:
    return job.topic, job.partition, job.offset


def save_late_copies(client: BatchClient, manifest: Manifest, report: BackupReport, chosen: Mapping[str, str]) -> None:
    """Adds the copies of the jobs whose records the cluster has deleted since the jobs were read.

    Args:
        chosen: the ids of the topics that this run saves, by name.
    """
    log_starts = {
        topic.topic_id: {copy.partition: copy.log_start for copy in topic.partitions}
        for topic in manifest.topics
        if chosen.get(topic.name) == topic.topic_id and not topic.deleted
    }
    timeouts = 0
    for queue in filter(_holds, manifest.queues):
        lacking = {
            saved.topic_id: saved
            for saved in queue.topics
            if any((starts := log_starts.get(saved.topic_id, {})).values())
            and any(first < starts.get(number, 0) for number, first in first_needed(saved).items())
        }
        if not lacking or queue.deleted or timeouts >= TIMEOUTS_MAX:
            continue
        try:
            if client.queue_cursors(queue.name).queue.queue_id != queue.queue_id:
                continue
            for page in client.unfinished_jobs(queue.name):
                for name, jobs in groupby(page, lambda job: job.topic):
                    if (topic_id := chosen.get(name, "")) in lacking:
                        add_late_copies(lacking[topic_id], jobs, log_starts[topic_id])
            timeouts = 0
        except ClientClosed:
            raise
        except ZBrokerError as error:
            timeouts += error.retriable
            report.problems.append(f"delayed and dead jobs of queue {queue.name} may lack their records: {error}")


def removed_below(manifest: Manifest, topic: SavedTopic) -> dict[int, int]:
    """Returns, by partition, below which offset the cluster has deleted the records, and no saved job needs any.

    The saved jobs may be older than the copies that have let the cluster delete their records.
    """
    starts = {copy.partition: copy.log_start for copy in topic.partitions}
    for queue in filter(_holds, manifest.queues if any(starts.values()) else ()):
        for saved in (one for one in queue.topics if one.topic_id == topic.topic_id):
            for number, first in first_needed(saved).items():
                starts[number] = min(first, starts.get(number, 0))
    return starts


def _holds(queue: SavedQueue) -> bool:
    """Returns whether a queue keeps retention from deleting the records of its unfinished jobs."""
    return queue.settings.get("hold_retention") != "no"


class QueueRestore:
    """Restores queues. Call `declare` before the topics are created, and `fill` before they are opened.

    Attributes:
        queues: the queues to restore, with only the topics that are restored.
        notes: informational messages about the queues.
    """

    def __init__(self, client: BatchClient, manifest: Manifest, topics: list[SavedTopic], *, every: bool) -> None:
        """Plans the restore, without changing anything.

        Args:
            topics: the topics that are not open yet.
            every: also restore the queues that have none of these topics.

        Raises:
            InvalidSetting: an existing queue has a different `order`.
            Forbidden: the user lacks a right on a queue.
            UnsupportedVersion: the cluster cannot store the copies of records that jobs have, or revocations.
        """
        self._client = client
        self._topics = {topic.topic_id: topic for topic in topics}
        self.queues: list[SavedQueue] = []
        self.notes: list[str] = []
        present = {queue.name: queue for queue in client.declared_queues()} if manifest.queues else {}
        has_user = bool(manifest.queues and client.metadata().user)
        for queue in manifest.queues:
            parts = [
                without_erased(one, self._topics[one.topic_id].erasures)
                for one in queue.topics
                if one.topic_id in self._topics
            ]
            if any(one.has_records for one in parts) and client.feature_level() < COPY_LEVEL:
                raise UnsupportedVersion(
                    f"jobs of queue {queue.name} have copies of their records, which this cluster cannot store yet; "
                    "upgrade its nodes, and run `zbroker cluster finish-upgrade`"
                )
            if parts and queue.revoked and client.feature_level() < REVOKE_LEVEL:
                raise UnsupportedVersion(
                    f"queue {queue.name} has revoked tasks, which this cluster would run; upgrade its nodes, and run "
                    "`zbroker cluster finish-upgrade`"
                )
            if parts or (every and not queue.deleted and queue.name not in present):
                self.queues.append(replace(queue, topics=parts))
                self.notes += self._compare(self.queues[-1], present.get(queue.name, messages.Queue()))
                if has_user:  # a queue takes the same rights as a group of its name
                    client.check_commit_right(queue.name, [self._topics[one.topic_id].name for one in parts])

    def _compare(self, queue: SavedQueue, present: messages.Queue) -> Iterator[str]:
        other = {name: value for name, value in present.settings.items() if value != queue.settings.get(name, value)}
        if other.pop("order", None) and present.topics:
            raise InvalidSetting(
                f"queue {queue.name} has order={present.settings['order']} in the cluster and "
                f"order={queue.settings['order']} in the backup, and nothing is restored; delete it with "
                f"`{command_line('queue delete', queue.name)}`, or name the other topics with --topic",
                setting="order",
            )
        if other:
            kept = ", ".join(f"{name}={value} (it was {queue.settings[name]})" for name, value in other.items())
            yield f"queue {queue.name} exists, and keeps {kept}"
        for name in (self._topics[one.topic_id].name for one in queue.topics if one.cursors is None):
            yield f"no run has saved the jobs of queue {queue.name} in topic {name}, so all its records are jobs again"
        for saved in (one for one in queue.topics if one.has_records):
            topic = self._topics[saved.topic_id]
            ends = {copy.partition: copy.end_offset for copy in topic.partitions}
            if late := {
                _place(job) for job in jobs_in(saved) if job.record and job.offset >= ends.get(job.partition, 0)
            }:
                yield (
                    f"queue {queue.name} lacks {format_count(len(late), 'delayed or dead job')} of topic {topic.name}, "
                    "since the last backup ended before it had saved the topic that far"
                )

    def declare(self) -> None:
        """Declares the queues without topics, before a running worker can declare them with its own settings."""
        for queue in self.queues:
            self._client.begin_queue(queue.name, [], queue.settings)

    def fill(self, made: Mapping[str, messages.Topic]) -> None:
        """Gives the queues their topics, cursors and jobs. `made` has the closed topics by their ids in the backup."""
        for queue in self.queues:
            self._client.begin_queue(queue.name, [made[one.topic_id].name for one in queue.topics], queue.settings)
            for saved in queue.topics:
                topic = made[saved.topic_id]
                copies = self._topics[saved.topic_id].partitions
                saved_cursors = saved.cursors or {}
                ends = {
                    copy.partition: min(saved_cursors.get(copy.partition, copy.start_offset), copy.end_offset)
                    for copy in copies
                }
                cursors = [
                    messages.QueueCursor(topic=topic.name, topic_id=topic.topic_id, partition=number, offset=end)
                    for number, end in ends.items()
                ]
                record_ends = {one.partition: one.end_offset for one in copies}
                self._client.restore_jobs(queue.name, cursors, _jobs_to_restore(saved, ends, record_ends))
            if queue.topics:  # only now, or the coordinator would find no job for them, and remove them
                self._client.revoke_tasks(queue.name, queue.revoked)


def _jobs_to_restore(
    saved: SavedJobs, cursors: Mapping[int, int], record_ends: Mapping[int, int]
) -> Iterator[messages.JobListing]:
    """Returns the jobs before the cursors, and the discarded jobs whose records are restored."""
    for job in jobs_in(saved):
        ends = record_ends if job.discarded else cursors
        if job.offset < ends.get(job.partition, 0):
            yield job
