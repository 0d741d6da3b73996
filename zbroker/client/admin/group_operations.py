"""Lists, describes, resets and deletes consumer groups, as operations of the admin client (see `operations`).

A group's offsets can be changed only while it has no members, because members would ignore the change.

Stream apps and views mark their groups by their offsets' notes. A reset of these offsets is refused: an app keeps its
positions elsewhere and would not notice, and a view would lose the state that is stored in its note.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Literal, cast

from zbroker.base.text import command_line
from zbroker.client.admin.operations import (
    OffsetSpec,
    Operation,
    ask,
    describe_topic,
    expect_reply,
    find_topic,
    list_offsets,
    metadata,
    send_all,
)
from zbroker.client.admin.requests import AdminRequest, GroupCoordinator
from zbroker.client.network.request_size import split_partitions
from zbroker.client.network.routed_request import with_unknown_outcome
from zbroker.client.partition_reader import NamedPartition
from zbroker.client.records import (
    APP_NOTES,
    GroupDescription,
    GroupOffset,
    GroupSummary,
    MemberDescription,
    OffsetChange,
    PartitionDescription,
    TopicPartition,
)
from zbroker.errors import (
    Forbidden,
    GroupNotEmpty,
    InvalidRequest,
    UnknownGroup,
    UnknownTopic,
    ZBrokerError,
    error_from_code,
    no_partition,
)
from zbroker.protocol import messages
from zbroker.protocol.added_partitions import first_added_of, parse_mark
from zbroker.protocol.view_notes import is_view_note
from zbroker.shared.lag import lag_and_deleted
from zbroker.shared.security.rights import forbidden
from zbroker.shared.topics import GROUPS_TOPIC

ResetTarget = (
    Literal["earliest", "latest"] | int | tuple[Literal["time", "last", "shift"], int] | Mapping[TopicPartition, int]
)
"""The new offsets of a group: `"earliest"` or `"latest"`, one offset for all partitions, a time, a shift, or one offset
per partition."""
TopicsOrPartitions = Iterable[TopicPartition | str] | None


async def groups() -> list[GroupSummary]:
    """See `Admin.groups`."""
    found = [group for reply in (await list_groups({})).values() for group in reply.groups]
    return [GroupSummary(one.group, one.state, one.members) for one in sorted(found, key=lambda one: one.group)]


async def list_groups(since: Mapping[int, str], containing: str = "") -> dict[int, messages.ListGroupsReply]:
    """Returns the coordinators' lists, by partition of the internal topic. `ListGroups` explains the arguments."""
    try:
        _, topic = await find_topic(GROUPS_TOPIC)
    except (UnknownTopic, Forbidden):
        return {}  # there has been no group yet, or the user has a right on none
    numbers = [part.partition for part in topic.partitions]
    outcomes = await send_all(
        AdminRequest(
            messages.ListGroups(number, since.get(number, ""), containing), TopicPartition(GROUPS_TOPIC, number)
        )
        for number in numbers
    )
    return {number: expect_reply(one, messages.ListGroupsReply) for number, one in zip(numbers, outcomes, strict=True)}


async def describe_group(name: str) -> GroupDescription:
    """See `Admin.describe_group`."""
    reply = await _describe(name)  # first, because it finds out if the former coordinator is cut off
    coordinator = await ask(messages.FindCoordinator(group=name), messages.FindCoordinatorReply)
    topics = {one.topic for one in reply.offsets} | {one.topic for each in reply.members for one in each.assignment}
    return group_description(name, coordinator.node, reply, (await _describe_partitions(topics)))


def group_description(
    name: str,
    coordinator: str,
    reply: messages.DescribeGroupReply,
    partitions: Mapping[TopicPartition, PartitionDescription],
) -> GroupDescription:
    """A group's description. A partition's lag is known if its high watermark is, and leaves out deleted records."""
    owners = {tp: member.member_id for member in reply.members for tp in _flatten(member.assignment)}
    committed = {TopicPartition(one.topic, one.partition): one for one in reply.offsets}
    added = _added_partitions(reply.offsets, partitions.keys())
    offsets = []
    for tp in sorted({*owners, *committed, *added}):
        one = committed.get(tp)
        offset = None if one is None or one.offset < 0 else one.offset
        part = partitions.get(tp)
        start, high_watermark = (None, None) if part is None else (part.start_offset, part.high_watermark)
        lag = None
        deleted = 0
        if high_watermark is not None and (offset is not None or tp in added):
            lag, deleted = lag_and_deleted(tp.topic, offset or 0, start or 0, high_watermark)
        if part is not None and part.is_emptied:
            deleted = 0
        offsets.append(
            GroupOffset(
                *tp, offset, high_watermark, lag, member=owners.get(tp),
                time=None if one is None or one.commit_time < 0 else one.commit_time,
                note="" if one is None or parse_mark(one.metadata) else one.metadata,
                held_back_at=None if part is None else part.held_back_at, deleted=deleted,
            )
        )  # fmt: skip
    return GroupDescription(
        name, coordinator, reply.state, reply.group_epoch, reply.assignor, reply.rebalances,
        tuple(_member(member) for member in reply.members), tuple(offsets), reply.hides_offsets,
    )  # fmt: skip


