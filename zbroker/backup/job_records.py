"""Encodes a queue's saved jobs, finds the records that they need, and removes the jobs that are erased. Pure.

A *page* here is one compressed list of jobs in the manifest (`SavedJobs.pages`), of any length. It is not the
coordinator's page of 64 offsets.

A queue copies the record of a job that is set aside for long, and retention may then delete the original. So a saved
job needs either its copy or its record in the backup's files, and pruning has to keep that record. The copies are in
the manifest, so erasures have to reach the manifest too.
"""

from __future__ import annotations

import zlib
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, partial

import msgspec

from zbroker.backup.later_erasures import for_ancestor
from zbroker.backup.manifest import Manifest, SavedJobs
from zbroker.protocol.erasures import rules_for
from zbroker.protocol.messages import Erasure, JobListing

_decode = msgspec.msgpack.Decoder(list[JobListing]).decode


def add_page(saved: SavedJobs, jobs: list[JobListing]) -> None:
    """Adds jobs. At a restore, a job replaces an earlier one with its offset."""
    if jobs:
        saved.pages.append(zlib.compress(msgspec.msgpack.encode(jobs)))
        saved.has_records |= any(job.record is not None for job in jobs)


def jobs_in(saved: SavedJobs) -> Iterator[JobListing]:
    """Yields all saved jobs."""
    for page in saved.pages:
        yield from _decode(zlib.decompress(page))


def first_needed(saved: SavedJobs) -> dict[int, int]:
    """Returns, by partition, the lowest offset whose record a restore of the jobs needs from the backup's files."""
    uncopied: dict[tuple[int, int], bool] = {}
    for job in jobs_in(saved):
        uncopied[job.partition, job.offset] = job.record is None and not job.discarded
    firsts = dict(saved.cursors or {})
    for (partition, offset), is_needed in uncopied.items():
        if is_needed and offset < firsts.get(partition, 0):
            firsts[partition] = offset
    return firsts


def add_late_copies(saved: SavedJobs, jobs: Iterable[JobListing], log_starts: dict[int, int]) -> None:
    """Adds those jobs of a later listing that have copies, and whose records the cluster has deleted.

    A job that was waiting before moves the cursor. Every other job below it is finished by now, or is added too.
    """
    cursors = saved.cursors or {}
    late = [job for job in jobs if job.record is not None and job.offset < log_starts.get(job.partition, 0)]
    add_page(saved, late)
    for job in late:
        cursors[job.partition] = max(cursors.get(job.partition, 0), job.offset + 1)


def without_erased(saved: SavedJobs, erasures: Sequence[Erasure]) -> SavedJobs:
    """Returns the jobs without those whose copies are erased."""
    if not (saved.has_records and erasures):
        return saved
    rules = cache(partial(rules_for, erasures))
    erased = {
        (job.partition, job.offset)
        for job in jobs_in(saved)
        if (record := job.record) is not None
        and rules(job.partition).erases(job.offset, record.epoch, record.timestamp, record.key)
    }
    if not erased:
        return saved
    left = SavedJobs(saved.topic_id, saved.cursors)
    for page in saved.pages:
        add_page(left, [job for job in _decode(zlib.decompress(page)) if (job.partition, job.offset) not in erased])
    return left


def erase_in_jobs(manifest: Manifest) -> None:
    """Removes from the manifest the jobs whose copies of records are erased.

    All erasures are applied each time, since the jobs may have been listed before any of them.
    """
    erasures = {topic.topic_id: list(topic.erasures) for topic in manifest.topics}
    for topic in manifest.topics:
        for ancestor in filter(None, (manifest.topic(one.topic_id) for one in topic.ancestors)):
            if ancestor.deleted:
                erasures[ancestor.topic_id] += for_ancestor(ancestor, topic, topic.erasures)
    for topic in (one for one in manifest.topics if erasures[one.topic_id]):
        for copy in topic.partitions:
            notes = [(old.seen, old.seen.reaching(erasures[topic.topic_id])) for old in copy.earlier]
            notes += [(copy.last_seen, erasures[topic.topic_id])] if copy.last_seen else []
            for seen, reaching in notes:
                for reader in seen.readers.values():
                    reader.jobs = reader.jobs and without_erased(reader.jobs, reaching)
    for queue in manifest.queues:
        queue.topics = [without_erased(saved, erasures.get(saved.topic_id, ())) for saved in queue.topics]
