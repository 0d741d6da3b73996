"""Commits, fetches and deletes the offsets of Kafka's groups, which are those of zbroker's group of the same name.

A commit must not come from a member that has lost its partitions. A member of the consumer protocol (KIP-848) is a
member of zbroker's group, so the node checks its epoch. A member of a classic group is known only to the gateway that
*holds* the group. That gateway checks the generation, and then commits under its own membership. A request does not say
which protocol its member uses, so the first way may be tried before the second.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from functools import partial
from itertools import compress
from time import monotonic
from typing import Any

from zbroker.client.expired_offsets import describe_expiry
from zbroker.client.network.request_size import split_list
from zbroker.errors import GroupNotEmpty, MemberFenced, ZBrokerError
from zbroker.gateways.kafka.apis.fetch import WAVE_MAX
from zbroker.gateways.kafka.apis.list_offsets import EARLIEST
from zbroker.gateways.kafka.apis.membership import describe, group_name, held_group, transactional_id
from zbroker.gateways.kafka.apis.transactions import producer_of
from zbroker.gateways.kafka.classic_coordinator import HeldGroup
from zbroker.gateways.kafka.errors import CODES, REFUSALS, Code, KafkaError, code_of, group_failure, transaction_failure
from zbroker.gateways.kafka.gateway import Session
from zbroker.gateways.kafka.log import warn
from zbroker.gateways.kafka.pacing import in_waves, paced
from zbroker.gateways.kafka.wire import Fields, Message
from zbroker.protocol.added_partitions import first_added_of
from zbroker.protocol.frames import encode
from zbroker.protocol.messages import (
    CommitOffsets,
    FetchOffsets,
    FetchOffsetsReply,
    GroupOffset,
    ListOffsets,
    ListOffsetsReply,
)
from zbroker.shared.topics import NAME_MAX

METADATA_MAX = 4096
EXPIRED = "the committed offset has expired"
EMPTY_CHECK_SECONDS = 1.0
"""For all partitions together. A consumer waits for this check, which only decides about a warning."""
PARTITION_REFUSALS = Code.UNKNOWN_TOPIC_OR_PARTITION, Code.INVALID_TOPIC_EXCEPTION, Code.TOPIC_AUTHORIZATION_FAILED
"""These concern one partition of a commit, and leave the others to be committed."""

Codes = dict[tuple[str, int], Code]
Offsets = dict[tuple[str, int], GroupOffset]


async def _offsets_of(session: Session, request: Message, codes: Codes) -> list[GroupOffset]:
    """Returns the offsets to commit, and adds refused partitions to `codes`. Raises `ZBrokerError`.

    Kafka stores any number, and KafkaJS later reads -2 as the first offset. zbroker's only negative offset is -1, which
    removes the commit, so -2 is resolved now. That may take a while, so callers check the member afterwards.
    """
    client = session.client
    wanted = {(topic.name, each.partition_index): each async for topic, each in _partitions_of(request)}
    unknown = await client.look_up(name for (name, _), each in wanted.items() if each.committed_offset == EARLIEST)
    offsets = []
    async for (name, number), each in paced(wanted.items()):
        offset = max(-1, each.committed_offset)
        if each.committed_offset == EARLIEST:
            try:
                client.find(name, unknown, number)
                offset = await _log_start(session, name, number)
            except ZBrokerError as error:
                code = code_of(error, Code.COORDINATOR_LOAD_IN_PROGRESS)
                if code not in PARTITION_REFUSALS:
                    raise
                codes[name, number] = code
        offsets.append(GroupOffset(topic=name, partition=number, offset=offset, metadata=each.committed_metadata or ""))
    return offsets


async def _log_start(session: Session, name: str, number: int) -> int:
    request = ListOffsets(topic=name, partition=number, at="earliest")
    reply: ListOffsetsReply = await session.client.ask(request, (name, number))
    return reply.offset


async def offset_commit(session: Session, request: Message) -> Fields:
    codes: Codes = {}
    epoch = request.generation_id_or_member_epoch
    try:
        offsets = await _offsets_of(session, request, codes)
        commit = partial(_commit, session, request.group_id, offsets=offsets, codes=codes)
        if epoch < 0:
            if group_name(request.group_id) == session.lost_group:  # aiokafka commits like this before it joins again
                raise KafkaError(Code.UNKNOWN_MEMBER_ID)
            await commit(member=("", -1))
        elif session.version < 9 or not await _commit_unless_classic(session, request, epoch, commit):
            held = await held_group(session, request.group_id)
            held.group.heartbeat(request.member_id, request.group_instance_id, epoch, monotonic())
            held.group.refuse_in("CompletingRebalance")
            await commit(member=held)
    except GroupNotEmpty:
        # A member that is called unknown gives up its id, and the next rebalance would wait for that id.
        found = session.gateway.classic.groups.get(request.group_id)
        is_member = found is not None and request.member_id in found.group.members
        return await _respond(request, codes, Code.ILLEGAL_GENERATION if is_member else Code.UNKNOWN_MEMBER_ID)
    except REFUSALS as error:
        code = group_failure(error)["error_code"]
        session.note_refusal(request.group_id, code)
        return await _respond(request, codes, code)
    return await _respond(request, codes)


async def txn_offset_commit(session: Session, request: Message) -> Fields:
    codes: Codes = {}
    try:
        await _commit_in_transaction(session, request, codes)
    except REFUSALS as error:
        return await _respond(request, {}, transaction_failure(error, request.transactional_id)["error_code"])
    stale = {key: Code.ILLEGAL_GENERATION for key, code in codes.items() if code == Code.STALE_MEMBER_EPOCH}
    return await _respond(request, codes | stale)  # Java's producer ends at the consumer protocol's own code


async def _commit_in_transaction(session: Session, request: Message, codes: Codes) -> None:
    """A producer that names no member is not checked."""
    group, member_id, generation = request.group_id, request.member_id, request.generation_id
    offsets = await _offsets_of(session, request, codes)
    commit = partial(
        _commit, session, group, offsets=offsets, codes=codes, adds=session.version >= 5,
        transaction=transactional_id(request.transactional_id),
        **producer_of(request.producer_id, request.producer_epoch),
    )  # fmt: skip
    if generation < 0 and not member_id:
        await commit(member=("", -1))
        return
    if await _commit_unless_classic(session, request, max(-1, generation), commit):
        return
    held = await held_group(session, group)
    held.group.heartbeat(member_id, request.group_instance_id, generation, monotonic())
    await commit(member=held)
    # After a rebalance meanwhile, the next owner may have fetched the offsets before these were pending (KIP-447).
    held.group.heartbeat(member_id, request.group_instance_id, generation, monotonic())


async def _commit_unless_classic(
    session: Session, request: Message, epoch: int, commit: Callable[..., Awaitable[None]]
) -> bool:
    """Commits for a member of the consumer protocol. False if it is none: the request does not say."""
    held = session.gateway.classic.groups.get(request.group_id)
    if request.member_id and not (held and held.member_id):
        with contextlib.suppress(MemberFenced):  # its group may be a classic one of another gateway
            await commit(member=(request.member_id[:64], epoch))
            return True
    return False


async def _commit(
    session: Session, group: str, member: HeldGroup | tuple[str, int], offsets: list[GroupOffset], codes: Codes,
    **transaction: Any,
) -> None:  # fmt: skip
    """Commits as the gateway that holds a group, or as a member with its epoch. Adds the results to `codes`."""
    async for offset in paced(offsets):
        if offset.partition < 0 or len(offset.topic) > NAME_MAX:
            codes[offset.topic, offset.partition] = Code.UNKNOWN_TOPIC_OR_PARTITION
        elif len(offset.metadata) > METADATA_MAX:
            codes[offset.topic, offset.partition] = Code.OFFSET_METADATA_TOO_LARGE
    is_held = isinstance(member, HeldGroup)
    member_id, epoch, number = (
        (member.member_id, member.epoch, next(member.commit_numbers))
        if isinstance(member, HeldGroup)
        else (*member, -1)
    )
    for part in _split([offset for offset in offsets if (offset.topic, offset.partition) not in codes]):
        commit = CommitOffsets(
            group=group_name(group), member_id=member_id, member_epoch=epoch, offsets=part, commit_number=number,
            **transaction,
        )  # fmt: skip
        reply = await session.client.ask(commit)
        codes |= {(offset.topic, offset.partition): Code.NONE for offset in part}
        for offset in reply.refused:
            code = CODES.get(offset.error, Code.UNKNOWN_SERVER_ERROR)
            codes[offset.topic, offset.partition] = (
                Code.UNKNOWN_MEMBER_ID if is_held and code == Code.STALE_MEMBER_EPOCH else code
            )


def _partitions_of(request: Message) -> AsyncIterator[tuple[Message, Message]]:
    return paced((topic, partition) for topic in request.topics for partition in topic.partitions)


def _split(offsets: list[GroupOffset]) -> Iterator[list[GroupOffset]]:
    """Parts that each fit into a request."""
    return split_list(offsets, lambda offset: len(encode([offset])))


async def _respond(request: Message, codes: Codes, otherwise: Code = Code.NONE) -> Fields:
    async def partitions(topic: Message) -> list[Fields]:
        numbers = paced(partition.partition_index for partition in topic.partitions)
        return [
            {"partition_index": number, "error_code": codes.get((topic.name, number), otherwise)}
            async for number in numbers
        ]

    return {
        "topics": [{"name": topic.name, "partitions": await partitions(topic)} async for topic in paced(request.topics)]
    }


async def offset_delete(session: Session, request: Message) -> Fields:
    offsets = [
        GroupOffset(topic=topic.name, partition=partition.partition_index)
        async for topic, partition in _partitions_of(request)
    ]
    try:
        group = await describe(session, request.group_id)
        if group is None:
            raise KafkaError(Code.GROUP_ID_NOT_FOUND)
        named = {topic.name for topic in request.topics}
        in_use = {name for member in group.members for name in member.subscribed_topics}
        held = await held_group(session, request.group_id) if group.gateway else None
        async for member in paced([] if held is None else list(held.group.members.values())):
            if member.join.topics is None:
                raise KafkaError(Code.NON_EMPTY_GROUP)
            in_use |= member.join.topics & named
        await session.client.refresh()
        in_use -= await session.client.unreadable(request.group_id, in_use & named)  # the node refuses these
        counts = {name: len(topic.partitions) for name, topic in session.client.topics.items() if name in in_use}
        codes = {
            (offset.topic, offset.partition): Code.GROUP_SUBSCRIBED_TO_TOPIC
            if 0 <= offset.partition < counts.get(offset.topic, 0)
            else Code.UNKNOWN_TOPIC_OR_PARTITION
            async for offset in paced(offsets)
            if offset.topic in in_use
        }
        await _commit(session, request.group_id, held or ("", -1), offsets, codes)
    except REFUSALS as error:
        return group_failure(error)
    return await _respond(request, codes)


async def offset_fetch(session: Session, request: Message) -> Fields:
    if session.version < 8:
        return await _committed(session, request, request.require_stable)
    return {
        "groups": [
            await _committed(session, group, request.require_stable)
            async for group in paced({asked.group_id: asked for asked in request.groups}.values())
        ]
    }


def _tell_expiry(wanted: Message, reply: FetchOffsetsReply) -> Offsets:
    """Logs the expired offsets in the topics that a client asks for, and returns the answers for them.

    Kafka has no error for an expired offset. The client gets no offset, with metadata that say why.
    """
    names = {topic.name for topic in wanted.topics}
    expired = [topic for topic in reply.expired if topic.topic in names]
    for topic in expired:
        warn("offsets_expired", describe_expiry(wanted.group_id, topic.topic, topic.partitions))
    return {(topic.topic, number): GroupOffset(metadata=EXPIRED) for topic in expired for number in topic.partitions}


async def _starts_of_added(session: Session, wanted: Message, committed: Offsets) -> Offsets:
    """Returns the log start offsets of the wanted partitions that were added after the group's first commit.

    Without an offset, a client with `auto.offset.reset=latest` would skip their records.
    """
    first_added = {offset.topic: first for offset in committed.values() if (first := first_added_of(offset))}
    named = ((topic.name, number) for topic in wanted.topics for number in topic.partition_indexes)
    added = [
        (name, number)
        async for name, number in paced(dict.fromkeys(named))
        if (name, number) not in committed and name in first_added and number >= first_added[name]
    ]
    client = session.client
    if not added:
        return {}
    await client.refresh()  # the client may have learnt of the partition from another gateway
    topics = client.topics
    known = [(name, number) for name, number in added if name in topics and number < len(topics[name].partitions)]
    starts = await in_waves((_log_start(session, *partition) for partition in known), WAVE_MAX)
    return {partition: GroupOffset(offset=start) for partition, start in zip(known, starts, strict=True)}


async def _may_have_records(session: Session, topic: str, number: int, deadline: float) -> bool:
    """Returns False if the partition's leader says before the deadline that the partition is empty."""
    timeout = deadline - monotonic()
    if timeout <= 0:
        return True
    request = ListOffsets(topic=topic, partition=number)
    try:
        reply: ListOffsetsReply = await session.client.ask(request, (topic, number), timeout)
    except ZBrokerError:
        return True
    return reply.high_watermark > reply.log_start_offset


