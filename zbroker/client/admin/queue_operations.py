"""Declares, describes and deletes queues, and lists and changes their jobs, for the admin client (see `operations`).

A queue's topics and settings are metadata, so any node takes those requests. Requests about jobs go to the queue's
coordinator. To *redrive* a dead job is to give it new attempts. A purge, or a change of many jobs, takes several
requests. If a later one fails after jobs may have been changed, its error has `outcome_unknown`.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Literal, get_args

import msgspec

from zbroker.client.admin.operations import ask, expect_reply, metadata, new_request_id, send_all
from zbroker.client.admin.requests import AdminRequest, QueueCoordinator
from zbroker.client.base_client import require
from zbroker.client.logger import log
from zbroker.client.network.request_size import split_list
from zbroker.client.network.routed_request import with_unknown_outcome
from zbroker.client.records import JobDescription, QueueDescription, Record
from zbroker.errors import Forbidden, InvalidRequest, UnknownQueue, UnknownTopic, ZBrokerError, no_partition
from zbroker.protocol import messages
from zbroker.shared.queue_settings import check_queue_name, settings_to_send

DESCRIBED_TOGETHER = 100
"""Requests of `queues` that are on their way at a time."""
PAGE_JOBS = 1000


async def declare_queue(name: str, topics: Iterable[str], settings: dict[str, Any]) -> QueueDescription:
    """See `Admin.declare_queue`."""
    require(
        all(isinstance(topic, str) for topic in topics), f"pass each topic name as a separate argument, not {topics!r}"
    )
    message = messages.DeclareQueue(
        queue=check_queue_name(name), topics=list(topics), settings=settings_to_send(settings)
    )
    for sentence in (await ask(message, messages.DeclareQueueReply)).warnings:
        log.warning("%s", sentence)
    return await describe_queue(name)


async def remove_topics(name: str, topics: tuple[str, ...]) -> QueueDescription:
    """See `Admin.remove_from_queue`."""
    require(bool(topics), "name at least one topic; `delete_queue` deletes the whole queue")
    require(
        all(isinstance(topic, str) for topic in topics), f"pass each topic name as a separate argument, not {topics!r}"
    )
    present = (await describe_queue(name)).topics
    for topic in topics:
        if topic not in present:
            advice = f"choose from {', '.join(present)}" if present else "declare the queue on a topic first"
            raise UnknownTopic(f"queue {name!r} has no topic {topic!r}; {advice}")
    await ask(messages.DeclareQueue(queue=name, removed_topics=list(topics)), messages.DeclareQueueReply)
    return await describe_queue(name)


async def describe_queue(name: str) -> QueueDescription:
    """See `Admin.describe_queue`."""
    message = messages.DescribeQueue(queue=check_queue_name(name))
    return _describe(await ask(message, messages.DescribeQueueReply, QueueCoordinator(name)))


async def declared() -> list[messages.Queue]:
    """The queues in the cluster's metadata, by name."""
    return (await ask(messages.Metadata(topics=[], include_queues=True), messages.MetadataReply)).queues


async def queues() -> list[QueueDescription]:
    """See `Admin.queues`. Leaves out those that were deleted meanwhile, or have a topic that the user may not read."""
    names = [queue.name for queue in (await declared())]
    found: list[QueueDescription] = []
    for first in range(0, len(names), DESCRIBED_TOGETHER):
        step = names[first : first + DESCRIBED_TOGETHER]
        outcomes = await send_all(
            AdminRequest(messages.DescribeQueue(queue=name), QueueCoordinator(name)) for name in step
        )
        shown = (one for one in outcomes if not isinstance(one, UnknownQueue | Forbidden))
        found += [_describe(expect_reply(one, messages.DescribeQueueReply)) for one in shown]
    return found


def _describe(reply: messages.DescribeQueueReply) -> QueueDescription:
    queue = reply.queue
    return QueueDescription(
        queue.name, tuple(queue.topics), dict(queue.settings), reply.coordinator, reply.workers,
        reply.waiting, reply.delayed, reply.leased, reply.dead, reply.lost, reply.incomplete,
    )  # fmt: skip


