"""Counts the unfinished jobs that queues lose when a topic is deleted, or when some of its records are erased.

The commands show these counts before the user confirms. For an erasure, a job is lost only if its record is among the
selected ones. A queue lists the jobs before its cursors, and the waiting jobs behind the cursors are counted by reading
the topic. If retention has deleted a job's record, the queue's copy of that record decides.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Sequence
from typing import NamedTuple

from zbroker.base.text import format_count
from zbroker.client.admin.operations import ask
from zbroker.client.admin.requests import QueueCoordinator
from zbroker.client.admin.selected_records import Ends, Selection, selected_offsets, tally
from zbroker.client.records import QueueDescription
from zbroker.protocol import messages


class SelectedJobs(NamedTuple):
    """The unfinished jobs of one queue that an erasure discards.

    Attributes:
        queue: as if it had only these jobs.
        copies: the queue's copies of those records that the topic has deleted, by partition and offset.
    """

    queue: QueueDescription
    copies: dict[tuple[int, int], messages.JobRecord]


def lost_jobs(queues: Sequence[QueueDescription], name: str) -> Iterator[str]:
    """Yields a sentence for each queue that loses its unfinished jobs with a topic's records."""
    for queue in queues:
        counts = {"waiting": queue.waiting, "delayed": queue.delayed, "leased": queue.leased, "dead": queue.dead}
        jobs = ", ".join(format_count(count, f"{state} job") for state, count in counts.items() if count)
        if jobs and name in queue.topics:
            jobs = f"at least {jobs}" if queue.incomplete else jobs
            if len(queue.topics) == 1:
                yield f"the queue {queue.name} loses {jobs}"
            else:  # a queue does not count its jobs by topic
                yield f"the queue {queue.name} loses its jobs from {name}; in all its topics, it has {jobs}"


async def select_jobs(queue: str, topic: messages.Topic, ends: Ends, selection: Selection) -> SelectedJobs:
    """Returns a queue's unfinished jobs among the selected records of a topic."""
    message = messages.DescribeQueue(queue=queue, include_cursors=True)
    reply = await ask(message, messages.DescribeQueueReply, QueueCoordinator(queue))
    cursors = {one.partition: one.offset for one in reply.cursors if one.topic_id == topic.topic_id}
    unseen = [range(max(end.log_start_offset, cursors.get(number, 0)), end.offset) for number, end in enumerate(ends)]
    waiting = await tally(topic, unseen, selection)
    counts: Counter[str] = Counter(waiting=waiting.count)
    copies = {}
    is_selected = selection.matcher()
    listed = await _list_jobs(queue, topic.name)
    for number, end in enumerate(ends):
        jobs = [job for job in listed if job.partition == number and job.offset < end.offset]
        stored = [job.offset for job in jobs if job.offset >= end.log_start_offset]
        selected = await selected_offsets(topic, number, stored, selection)
        for job in jobs:
            copy = job.record
            if job.offset < end.log_start_offset and copy is not None and is_selected(copy.key, copy.timestamp):
                copies[number, job.offset] = copy
            elif job.offset not in selected:
                continue
            if job.offset in unseen[number]:  # it is discarded, or the cursor has passed it meanwhile
                counts["waiting"] -= 1
            if not job.discarded:
                counts[job.state] += 1
    described = QueueDescription(
        queue, (topic.name,), {}, reply.coordinator, reply.workers,
        max(0, counts["waiting"]), counts["delayed"], counts["leased"], counts["dead"], 0, not waiting.is_complete,
    )  # fmt: skip
    return SelectedJobs(described, copies)


async def _list_jobs(queue: str, topic: str) -> list[messages.JobListing]:
    """Returns a topic's unfinished jobs before the queue's cursors, and its discarded jobs after them."""
    jobs: list[messages.JobListing] = []
    at: messages.JobId | None = messages.JobId(topic=topic)
    while at is not None and at.topic == topic:
        message = messages.ListJobs(queue=queue, state="all", start=at, saves_records=True)
        page = await ask(message, messages.ListJobsReply, QueueCoordinator(queue))
        jobs += [job for job in page.jobs if job.topic == topic]
        at = page.next
    return jobs
