"""Describes the whole cluster at once, and watches it for changes, for dashboards (see `operations`).

An overview takes the metadata and one `Status` request to each node, however many topics there are. Groups, if wanted,
take further requests. A node that does not answer soon only leaves its numbers out. If a deposed leader answers too,
the higher leader epoch counts. A watch asks for the metadata whenever their version changes, and skips changes that an
overview would not show.
"""

from __future__ import annotations

from collections import defaultdict

from msgspec.structs import replace

from zbroker.client.admin.group_operations import group_description
from zbroker.client.admin.move_plans import Survey, describe_progress
from zbroker.client.admin.operations import ask, cluster_description, describe, optional_request, send_all
from zbroker.client.records import ClusterOverview, GroupDescription, TopicPartition
from zbroker.errors import UnknownGroup
from zbroker.protocol import messages
from zbroker.shared.topics import GROUPS_TOPIC


async def events() -> list[messages.ClusterEvent]:
    """See `Admin.events`."""
    return (await ask(messages.Metadata(topics=[], events_from=0), messages.MetadataReply)).events


class ClusterWatch:
    """What one `Admin.watch` has seen."""

    def __init__(self) -> None:
        self._last: ClusterOverview | None = None
        self._events_from = 0

    async def next_change(self) -> ClusterOverview | None:
        """Waits for newer metadata, for a while. None if nothing has changed that an overview shows."""
        last = self._last
        message = messages.Metadata(include_internal=True, events_from=self._events_from)
        reply = await ask(message, messages.MetadataReply, after_version=last.cluster.version if last else None)
        if last and reply.cluster_id != last.cluster.id:  # a new cluster at the same address has its own offsets
            self._last, self._events_from = None, 0
            return None
        self._last = found = _overview(reply, {})
        if reply.events:
            self._events_from = reply.events[-1].offset + 1
        elif last and (last.topics, replace(last.cluster, version=reply.metadata_offset)) == (
            found.topics,
            found.cluster,
        ):
            return None
        return found


async def overview(groups: bool) -> ClusterOverview:
    """See `Admin.overview`."""
    reply = await ask(messages.Metadata(include_internal=True, include_findings=True), messages.MetadataReply)
    is_moving = any(partition.target for topic in reply.topics for partition in topic.partitions)
    status = messages.Status(include_logs=True, include_sizes=is_moving)
    outcomes = await send_all(optional_request(replace(status), node) for node in reply.nodes)
    statuses = {one.node: one for one in outcomes if isinstance(one, messages.StatusReply)}
    voters = [node.name for node in reply.nodes if node.voter]
    found = replace(_overview(reply, statuses), moves=describe_progress(Survey(reply, statuses, voters)))
    return (await _with_groups(found, reply)) if groups else found


def _overview(reply: messages.MetadataReply, statuses: dict[str, messages.StatusReply]) -> ClusterOverview:
    logs = [(topic_id, log) for one in statuses.values() for topic_id, led in one.logs.items() for log in led]
    stats: dict[str, dict[int, messages.PartitionStats]] = defaultdict(dict)
    for topic_id, log in sorted(logs, key=lambda pair: pair[1].leader_epoch):  # a deposed leader may answer too
        stats[topic_id][log.partition] = log
    topics = tuple(describe(one, stats[one.topic_id]) for one in sorted(reply.topics, key=lambda one: one.name))
    return ClusterOverview(
        cluster_description(reply, statuses), topics, reply.user, reply.settings, tuple(reply.events)
    )


async def _with_groups(found: ClusterOverview, reply: messages.MetadataReply) -> ClusterOverview:
    nodes = {node.name: node for node in reply.nodes}
    shards = [part for topic in reply.topics if topic.name == GROUPS_TOPIC for part in topic.partitions]
    led = [(part.partition, nodes[part.leader]) for part in shards if part.leader]
    outcomes = await send_all(optional_request(messages.ListGroups(partition=number), node) for number, node in led)
    lists = [
        (one, node) for one, (_, node) in zip(outcomes, led, strict=True) if isinstance(one, messages.ListGroupsReply)
    ]
    coordinators = {group.group: node for one, node in lists for group in one.groups}
    names, missing = sorted(coordinators), len(lists) < len(shards)
    partitions = {
        TopicPartition(topic.name, part.partition): part for topic in found.topics for part in topic.partitions
    }
    groups: list[GroupDescription] = []
    outcomes = await send_all(
        optional_request(messages.DescribeGroup(group=name), coordinators[name]) for name in names
    )
    for name, outcome in zip(names, outcomes, strict=True):
        if isinstance(outcome, messages.DescribeGroupReply):
            groups.append(group_description(name, coordinators[name].name, outcome, partitions))
        elif not isinstance(outcome, UnknownGroup):
            missing = True
    return replace(found, groups=tuple(groups), groups_missing=missing)
