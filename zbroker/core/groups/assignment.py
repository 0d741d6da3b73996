"""Computes a group's target assignment: which member should read which partition.

Each partition of a subscribed topic goes to exactly one member that subscribes to the topic. These are pure functions
of the members, the topics and the previous assignment. There are two assignors:

- `sticky` balances the members, and moves few partitions, since every move interrupts the reading. It first shares each
  topic evenly: every subscriber gets the same number of its partitions, its *share*, and some get one *extra*
  partition. The extras are dealt out so that the members' totals, their *loads*, are even. If all members subscribe to
  the same topics, the loads differ by one at most. Within these rules, members keep what they have. A free partition
  goes to a member *near* its leader if possible: one whose `rack` is the leader's name or the leader's rack.
- `range` cuts each topic's partitions into consecutive ranges, and gives these to the subscribers in the order of their
  instance names, or else their ids. So if two topics have the same size and subscribers, partition 3 of both goes to
  the same member, as a join needs it. It ignores the previous assignment.

For example, two members subscribe to two topics of three partitions each. `sticky` gives each member one partition of
each topic and one extra, so three in all. `range` gives the first member four, and the second two.

The time is nearly linear if all subscriptions are equal. Each different subscription adds one pass.
"""

from __future__ import annotations

import heapq
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.shared.topics import TopicIdPartition

Assignment = dict[str, list[TopicIdPartition]]
"""Partitions by member."""


class MemberSubscription(msgspec.Struct):
    """A member, as far as it matters for what it gets.

    Attributes:
        topics: ids of the topics that it subscribes to.
        sort_name: the name by which `range` sorts it.
        current: what it has, or was to have.
    """

    topics: tuple[str, ...]
    sort_name: str = ""
    rack: str | None = None
    current: Iterable[TopicIdPartition] = ()


def assign(assignor: str, members: Mapping[str, MemberSubscription], catalog: TopicCatalog) -> Assignment:
    """The target of every member, by the named assignor."""
    if assignor == "range":
        return assign_range(members, catalog)
    return assign_sticky(members, catalog)


# Range ---


def assign_range(members: Mapping[str, MemberSubscription], catalog: TopicCatalog) -> Assignment:
    """Returns each member's partitions by the assignor `range`."""
    assignment: Assignment = {member: [] for member in members}
    order = sorted(members, key=lambda member: (members[member].sort_name or member, member))
    subscribers: dict[str, list[str]] = {}
    for member in order:
        for topic_id in members[member].topics:
            subscribers.setdefault(topic_id, []).append(member)
    for topic_id, named in subscribers.items():
        each, more = divmod(len(catalog.by_id[topic_id].leaders), len(named))
        at = 0
        for place, member in enumerate(named):
            count = each + 1 if place < more else each
            assignment[member] += [(topic_id, number) for number in range(at, at + count)]
            at += count
    return assignment


# Sticky ---


def assign_sticky(members: Mapping[str, MemberSubscription], catalog: TopicCatalog) -> Assignment:
    """Returns each member's partitions by the assignor `sticky`."""
    sharing = _StickyAssignor({member: members[member] for member in sorted(members)}, catalog)
    for share in sharing.shares:
        sharing.give_shares(share)
        sharing.give_extras(share)
    sharing.balance()
    return sharing.assignment()


class _EqualSubscribers(msgspec.Struct):
    """Members that subscribe to the same topics."""

    members: list[str]
    by_load: list[tuple[int, str]] = []
    """The members with the fewest partitions in total; stale entries are skipped."""


class _TopicShares(msgspec.Struct):
    """One topic, as its subscribers share it.

    Attributes:
        each: how many partitions every subscriber gets; some get an extra one.
        given: partitions by member, up to `each`.
        extras: the extra partition of each member that has one.
        free: partitions without a member yet.
    """

    topic_id: str
    alike: list[_EqualSubscribers]
    each: int
    free: list[int]
    given: dict[str, list[int]] = {}
    extras: dict[str, int] = {}