async def reset_group(name: str, to: ResetTarget, topics: TopicsOrPartitions, dry_run: bool) -> list[OffsetChange]:
    """See `Admin.reset_group`."""
    offsets = await _offsets_without_members(name, missing_ok=topics is not None, refuses_apps=True)
    committed = _by_partition(offsets)
    partitions = await _select_partitions(offsets, topics, to)
    # Only the inputs' offsets are refused, since an archive of the view may have named its group after the topic.
    if any(is_view_note(one.metadata) and (one.topic, one.partition) in partitions for one in offsets):
        raise InvalidRequest(
            f"group {name!r} belongs to a view, which would lose its SQL and its final rows, and would stop; to "
            f"compute all rows again from the records that are left, run `{command_line('group delete', name)}`"
        )
    targets = await _target_offsets(partitions, to, committed)
    changes = [OffsetChange(*tp, committed.get(tp), targets[tp][0]) for tp in sorted(targets)]
    if targets and not dry_run:
        await _commit(name, targets)  # even without a change: it shows that the group is in use
    return changes


async def delete_offsets(name: str, topics: TopicsOrPartitions) -> list[OffsetChange]:
    """See `Admin.delete_offsets`."""
    committed = _by_partition(await _offsets_without_members(name, missing_ok=False))
    wanted = list(topics or ())
    if not wanted:
        raise InvalidRequest("name the topics or partitions whose offsets are to be forgotten")
    gone = {tp: (-1, -1) for tp in committed if tp in wanted or tp.topic in wanted}
    if gone:
        await _commit(name, gone)
    return [OffsetChange(*tp, committed[tp], None) for tp in sorted(gone)]


async def delete_group(name: str) -> None:
    """See `Admin.delete_group`."""
    await _describe(name)
    with suppress(UnknownGroup):  # an earlier attempt without an answer has deleted the group
        await ask(messages.DeleteGroup(group=name), messages.DeleteGroupReply, GroupCoordinator(name))


async def delete_groups(names: Sequence[str]) -> list[ZBrokerError]:
    """Deletes groups side by side, as `delete_group` does. Returns the errors of those that it could not delete."""
    described = await send_all(AdminRequest(messages.DescribeGroup(group=one), GroupCoordinator(one)) for one in names)
    known = [name for name, outcome in zip(names, described, strict=True) if not isinstance(outcome, ZBrokerError)]
    deleted = await send_all(AdminRequest(messages.DeleteGroup(group=one), GroupCoordinator(one)) for one in known)
    outcomes = [*described, *(one for one in deleted if not isinstance(one, UnknownGroup))]
    return [one for one in outcomes if isinstance(one, ZBrokerError)]


# Parts of these ---


def _describe(name: str) -> Operation[messages.DescribeGroupReply]:
    return ask(messages.DescribeGroup(group=name), messages.DescribeGroupReply, GroupCoordinator(name))


async def _describe_partitions(topics: Iterable[str]) -> dict[TopicPartition, PartitionDescription]:
    """The partitions of those topics that exist."""
    found: dict[TopicPartition, PartitionDescription] = {}
    for topic in sorted(topics):
        try:
            description = await describe_topic(topic)
        except UnknownTopic:
            continue
        found |= {TopicPartition(topic, part.partition): part for part in description.partitions}
    return found


def _by_partition(offsets: Iterable[messages.GroupOffset]) -> dict[TopicPartition, int]:
    return {TopicPartition(one.topic, one.partition): one.offset for one in offsets if one.offset >= 0}


def _added_partitions(
    offsets: Iterable[messages.GroupOffset], partitions: Iterable[TopicPartition]
) -> set[TopicPartition]:
    """Returns the partitions that a group reads from their start if it has no offset there."""
    first_added = {one.topic: first for one in offsets if (first := first_added_of(one))}
    return {tp for tp in partitions if tp.topic in first_added and tp.partition >= first_added[tp.topic]}


async def _offsets_without_members(
    name: str, *, missing_ok: bool, refuses_apps: bool = False
) -> list[messages.GroupOffset]:
    """Returns a group's committed offsets. Raises `GroupNotEmpty` if it has members."""
    try:
        reply = await _describe(name)
    except UnknownGroup:
        if missing_ok:
            return []
        raise
    if refuses_apps and any(one.metadata in APP_NOTES for one in reply.offsets):
        raise InvalidRequest(
            f"group {name!r} belongs to a stream app, which keeps its positions itself and would not notice; "
            f"`{command_line('app reset', name)}` makes the app begin again"
        )
    if reply.members:
        who = ", ".join(
            sorted({member.instance_id or member.client_id or member.member_id for member in reply.members})
        )
        raise GroupNotEmpty(
            f"group {name!r} has members ({who}), which would not notice: stop them first", members=len(reply.members)
        )
    return reply.offsets