async def jobs(name: str, state: Any, limit: int) -> list[JobDescription]:
    """See `Admin.jobs`."""
    require(state in get_args(messages.JobState), f'state is "dead", "delayed" or "leased", not {state!r}')
    require(type(limit) is int and limit > 0, f"limit is a whole number from 1 on, not {limit!r}")
    found: list[JobDescription] = []
    start = None
    check_queue_name(name)
    while True:
        message = messages.ListJobs(queue=name, state=state, start=start, limit=min(PAGE_JOBS, limit - len(found)))
        page = await ask(message, messages.ListJobsReply, QueueCoordinator(name))
        found += [
            JobDescription(
                job.topic, job.partition, job.offset, job.state, job.attempts,
                None if job.due < 0 else job.due, job.worker or None, job.error, _copy_of(job),
            )
            for job in page.jobs
        ]  # fmt: skip
        if (start := page.next) is None or len(found) >= limit:
            return found


def _copy_of(job: messages.JobListing) -> Record | None:
    copy = job.record
    if copy is None:
        return None
    return Record(job.topic, job.partition, job.offset, copy.timestamp, copy.key, copy.value, copy.headers)


async def alter_jobs(name: str, action: Literal["redrive", "discard"], chosen: Iterable[Any] | None) -> int:
    """See `Admin.redrive` and `Admin.discard`.

    `None` selects all dead jobs. An empty list selects none, but still raises `UnknownQueue` if the queue is missing.
    """
    count = 0
    parts: list[list[messages.JobId] | None] = [None]
    if chosen is not None:
        jobs = [_job_id(job) for job in chosen]
        await _check_partitions(jobs)
        parts = [*split_list(jobs)] or [[]]
    for part in parts:
        message = messages.AlterJobs(queue=check_queue_name(name), action=action, jobs=part)
        try:
            count += (await ask(message, messages.AlterJobsReply, QueueCoordinator(name))).count
        except ZBrokerError as error:
            raise with_unknown_outcome(error, f"{count:,} jobs were changed before") if count else error from None
    return count


async def purge_queue(name: str) -> int:
    """See `Admin.purge_queue`."""
    check_queue_name(name)
    reply = await ask(messages.PurgeQueue(queue=name), messages.PurgeQueueReply, QueueCoordinator(name))
    while reply.ticket:
        message = messages.PurgeQueue(queue=name, ticket=reply.ticket)
        try:
            reply = await ask(message, messages.PurgeQueueReply, QueueCoordinator(name))
        except ZBrokerError as error:
            raise with_unknown_outcome(error, "jobs may have been dropped") from None
    return reply.count


async def revoke_tasks(namespace: str, tasks: list[bytes]) -> None:
    """Revokes tasks, given by `task_digest`, in all queues of a namespace of Celery. Tries all before it raises."""
    names = (await ask(messages.ListTaskQueues(namespace=namespace), messages.ListTaskQueuesReply)).queues
    requests = [
        AdminRequest(messages.RevokeTasks(queue=name, tasks=part), QueueCoordinator(name))
        for part in split_list(tasks)
        for name in names
    ]
    outcomes = []
    for first in range(0, len(requests), DESCRIBED_TOGETHER):
        outcomes += await send_all(requests[first : first + DESCRIBED_TOGETHER])
    for outcome in outcomes:
        if not isinstance(outcome, UnknownQueue):
            expect_reply(outcome, messages.RevokeTasksReply)


async def _check_partitions(jobs: list[messages.JobId]) -> None:
    """Refuses a partition that does not exist. A coordinator's refusal would be retried until the timeout."""
    highest: dict[str, int] = {}
    for job in jobs:
        if job.partition > highest.get(job.topic, 0):
            highest[job.topic] = job.partition
    if not highest:
        return
    for topic in (await metadata(sorted(highest))).topics:
        count = len(topic.partitions)
        if topic.error is None and highest.get(topic.name, 0) >= count:
            raise no_partition(topic.name, count, highest[topic.name])


def _job_id(job: Any) -> messages.JobId:
    try:
        topic, partition, offset = job
        return msgspec.convert({"topic": topic, "partition": partition, "offset": offset}, messages.JobId)
    except (TypeError, ValueError, msgspec.ValidationError):
        raise InvalidRequest(f"jobs are a list of (topic, partition, offset), and one is {job!r}") from None


async def delete_queue(name: str) -> None:
    """See `Admin.delete_queue`."""
    await ask(messages.DeleteQueue(queue=name, request_id=new_request_id()), messages.DeleteQueueReply)
