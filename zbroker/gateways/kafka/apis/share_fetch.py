"""Answers Kafka's ShareFetch and ShareAcknowledge (KIP-932) from a zbroker queue.

A share group is the queue of the same name, and a connection's *share session* is one worker of that queue. Each
request becomes a `Work` request to the queue's coordinator, or several if its outcomes do not fit into one. These
report the consumer's acknowledgements as the outcomes of jobs, and for a ShareFetch the last one also leases new jobs.
The jobs go back as Kafka's batches, with their attempt as the delivery count.
"""

from __future__ import annotations

import asyncio
import secrets
from collections import defaultdict
from functools import partial
from time import monotonic

from zbroker.errors import UnknownTopic, ZBrokerError
from zbroker.gateways.kafka import codecs, records
from zbroker.gateways.kafka.apis import changes
from zbroker.gateways.kafka.apis.fetch import RESPONSE_SHORT
from zbroker.gateways.kafka.apis.membership import group_name
from zbroker.gateways.kafka.client.cluster_client import TIMEOUT
from zbroker.gateways.kafka.errors import REFUSALS, Code, KafkaError, Refusal, failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.pacing import paced
from zbroker.gateways.kafka.share_session import CLOSE, OPEN, ShareSession, runs_of
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol import messages
from zbroker.shared.topics import TopicIdPartition

RESPONSE_MAX = 1 << 20
"""About the bytes of records in a response. One record always fits."""
WAIT_MAX = 10.0
WAITING_MAX = 500
"""Fetches of one user that wait at coordinators. A node takes 1,000 requests at a time, and producers need some."""
RETRY_PAUSE = 0.05
PAUSE = 0.5
"""Seconds for which a fetch without records waits here if it could not wait there. Clients ask again at once."""


async def share_fetch(session: Session, request: Message) -> Fields:
    deadline = monotonic() + min(request.max_wait_ms / 1000, WAIT_MAX)
    try:
        share, jobs, parts = await _exchange(session, request, deadline)
    except REFUSALS as error:
        if isinstance(error, ZBrokerError):
            await _pause(deadline)
        return _failure(session, request, error)
    if not jobs and request.share_session_epoch != CLOSE:
        await _pause(deadline)
    return _response(share, parts)


async def share_acknowledge(session: Session, request: Message) -> Fields:
    try:
        if request.share_session_epoch == OPEN:
            raise KafkaError(Code.INVALID_SHARE_SESSION_EPOCH, "only ShareFetch opens a share session")
        share, _, parts = await _exchange(session, request, None)
    except REFUSALS as error:
        return _failure(session, request, error)
    return _response(share, parts)


async def _pause(deadline: float) -> None:
    await asyncio.sleep(min(deadline - monotonic(), PAUSE))


def _failure(session: Session, request: Message, error: Refusal) -> Fields:
    if isinstance(error, ZBrokerError):  # clients keep quiet about it, and try again
        session.warn("share_fetch", f"share group {request.group_id!r}: {error}", is_temporary=error.retriable)
    return failure(error, Code.REQUEST_TIMED_OUT)


def _response(share: ShareSession, parts: dict[TopicIdPartition, Fields]) -> Fields:
    by_topic = defaultdict(list)
    for (topic_id, number), part in parts.items():
        by_topic[topic_id].append({"partition_index": number, **part})
    topics = [{"topic_id": topic_id, "partitions": partitions} for topic_id, partitions in by_topic.items()]
    return {"acquisition_lock_timeout_ms": share.lease, "responses": topics}


def _share_session(session: Session, request: Message) -> ShareSession:
    """The connection's share session, after a check of the request's epoch. Raises `KafkaError`."""
    if not request.group_id or not request.member_id:
        raise KafkaError(Code.INVALID_REQUEST, "the request needs the ids of a group and of a member")
    share, epoch = session.share, request.share_session_epoch
    if epoch == OPEN and any(each.acknowledgement_batches for topic in request.topics for each in topic.partitions):
        raise KafkaError(Code.INVALID_REQUEST, "a request that opens a share session cannot acknowledge")
    if share is None or (share.queue, share.member_id) != (request.group_id, request.member_id):
        if epoch != OPEN:
            raise KafkaError(Code.SHARE_SESSION_NOT_FOUND, "a share session ends with its connection")
        share = ShareSession(group_name(request.group_id), request.member_id, secrets.token_hex(8))
        session.abandon_share()
        session.share = share
    share.begin(epoch, monotonic())
    return share