async def _select_partitions(
    offsets: list[messages.GroupOffset], topics: TopicsOrPartitions, to: ResetTarget
) -> dict[TopicPartition, str]:
    """The chosen partitions, with their topics' ids. A topic's name stands for all its partitions."""
    wanted: list[TopicPartition | str] = list(_by_partition(offsets)) if topics is None else list(topics)
    if topics is None and isinstance(to, Mapping):
        wanted = [TopicPartition(*tp) for tp in to]
    names = dict.fromkeys(one if isinstance(one, str) else one[0] for one in wanted)
    if not names:
        raise InvalidRequest("the group has committed nothing that you may read: name the topics to set offsets in")
    reply = await metadata(list(names))
    for refused in reply.topics:
        if refused.error == Forbidden.code:
            raise forbidden(reply.user, "read", refused.name)
    counts = {topic.name: topic for topic in reply.topics if topic.error is None}
    if topics is None:
        existing = (TopicPartition(name, part.partition) for name, topic in counts.items() for part in topic.partitions)
        wanted += sorted(_added_partitions(offsets, existing))
    found: dict[TopicPartition, str] = {}
    for one in wanted:
        name = one if isinstance(one, str) else one[0]
        topic = counts.get(name)
        if topic is None:
            if topics is None and not isinstance(to, Mapping):
                continue  # it was deleted since
            raise UnknownTopic(f"there is no topic {name!r}", topic=name)
        numbers = range(len(topic.partitions)) if isinstance(one, str) else [one[1]]
        for number in numbers:
            if not 0 <= number < len(topic.partitions):
                raise no_partition(name, len(topic.partitions), number)
            found[TopicPartition(name, number)] = topic.topic_id
    return found


async def _target_offsets(
    partitions: dict[TopicPartition, str], to: ResetTarget, committed: dict[TopicPartition, int]
) -> dict[TopicPartition, tuple[int, int]]:
    """Each partition's new offset, with the leader epoch of the record before it (-1: not known)."""
    if isinstance(to, Mapping):
        by_partition = {TopicPartition(*tp): offset for tp, offset in to.items()}
        partitions = {tp: topic_id for tp, topic_id in partitions.items() if tp in by_partition}
    if isinstance(to, tuple) and to[0] == "shift":
        partitions = {tp: topic_id for tp, topic_id in partitions.items() if tp in committed}
        if not partitions:
            raise InvalidRequest("the group has committed nothing there that could be shifted")
    at = cast("OffsetSpec", to) if to == "earliest" or _is_time(to) else "latest"
    outcomes = await list_offsets((NamedPartition(tp.topic, one, tp.partition) for tp, one in partitions.items()), at)
    found: dict[TopicPartition, tuple[int, int]] = {}
    for tp, outcome in outcomes.items():
        reply = expect_reply(outcome, messages.ListOffsetsReply)
        if isinstance(to, int):
            offset, epoch = to, -1
        elif isinstance(to, Mapping):
            offset, epoch = by_partition[tp], -1
        elif isinstance(to, tuple) and to[0] == "shift":
            offset, epoch = committed[tp] + to[1], -1
        elif isinstance(to, tuple) and to[0] == "last":
            offset, epoch = reply.offset - to[1], -1
        else:
            offset, epoch = reply.offset, reply.last_fetched_epoch
        within = min(max(offset, reply.log_start_offset), reply.high_watermark)
        found[tp] = (within, epoch if within == offset else -1)
    return found


def _is_time(to: ResetTarget) -> bool:
    return isinstance(to, tuple) and to[0] == "time"


async def _commit(name: str, offsets: dict[TopicPartition, tuple[int, int]]) -> None:
    commits = [
        messages.CommitOffsets(
            group=name,
            offsets=[
                messages.GroupOffset(topic=tp.topic, partition=tp.partition, offset=offset, leader_epoch=epoch)
                for tp, (offset, epoch) in chunk.items()
            ],
        )
        for chunk in split_partitions(dict(sorted(offsets.items())))
    ]  # fmt: skip
    outcomes = await send_all(AdminRequest(message, GroupCoordinator(name)) for message in commits)
    committed = 0
    errors: list[ZBrokerError] = []
    for message, outcome in zip(commits, outcomes, strict=True):
        try:
            refused = expect_reply(outcome, messages.CommitOffsetsReply).refused
        except ZBrokerError as error:
            errors.append(error)
            continue
        committed += len(message.offsets) - len(refused)
        errors += [
            error_from_code(
                each.error or "internal",
                f"offset {each.offset} of {each.topic}/{each.partition} was not committed ({each.error})",
                {"topic": each.topic, "partition": each.partition},
            )
            for each in refused
        ]
    if errors:
        raise with_unknown_outcome(errors[0], "others were committed") if committed else errors[0]


def _member(member: messages.GroupMember) -> MemberDescription:
    return MemberDescription(
        member.member_id, member.instance_id, member.client_id, member.member_epoch, member.state,
        tuple(member.subscribed_topics), _flatten(member.assignment), _flatten(member.target),
        member.since_heartbeat / 1000,
    )  # fmt: skip


def _flatten(topics: list[messages.TopicPartitions]) -> tuple[TopicPartition, ...]:
    return tuple(sorted(TopicPartition(topic.topic, partition) for topic in topics for partition in topic.partitions))