class _StickyAssignor:
    """A target in the making. It begins with what members have: their shares of each topic, and an extra one at most.

    A member's load is its shares of all topics, whether it has them yet or not, and the extras that it has.
    """

    def __init__(self, members: Mapping[str, MemberSubscription], catalog: TopicCatalog) -> None:
        self._members = members
        self._catalog = catalog
        self._near_names: dict[str, list[str]] = {}
        self._equals: dict[str, _EqualSubscribers] = {}
        self._loads: dict[str, int] = {}
        by_topics: dict[tuple[str, ...], _EqualSubscribers] = {}
        for member, subscription in members.items():
            self._equals[member] = by_topics.setdefault(subscription.topics, _EqualSubscribers([]))
            self._equals[member].members.append(member)
            if subscription.rack is not None:
                self._near_names.setdefault(subscription.rack, []).append(member)
        subscribed: dict[str, list[_EqualSubscribers]] = {}
        for topics, alike in by_topics.items():
            for topic_id in topics:
                subscribed.setdefault(topic_id, []).append(alike)
        shares = {}
        counts = catalog.partition_counts(subscribed)
        for topic_id, count in counts.items():
            each = count // sum(len(alike.members) for alike in subscribed[topic_id])
            shares[topic_id] = _TopicShares(topic_id, subscribed[topic_id], each, list(range(count)))
        self.shares = list(shares.values())
        for topics, alike in by_topics.items():
            load = sum(shares[topic_id].each for topic_id in topics)
            self._loads.update(dict.fromkeys(alike.members, load))
        self._keep_current(shares)
        for alike in by_topics.values():
            alike.by_load = sorted((self._loads[member], member) for member in alike.members)
        self._mean_load = sum(counts.values()) // max(1, len(members))
        """How many partitions each member would have if the totals were even."""

    def _keep_current(self, shares: Mapping[str, _TopicShares]) -> None:
        """Members keep their partitions, up to their share."""
        free = {topic_id: dict.fromkeys(share.free) for topic_id, share in shares.items()}
        for member, subscription in self._members.items():
            wanted = set(subscription.topics)
            for topic_id, number in subscription.current:
                if topic_id in wanted and number in free[topic_id]:
                    del free[topic_id][number]
                    shares[topic_id].given.setdefault(member, []).append(number)
        for topic_id, share in shares.items():
            share.free = list(free[topic_id])
            for member, numbers in share.given.items():
                if len(numbers) <= share.each:
                    continue
                if self._members[member].rack is not None:  # what is led far away goes first
                    numbers.sort(key=lambda number: member not in self._near_to(share, number))
                share.extras[member] = numbers[share.each]
                share.free += numbers[share.each + 1 :]
                del numbers[share.each :]
                self._loads[member] += 1

    def give_shares(self, share: _TopicShares) -> None:
        """Every subscriber gets its share of a topic: free partitions first, then extra ones of the fullest members."""
        missing = {}
        if share.each:
            for member in self._subscribers(share):
                if (count := share.each - len(share.given.setdefault(member, []))) > 0:
                    missing[member] = count
        short = sum(missing.values()) - len(share.free)
        if short > 0:
            by_load = sorted(share.extras, key=lambda member: (-self._loads[member], member))
            for member in by_load[:short]:
                share.free.append(share.extras.pop(member))
                self._change_load(member, -1)

        def give(member: str, number: int) -> None:
            share.given[member].append(number)

        free = deque(self._give_near(share, missing, give))
        takers = deque(member for member, count in missing.items() if count)
        while takers:
            member = takers.popleft()
            give(member, free.popleft())
            missing[member] -= 1
            if missing[member]:
                takers.append(member)
        share.free = list(free)

    def give_extras(self, share: _TopicShares) -> None:
        """The rest of a topic goes to members without an extra one of it: near ones first, then the emptiest."""

        def give(member: str, number: int) -> None:
            share.extras[member] = number
            self._change_load(member, 1)

        if share.free and self._near_names:
            room = {
                member: 1
                for member in self._subscribers(share)
                if self._loads[member] < self._mean_load and member not in share.extras
            }
            share.free = self._give_near(share, room, give)
        if share.free:
            room = dict.fromkeys(self._least_loaded(share, len(share.free)), 1)
            share.free = self._give_near(share, room, give)
            for number, member in zip(share.free, (m for m in list(room) if room[m]), strict=True):
                give(member, number)

    def balance(self) -> None:
        """Extra partitions move from the fullest members to the emptiest, for as long as that evens the totals."""
        moved = True
        while moved:
            moved = False
            extras: dict[str, list[_TopicShares]] = {}
            for share in self.shares:
                for member in share.extras:
                    extras.setdefault(member, []).append(share)
            for member in sorted(extras, key=lambda member: (-self._loads[member], member)):
                for share in extras[member]:
                    if self._loads[member] - self._lowest_load(share) < 2:
                        continue
                    for other in self._least_loaded(share, 1):
                        if self._loads[member] - self._loads[other] >= 2:
                            share.extras[other] = share.extras.pop(member)
                            self._change_load(member, -1)
                            self._change_load(other, 1)
                            moved = True

    def assignment(self) -> Assignment:
        """The partitions of every member."""
        assignment: Assignment = {member: [] for member in self._members}
        for share in self.shares:
            for member, numbers in share.given.items():
                assignment[member] += [(share.topic_id, number) for number in numbers]
            for member, number in share.extras.items():
                assignment[member].append((share.topic_id, number))
        return assignment

    # Near ---

    def _near_to(self, share: _TopicShares, number: int) -> Iterable[str]:
        """The members that name a partition's leader, and those that name its rack."""
        leader = self._catalog.by_id[share.topic_id].leaders[number]
        if leader is None:
            return ()
        rack = self._catalog.racks.get(leader, leader)
        near = self._near_names.get(leader, [])
        return near if rack == leader else [*near, *self._near_names.get(rack, ())]

    def _give_near(self, share: _TopicShares, room: dict[str, int], give: Callable[[str, int], None]) -> list[int]:
        """Gives free partitions to members near their leaders, as far as `room` allows. Returns those left over."""
        if not self._near_names or not room:
            return share.free
        left = []
        for number in share.free:
            for member in self._near_to(share, number):
                if room.get(member):
                    room[member] -= 1
                    give(member, number)
                    break
            else:
                left.append(number)
        return left

    # Loads ---

    def _subscribers(self, share: _TopicShares) -> Iterator[str]:
        return (member for alike in share.alike for member in alike.members)

    def _change_load(self, member: str, by: int) -> None:
        self._loads[member] += by
        heapq.heappush(self._equals[member].by_load, (self._loads[member], member))

    def _lowest_load(self, share: _TopicShares) -> int:
        """The smallest total among a topic's subscribers."""
        for alike in share.alike:
            while alike.by_load[0][0] != self._loads[alike.by_load[0][1]]:
                heapq.heappop(alike.by_load)
        return min(alike.by_load[0][0] for alike in share.alike)

    def _least_loaded(self, share: _TopicShares, count: int) -> list[str]:
        """Up to `count` members without an extra partition of a topic: those with the smallest totals."""
        found: list[tuple[int, str]] = []
        for alike in share.alike:
            seen: dict[str, int] = {}
            wanted = count
            while alike.by_load and wanted:
                load, member = heapq.heappop(alike.by_load)
                if load != self._loads[member] or member in seen:
                    continue
                seen[member] = load
                if member not in share.extras:
                    found.append((load, member))
                    wanted -= 1
            for member, load in seen.items():
                heapq.heappush(alike.by_load, (load, member))
        return [member for _, member in sorted(found)[:count]]