async def _warn_of_reset(session: Session, by_topic: dict[str, list[Fields]]) -> None:
    """Logs that a member which had to join again has no committed offset for a partition with records."""
    group = session.rejoining_group
    session.rejoining_group = ""
    uncommitted = [
        (topic, each["partition_index"])
        for topic, partitions in by_topic.items()
        for each in partitions
        if each["committed_offset"] < 0
    ]
    # Clients commit nothing for an empty partition, and have nothing to skip there.
    deadline = monotonic() + EMPTY_CHECK_SECONDS
    answers = await in_waves((_may_have_records(session, *partition, deadline) for partition in uncommitted), WAVE_MAX)
    for topic in dict.fromkeys(topic for topic, _ in compress(uncommitted, answers)):
        session.warn(
            "position_reset",
            f"a member of group {group!r} had to join again, and a partition of {topic[:255]!r} has no committed "
            "offset. With auto.offset.reset=latest, the member skips the records that arrived meanwhile; "
            "`zbroker group reset` rewinds the group",
        )


async def _committed(session: Session, wanted: Message, require_stable: bool) -> Fields:
    offsets, unstable, code = {}, {}, Code.NONE
    try:
        reply = await session.client.ask(FetchOffsets(group=group_name(wanted.group_id)))
        offsets = {(offset.topic, offset.partition): offset for offset in reply.offsets}
        if wanted.topics is not None:
            offsets |= await _starts_of_added(session, wanted, offsets)
            offsets |= _tell_expiry(wanted, reply)
        if require_stable:
            unstable = {(topic.topic, number): GroupOffset() for topic in reply.pending for number in topic.partitions}
            offsets |= unstable
    except REFUSALS as error:
        code = group_failure(error)["error_code"]
    named = ((topic.name, number) for topic in wanted.topics or () for number in topic.partition_indexes)
    by_topic: dict[str, list[Fields]] = {topic.name: [] for topic in wanted.topics or ()}
    async for name, number in paced(offsets if wanted.topics is None else dict.fromkeys(named)):
        found = offsets.get((name, number)) or GroupOffset()
        by_topic.setdefault(name, []).append(
            {
                "partition_index": number,
                "committed_offset": found.offset,
                "metadata": found.metadata,
                "error_code": Code.UNSTABLE_OFFSET_COMMIT if (name, number) in unstable else code,
            }
        )
    topics = [{"name": name, "partitions": partitions} for name, partitions in by_topic.items()]
    if session.rejoining_group == wanted.group_id and code == Code.NONE and not unstable:
        await _warn_of_reset(session, by_topic)
    return {"group_id": wanted.group_id, "error_code": code, "topics": topics}
