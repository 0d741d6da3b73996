"""Measures how much of the limits that all users share is in use, for `limit_used_up` and `loads_filling`.

These limits are those on queues, partitions, groups, members and transactional ids. Once one is reached, nobody can
create more, so the findings warn earlier, and name the user who has most. The last part of each limit is reserved for
administrators, and the remainder is the *users' share*.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import islice
from typing import TYPE_CHECKING, Any, NamedTuple

from zbroker.core.admin_reserve import users_share
from zbroker.core.groups import coordinator as groups
from zbroker.core.groups.state import Group, member_size
from zbroker.core.metadata.controller import partition_limit
from zbroker.core.metadata.health.limit_checks import largest_user
from zbroker.core.metadata.health.node_checks import UsedLimit
from zbroker.core.metadata.state import ClusterState, TopicState
from zbroker.shared.queue_settings import QUEUES_MAX
from zbroker.shared.security.rights import Right

if TYPE_CHECKING:
    from zbroker.core.broker.coordinator.group_shard import GroupShard
    from zbroker.core.broker.coordinator.transaction_shard import TransactionShard

NEARLY = 0.95
"""Of the users' share. A user who makes topics of many partitions is refused before the share is used to the last."""
SAMPLE = 2000
"""About how many names are looked at to find the largest user, so that this does not hold up the node."""
AGAIN_MS = 30_000
"""How often the largest user is looked for."""
OFFSET_BYTES = 200


class _Usage(NamedTuple):
    """One limit. `things` are what takes it, by name, and `weigh` says how much one of them takes."""

    what: str
    used: int
    limit: int
    command: str
    things: Mapping[str, Any]
    weigh: Callable[[Any], int] = lambda _thing: 1
    right: Right = "group"


class LimitUsage:
    """See the module. The broker sets `group_shards` and `transaction_shards`."""

    def __init__(self, session_timeout: int) -> None:
        self.group_shards: Callable[[], Iterable[GroupShard]] = tuple
        self.transaction_shards: Callable[[], Iterable[TransactionShard]] = tuple
        self._session_timeout = session_timeout
        self._found: list[UsedLimit] = []
        self._found_at = 0

    def nearly_used_up(self, state: ClusterState, now: int) -> list[UsedLimit]:
        """Returns the limits that users have nearly or wholly used up. Without users there are none."""
        if not state.users:
            return []
        high = [each for each in self._usages(state) if each.used >= NEARLY * users_share(each.limit)]
        if now >= self._found_at + AGAIN_MS or [each.what for each in high] != [each.what for each in self._found]:
            self._found = [_attribute(state, each) for each in high]
            self._found_at = now
        return self._found

    def crowding_loads(self) -> dict[str, float]:
        """Returns the topics whose names of `produce --once` nearly fill a limit, each with the highest used share."""
        found = (shard.coordinator.crowding_loads() for shard in self.group_shards() if shard.coordinator is not None)
        return dict(sorted(filter(None, found)))

    def _usages(self, state: ClusterState) -> Iterator[_Usage]:
        yield _Usage("queues", len(state.queues), QUEUES_MAX, "zbroker queue list", state.queues)

        def count_replicas(topic_id: str) -> int:
            topic: TopicState = state.topics[topic_id]
            return len(topic.partitions) * len(topic.partitions[0].replicas)

        most = max(partition_limit.count_partitions(state).values(), default=0)
        limit = partition_limit.partition_limit(len(state.nodes), self._session_timeout)
        yield _Usage(
            "partitions of a node", most, limit, "zbroker topic list", state.topic_ids, count_replicas, "manage"
        )
        for group_shard in self.group_shards():
            if group_shard.coordinator is not None:
                yield from _group_usages(group_shard.coordinator, group_shard.partition.name)
        for shard in self.transaction_shards():
            from zbroker.core.transactions.coordinator import IDS_MAX  # only a node that has transactions imports them

            if shard.coordinator is not None:
                what = f"transactional ids in {shard.partition.name}"
                yield _Usage(
                    what, len(shard.transactions), IDS_MAX, "zbroker transaction list --all", shard.transactions
                )


def _group_usages(coordinator: groups.GroupCoordinator, where: str) -> Iterator[_Usage]:
    state = coordinator.state
    command = "zbroker group list"
    yield _Usage(f"groups in {where}", state.readers.groups, groups.SHARD_GROUPS_MAX, command, state.groups)
    yield _Usage(f"loads of --once in {where}", state.loads.groups, groups.SHARD_LOADS_MAX, command, state.groups)
    members = len(coordinator.sessions)
    yield _Usage(f"members in {where}", members, groups.SHARD_MEMBERS_MAX, command, state.groups, _count_members)
    size = max(state.readers.size, state.loads.size)
    yield _Usage(f"bytes in {where}", size, groups.SHARD_BYTES_MAX, command, state.groups, _estimate_bytes)


def _count_members(group: Group) -> int:
    return len(group.members)


def _estimate_bytes(group: Group) -> int:
    """Returns a group's size, as if all its members were like the first, and so all its offsets in a topic."""
    size = 0
    for member in islice(group.members.values(), 1):
        size += len(group.members) * member_size(member.value)
    for offsets in group.offsets.values():
        for offset in islice(offsets.values(), 1):
            size += len(offsets) * (OFFSET_BYTES + len(offset.metadata or ""))
    return size


def _attribute(state: ClusterState, usage: _Usage) -> UsedLimit:
    weights = [(name, usage.weigh(thing)) for name, thing in usage.things.items()]
    # Every thing that is far heavier than the average counts in full, and of the others only every so many.
    step = 1 + len(weights) // SAMPLE
    heavy = 10 * sum(weight for _, weight in weights) / max(1, len(weights))
    sample = [(name, weight) for name, weight in weights if weight > heavy]
    sample += [(name, weight * step) for name, weight in weights[::step] if weight <= heavy]
    who = largest_user(state.users.values(), usage.right, sample)
    return UsedLimit(usage.what, usage.used, usage.limit, who, usage.command)