async def _exchange(
    session: Session, request: Message, deadline: float | None
) -> tuple[ShareSession, list[messages.LeasedJob], dict[TopicIdPartition, Fields]]:
    """Settles a request's acknowledgements, and with a deadline takes jobs. Raises `KafkaError` or `ZBrokerError`."""
    share, client = _share_session(session, request), session.client
    is_closing, prefix = request.share_session_epoch == CLOSE, "" if deadline is None else "acknowledge_"
    if any(topic.topic_id not in client.topic_names for topic in request.topics):
        await changes.refresh(session)  # another gateway may just have assigned it
    parts: dict[TopicIdPartition, Fields] = {}
    receipts: dict[TopicIdPartition, set[bytes]] = {}

    def refuse(place: TopicIdPartition, error: KafkaError) -> None:
        parts[place] |= {f"{prefix}error_code": error.code, f"{prefix}error_message": str(error)}

    async for topic, asked in paced((named, each) for named in request.topics for each in named.partitions):
        place = topic.topic_id, asked.partition_index
        known = client.topics.get(client.topic_names.get(topic.topic_id, ""))
        parts.setdefault(place, {})
        if known is None or not 0 <= asked.partition_index < len(known.partitions):
            missing = KafkaError(Code.UNKNOWN_TOPIC_ID if known is None else Code.UNKNOWN_TOPIC_OR_PARTITION)
            parts[place]["error_code"] = missing.code
            if asked.acknowledgement_batches:
                refuse(place, missing)
            continue
        if deadline is not None:
            share.partitions.setdefault(topic.topic_id, set()).add(asked.partition_index)
        try:
            found = share.acknowledge(place, asked.acknowledgement_batches, request.is_renew_ack, monotonic())
            receipts.setdefault(place, set()).update(found)
        except KafkaError as error:
            refuse(place, error)
    for topic in request.forgotten_topics_data if deadline is not None else ():
        share.partitions.get(topic.topic_id, set()).difference_update(topic.partitions)

    wants_jobs = deadline is not None and not is_closing and not request.is_renew_ack
    wants_jobs = wants_jobs and min(request.max_records, request.max_bytes) > 0
    topics = _topics_of(session, share)
    share.topics = list(topics) or share.topics
    if is_closing:
        session.share = None
    jobs, lost = await _work(session, share, request, topics if wants_jobs else {}, deadline or 0.0)
    for place, named in receipts.items():
        if not named.isdisjoint(lost):
            refuse(place, KafkaError(Code.INVALID_RECORD_STATE, "a record's lease has run out"))
    await _add_records(session, jobs, topics, parts)
    return share, jobs, parts


def _topics_of(session: Session, share: ShareSession) -> dict[str, messages.Topic]:
    """The session's topics by name, without those that were deleted or that the user may no longer read."""
    names = session.client.topic_names
    share.partitions = {key: numbers for key, numbers in share.partitions.items() if numbers and key in names}
    # They take turns to be the first, since a worker's topics are in the order of priority.
    ids = list(share.partitions)
    first = share.epoch % max(1, len(ids))
    return {names[key]: session.client.topics[names[key]] for key in ids[first:] + ids[:first]}


async def _work(
    session: Session, share: ShareSession, request: Message, topics: dict[str, messages.Topic], deadline: float
) -> tuple[list[messages.LeasedJob], set[bytes]]:
    """Asks the coordinator until it has all outcomes. Returns new jobs of the topics, and the lost receipts."""
    client, gives_up_at = session.client, max(deadline, monotonic()) + TIMEOUT
    lost: set[bytes] = set()
    while True:
        work = share.report()
        work.client_id = session.client_id
        is_last = len(work.ack) + len(work.retry) + len(work.reject) == share.unsettled
        if is_last and request.share_session_epoch == CLOSE:
            work.leave, work.holding = True, []
        elif is_last and topics:
            _ask_for_jobs(session, work, share, request, topics)
            work.max_wait = max(0, int((deadline - monotonic()) * 1000)) if client.working < WAITING_MAX else 0
        client.working += 1
        try:
            reply: messages.WorkReply = await client.ask(work, timeout=max(1.0, gives_up_at - monotonic()))
        except ZBrokerError as error:
            # A request that was sent on to a new coordinator may be refused for its number, with an unknown outcome.
            may_pass = (error.retriable and not isinstance(error, UnknownTopic)) or error.outcome_unknown
            if not may_pass or monotonic() >= gives_up_at:
                raise
            await asyncio.sleep(RETRY_PAUSE)
            continue
        finally:
            client.working -= 1
        share.on_reply(work, reply, {name: topic.topic_id for name, topic in topics.items()}, monotonic())
        lost.update(reply.lost)
        if is_last:
            return reply.jobs, lost


def _ask_for_jobs(
    session: Session, work: messages.Work, share: ShareSession, request: Message, topics: dict[str, messages.Topic]
) -> None:
    work.max_jobs = request.max_records
    limit = RESPONSE_SHORT if session.gateway.is_short_of_memory else RESPONSE_MAX
    work.max_bytes = min(request.max_bytes, limit)
    # All of them are named: a partition that is added meanwhile may have another leader.
    work.partitions = {name: sorted(share.partitions[topic.topic_id]) for name, topic in topics.items()}


async def _add_records(
    session: Session,
    jobs: list[messages.LeasedJob],
    topics: dict[str, messages.Topic],
    parts: dict[TopicIdPartition, Fields],
) -> None:
    gateway, by_partition = session.gateway, defaultdict(list)
    codec = codecs.BY_NAME[gateway.settings.fetch_compression]
    for job in jobs:
        by_partition[job.topic, job.partition].append(job)
    for (name, number), own in by_partition.items():
        is_append_time = topics[name].settings.get("timestamp") == "append"
        batches, ranges = [], []
        for run in runs_of(own, is_append_time):
            size = sum(
                len(job.key or b"") + len(job.value or b"") + records.HEADER.size * len(job.headers) for job in run
            )
            encode = partial(records.jobs_to_kafka, run, is_append_time, codec)
            batches.append(await gateway.turns.run(encode, is_long=size > records.SHORT_BYTES))
            ranges.append(
                {"first_offset": run[0].offset, "last_offset": run[-1].offset, "delivery_count": run[0].attempt}
            )
        gateway.counts["fetched_bytes_total"][""] += sum(map(len, batches))
        parts.setdefault((topics[name].topic_id, number), {}).update(records=batches, acquired_records=ranges)
