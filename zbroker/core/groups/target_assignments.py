"""Decides when each group gets a new target assignment, or *target*, and leads the members there step by step.

A group needs a new target when members join or leave, or when their subscriptions or topics change. If hundreds of
members start together, a target for each join would keep the node busy and move partitions again and again. So such an
event only makes a target *due*, and one target serves all that has happened until then. A new member's request waits
for it. Two targets of one group are at least `REBALANCE_DELAY_MS` apart, and more if the group is large. The work of
one call is limited too, since it runs on the node's event loop.

The target, the time of the next one and the waiting joins are only in memory (`GroupRuntime`). The records have the
group's epoch, and what each member owns.

============================= =====================================================================================
on                            effect
============================= =====================================================================================
something needs a new target  the target is due at once, or when the delay since the last one is over
a target is due               the group's epoch is raised, new members are added, and each member takes its next step
                              (`rebalance`), all in one list of records; members with a new assignment are answered
a new coordinator takes over  the target is made again; nothing else happens where every member has reached it
a member releases partitions  the members that are to have them take their next step
============================= =====================================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator

import msgspec

from zbroker.core.groups import rebalance
from zbroker.core.groups.classic import CLASSIC
from zbroker.core.groups.coordinator_result import CoordinatorResult, Requester
from zbroker.core.groups.description import group_by_topic
from zbroker.core.groups.rebalance import TargetAssignment
from zbroker.core.groups.records import GroupKey, GroupRecord, GroupValue, MemberValue
from zbroker.core.groups.sessions import MemberSession, Sessions
from zbroker.core.groups.state import Group, Member
from zbroker.core.groups.topic_catalog import TopicCatalog
from zbroker.protocol.messages import GroupHeartbeat, GroupHeartbeatReply
from zbroker.shared.topics import TopicIdPartition

REBALANCE_DELAY_MS = 50
"""The least time between two targets of one group."""
MEMBERS_PER_DELAY_MS = 4
"""That time is 1 ms longer for every so many members."""
MEMBERS_PER_TICK = 1_000
"""One call stops making targets once it has made them for so many members, which takes a few ms."""
COMPARISONS_PER_TICK = 10_000
"""One call also stops after so many comparisons of subscribed patterns with the names of topics."""
HEARTBEAT_MS = 2_500
"""The heartbeat interval that members are told, unless a quarter of their session timeout is less."""


class GroupRuntime(msgspec.Struct):
    """What is known of a group beside its records.

    Attributes:
        target: the target; None where it is to be made.
        joining: the requests of new members that wait for the next target, by member.
        due_at: when the next target is due, by the sessions' clock; None where the present one stands.
        not_before: when it may be at the soonest.
        rebalances: targets made.
    """

    target: TargetAssignment | None = None
    joining: dict[str, tuple[Requester, GroupHeartbeat]] = {}
    due_at: int | None = None
    not_before: int = 0
    rebalances: int = 0


class TargetAssignments:
    """The targets of one coordinator's groups.

    Attributes:
        catalog: the topics.
        runtimes: by group.
        rebalances: targets made, of all groups.
        too_costly: groups whose patterns are not matched until the coordinator has removed members.
    """

    def __init__(
        self, result: CoordinatorResult, sessions: Sessions, catalog: TopicCatalog, is_too_costly: Callable[[str], bool]
    ) -> None:
        self.catalog = catalog
        self.too_costly: dict[str, None] = {}
        self._is_too_costly = is_too_costly
        self.runtimes: dict[str, GroupRuntime] = {}
        self.rebalances = 0
        self._result = result
        self._sessions = sessions
        self._due: dict[str, None] = {}
        self._unchecked: dict[str, None] = {}
        """Groups whose subscriptions may mean other partitions by now."""

    def runtime(self, group: str) -> GroupRuntime:
        """What is known of a group."""
        return self.runtimes.setdefault(group, GroupRuntime())

    def forget(self, group: str) -> None:
        """A group has no members any more."""
        self.runtimes.pop(group, None)
        self._due.pop(group, None)

    def is_due(self, group: str) -> bool:
        """Whether a group's next target is on its way."""
        return group in self._due

    @property
    def is_idle(self) -> bool:
        """Whether no target is due, and so no member waits to join."""
        return not (self._due or self._unchecked or self.too_costly)

    def target(self, group: str) -> TargetAssignment | None:
        """A group's target."""
        runtime = self.runtimes.get(group)
        return None if runtime is None else runtime.target

    def take_joining(self) -> Iterator[Requester]:
        """Takes out the requests of members that wait to join."""
        for runtime in self.runtimes.values():
            yield from (requester for requester, _ in runtime.joining.values())
            runtime.joining = {}

    # When ---

    def request(self, group: str) -> None:
        """A new target is due, at once or a while after the last one."""
        runtime = self.runtime(group)
        if runtime.due_at is None:
            runtime.due_at = max(self._sessions.clock, runtime.not_before)
            self._due[group] = None

    def make_due(self) -> None:
        """Makes the targets that are due, up to the limits of one call. The next call goes on with the others."""
        if self._result.refusal is not None:
            return
        members, most = 0, self.catalog.comparisons + COMPARISONS_PER_TICK
        for name in list(self._due):
            runtime = self.runtimes[name]
            if runtime.due_at is not None and runtime.due_at <= self._sessions.clock and self._is_affordable(name):
                del self._due[name]
                runtime.due_at = None
                members += self._make(name, runtime)
                if members >= MEMBERS_PER_TICK or self.catalog.comparisons >= most:
                    return
        self._check_subscriptions(most)

    def on_topics_changed(self) -> None:
        """Topics came, went or grew: groups whose subscriptions mean other partitions than before get new targets."""
        self._unchecked |= dict.fromkeys(self.runtimes)
        self._check_subscriptions(self.catalog.comparisons + COMPARISONS_PER_TICK)

    def _check_subscriptions(self, most: int) -> None:
        """Checks groups until the catalog has made so many comparisons. `make_due` goes on with the others."""
        catalog = self.catalog
        while self._unchecked and catalog.comparisons < most:
            del self._unchecked[name := next(iter(self._unchecked))]
            group, runtime = self._result.state.groups.get(name), self.runtimes.get(name)
            if group is None or runtime is None or runtime.target is None or runtime.due_at is not None:
                continue
            if not self._is_affordable(name):
                continue
            values = {each: member.value for each, member in group.members.items()}
            if rebalance.subscribed_topics(values, catalog) != runtime.target.partition_counts:
                self.request(name)

    def _is_affordable(self, name: str) -> bool:
        """Returns whether a group's patterns can be matched quickly enough. If not, adds the group to `too_costly`."""
        if name not in self.too_costly and self._is_too_costly(name):
            self.too_costly[name] = None
        return name not in self.too_costly

    # How ---

    def _make(self, name: str, runtime: GroupRuntime) -> int:
        """Makes one group's target, and admits its waiting members. Returns the number of members, as its cost."""
        group = self._result.state.groups.get(name)
        joining, runtime.joining = runtime.joining, {}
        joined = {member: new_member(request) for member, (_, request) in joining.items()}
        known = {} if group is None else group.members
        values = {**{each: member.value for each, member in known.items()}, **joined}
        runtime.not_before = self._sessions.clock + REBALANCE_DELAY_MS + len(values) // MEMBERS_PER_DELAY_MS
        if not values:
            self.forget(name)
            return 1
        new = runtime.target is None
        runtime.target = target = rebalance.make_target(group, values, runtime.target, self.catalog)
        if new and not joining and group is not None and rebalance.is_reached(group, target):
            return len(values)  # nothing happened but that another node took over
        runtime.rebalances += 1
        self.rebalances += 1
        epoch = 1 if group is None else group.epoch + 1
        kept = group.classic_generation if group is not None and target.assignor == CLASSIC else None
        self._result.write(GroupRecord(GroupKey(name), GroupValue(epoch, target.assignor, classic_generation=kept)))
        group = self._result.state.groups[name]
        if target.assignor != CLASSIC:
            self._result.report(
                "group_assigned", group=name, epoch=epoch, assignor=target.assignor,
                members=len(values), partitions=len(target.by_partition),
            )  # fmt: skip
        for member in list(group.members.values()):
            self._reconcile(group, target, member)
        for each, (requester, request) in joining.items():
            self._add_member(group, target, each, joined[each], requester)
            self.session(group, group.members[each]).kafka_member = request.kafka_member
        return len(values)

    def _add_member(
        self, group: Group, target: TargetAssignment, name: str, joined: MemberValue, requester: Requester
    ) -> None:
        """Adds a new member with those partitions of its target that are free, and answers its request."""
        joined = msgspec.structs.replace(joined, epoch=group.epoch)
        value = rebalance.reconcile(group, target, Member(name, joined, {}, {}))
        self._result.write_member(group, name, value or joined)
        session = self._sessions.add(group.name, name, joined.session_timeout)
        self.send_assignment(requester, session, group, group.members[name])

    def _reconcile(self, group: Group, target: TargetAssignment, member: Member) -> None:
        """Writes a member's next step towards the target, if any. A waiting heartbeat is answered at once."""
        value = rebalance.reconcile(group, target, member)
        if value is None:
            return
        self._result.write_member(group, member.id, value)
        member = group.members[member.id]
        session = self.session(group, member)
        self.update_release_deadline(session, member)
        session.assignment_version += 1
        if session.pending is not None:
            requester, session.pending = session.pending.requester, None
            self.send_assignment(requester, session, group, member)

    def release(self, group: Group, member: Member, partitions: Collection[TopicIdPartition]) -> None:
        """A member has released partitions: they go to the members that are to have them."""
        if not partitions:
            return
        self._result.write_member(group, member.id, rebalance.without_released(member, partitions))
        member = group.members[member.id]
        self.update_release_deadline(self.session(group, member), member)
        self.reconcile_owners(group, partitions)

    def reconcile_owners(self, group: Group, free: Collection[TopicIdPartition]) -> None:
        """Partitions are free: the members that are to have them take their next step."""
        target = self.target(group.name)
        if target is None:
            return
        for name in dict.fromkeys(target.by_partition[each] for each in free if each in target.by_partition):
            if name in group.members:
                self._reconcile(group, target, group.members[name])

    def update_release_deadline(self, session: MemberSession, member: Member) -> None:
        """Starts a member's deadline if it has partitions to release, and otherwise clears it."""
        timeout = member.value.rebalance_timeout if member.releasing else None
        self._sessions.set_release_deadline(session, timeout)

    # Responses to members ---

    def session(self, group: Group, member: Member) -> MemberSession:
        """A member's session."""
        session = self._sessions.find(group.name, member.id)
        assert session is not None, "every member has a session"
        return session

    def send_assignment(self, requester: Requester, session: MemberSession, group: Group, member: Member) -> None:
        """An answer with the assignment."""
        reply = self.make_reply(group, member)
        reply.assignment = group_by_topic(member.assigned, self.catalog)
        session.sent_version = session.assignment_version
        self._result.answer(requester, reply)

    def answer_pending(self, session: MemberSession, group: Group, member: Member) -> None:
        """Answers a held heartbeat without news."""
        if session.pending is not None:
            self._result.answer(session.pending.requester, self.make_reply(group, member))
            session.pending = None

    def make_reply(self, group: Group, member: Member) -> GroupHeartbeatReply:
        """An answer without an assignment."""
        return GroupHeartbeatReply(
            member_epoch=member.epoch,
            group_epoch=group.epoch,
            heartbeat_interval=min(HEARTBEAT_MS, member.value.session_timeout // 4),
            spare=self._is_spare(group, member),
        )

    def _is_spare(self, group: Group, member: Member) -> bool:
        """Returns whether a member has no partitions only because others get them all, and not for a missing topic."""
        target, topics = self.target(group.name), member.value.subscribed_topics
        if (
            target is None
            or self.is_due(group.name)
            or group.name in self.too_costly
            or target.by_member.get(member.id)
        ):
            return False
        known = {self.catalog.by_id[each].name for each in self.catalog.matching(topics)}
        there = bool(known) and all("*" in topic or topic in known for topic in topics)
        return there and not (member.assigned or member.releasing)


def new_member(request: GroupHeartbeat) -> MemberValue:
    """The record of a new member, which has no partitions yet."""
    return with_subscription(request, MemberValue(0, []))


def with_subscription(request: GroupHeartbeat, value: MemberValue) -> MemberValue:
    """A member's record with what a heartbeat that has topics says of it."""
    return msgspec.structs.replace(
        value, subscribed_topics=request.subscribed_topics, client_id=request.client_id, assignor=request.assignor,
        rack=request.rack, session_timeout=request.session_timeout,
        rebalance_timeout=request.rebalance_timeout, instance_id=request.instance_id,
    )  # fmt: skip
