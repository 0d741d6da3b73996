"""One group of Kafka's classic protocol: all members join, their leader assigns, and all fetch their assignments.

Pure: the caller passes in the time, in seconds. A request that has to wait brings a function for its response.

=================== ============================================= =================== ================================
state               on                                            next                effect
=================== ============================================= =================== ================================
Empty               a member joins                                PreparingRebalance  others get `INITIAL_DELAY`
Empty               it is taken over from another gateway         Stable              its members go on
Empty               the same, during a rebalance                  PreparingRebalance  its members commit, and join again
PreparingRebalance  all have joined, or the rebalance times out   CompletingRebalance a new generation without the late
PreparingRebalance  static members are late                       CompletingRebalance they stay, and get their share
PreparingRebalance  the last member is gone                       Empty
CompletingRebalance the leader brings the assignments             Stable              members get theirs
CompletingRebalance a member joins, changes or is gone            PreparingRebalance  those that wait must join again
CompletingRebalance the leader is late                            PreparingRebalance  the leader is removed
Stable              a member joins, changes or is gone            PreparingRebalance  heartbeats tell the others
Stable              the leader joins again                        PreparingRebalance  it may have seen new partitions
Stable              a static member is back with the same topics  Stable              it gets its former assignment
Stable              after a takeover, a member joins or syncs     PreparingRebalance  its assignment is not known here
=================== ============================================= =================== ================================
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, Literal

import msgspec

from zbroker.gateways.kafka.errors import Code, KafkaError

State = Literal["Empty", "PreparingRebalance", "CompletingRebalance", "Stable"]
Respond = Callable[[dict[str, Any]], None]

INITIAL_DELAY = 0.1
MEMBERS_MAX = 1000
TAKEOVER_TIMEOUTS = 10.0, 300.0
"""The session timeout and the rebalance timeout of members that are taken over from another gateway.

Only that gateway knew the members' own timeouts. The second number is Kafka's default.
"""
RESUMED_SESSION_TIMEOUT = 45.0
"""The session timeout of such a member once it has sent a heartbeat to the stable group here.

It may hold for good, since the member need not join again. It is Kafka's default.
"""


class Join(msgspec.Struct, frozen=True, kw_only=True):
    """What a member says when it joins.

    Attributes:
        protocols: its metadata for each assignor that it knows, the preferred one first. Empty after a takeover.
        topics: the subscription in the metadata; None if they are not a consumer's.
    """

    member_id: str = ""
    instance_id: str | None = None
    protocol_type: str
    protocols: dict[str, bytes]
    topics: frozenset[str] | None = None
    session_timeout: float
    rebalance_timeout: float
    client_id: str = ""
    host: str = ""
    version: int = 9

    @property
    def size(self) -> int:
        """About how many bytes its metadata take in memory."""
        return 2 * sum(len(name) + len(data) for name, data in self.protocols.items()) + 100 * len(self.topics or ())


class Member(msgspec.Struct, eq=False):
    """A member. `waiting` answers its JoinGroup while the group prepares, and its SyncGroup afterwards."""

    id: str
    join: Join
    heard_at: float
    assignment: bytes = b""
    waiting: Respond | None = None

    @property
    def may_be_absent(self) -> bool:
        """Whether it keeps its share through a rebalance that it misses (KIP-345), which takes its subscription."""
        return self.join.instance_id is not None and bool(self.join.protocols)

    def answer(self, response: dict[str, Any], now: float) -> None:
        """Answers the request that waits, if there is one. The session did not run meanwhile."""
        respond, self.waiting = self.waiting, None
        if respond is not None:
            self.heard_at = now
            respond({"member_id": self.id, **response})


class ClassicGroup:
    """See the module. A request that is refused at once raises `KafkaError`."""

    def __init__(self) -> None:
        self.state: State = "Empty"
        self.generation = 0
        self.members: dict[str, Member] = {}
        self.protocol_type = self.protocol = self.leader = ""
        self._invited: dict[str, float] = {}
        """Until when the ids that were given out can join (KIP-394). No rebalance waits for them."""
        self._not_before = self._deadline = 0.0
        self._taken_generation: int | None = None

    @property
    def is_unused(self) -> bool:
        """Whether nobody is a member, or about to become one."""
        return not self.members and not self._invited

    @property
    def is_taken_over(self) -> bool:
        """Whether the generation is another gateway's, so that its protocol and its assignments are unknown."""
        return self.generation == self._taken_generation

    def take_over(self, generation: int, members: dict[str, str], now: float, protocol_type: str = "") -> None:
        """Goes on with the members of another gateway: by id, the name of a static one or else nothing.

        An empty id among them says that the group was in a rebalance. Otherwise they keep their partitions, since a
        member that joins again drops its positions. No later generation can own these partitions: a gateway has each
        generation kept before it gives out its assignments. `protocol_type` is empty if the nodes have not kept it.
        """
        session, rebalance = TAKEOVER_TIMEOUTS
        self.generation = self._taken_generation = generation
        self.protocol_type = protocol_type
        self.protocol = self.leader = ""
        for member_id, instance_id in members.items():
            join = Join(
                member_id=member_id, instance_id=instance_id or None, protocol_type="", protocols={},
                session_timeout=session, rebalance_timeout=rebalance,
            )  # fmt: skip
            self.members[member_id] = Member(member_id, join, now)
        if self.members.pop("", None) is None:
            self.state = "Stable"
        else:
            self._prepare(now)

    def join(self, join: Join, new_id: str, respond: Respond, now: float) -> None:
        """JoinGroup. `new_id` is for a member that has none."""
        self._check_protocols(join)
        self.protocol_type = join.protocol_type
        former = self._by_instance(join.instance_id)
        if not join.member_id and former is not None:
            member, is_same = self._replace(former, join, new_id, now)
        elif not join.member_id or (join.member_id in self._invited and former is None):
            member, is_same = self._add(join, new_id, now), False
        else:
            member = self._find(join.member_id, join.instance_id)
            is_same = member.join.protocols == join.protocols and (self.state, self.leader) != ("Stable", member.id)
        member.answer({"error_code": Code.REBALANCE_IN_PROGRESS}, now)
        member.join, member.heard_at = join, now
        if is_same and self.state != "PreparingRebalance" and not self.is_taken_over:
            respond(self._join_response(member))
            return
        self._prepare(now)
        member.waiting = respond
        self._complete_join(now)

    def heartbeat(self, member_id: str, instance_id: str | None, generation: int, now: float) -> Member:
        """Renews the session of a member of the present generation, and returns the member."""
        member = self._find(member_id, instance_id)
        if generation != self.generation:
            raise KafkaError(Code.ILLEGAL_GENERATION)
        member.heard_at = now
        if self.is_taken_over and self.state == "Stable":
            member.join = msgspec.structs.replace(member.join, session_timeout=RESUMED_SESSION_TIMEOUT)
        return member

    def refuse_in(self, state: State) -> None:
        """Tells a member of the rebalance if the group is in this state."""
        if self.state == state:
            raise KafkaError(Code.REBALANCE_IN_PROGRESS)

    def sync(self, member: Member, assignments: dict[str, bytes], respond: Respond, now: float) -> None:
        """SyncGroup of a member that has passed `heartbeat`."""
        if self.is_taken_over:
            self._prepare(now)
        self.refuse_in("PreparingRebalance")
        member.answer({"error_code": Code.REBALANCE_IN_PROGRESS}, now)
        member.waiting = respond
        if self.state == "CompletingRebalance" and member.id == self.leader:
            self.state = "Stable"
            for assignee in self.members.values():
                assignee.assignment = assignments.get(assignee.id, b"")
        if self.state == "Stable":
            for assignee in self.members.values():
                assignee.answer({**self._protocol_fields(), "assignment": assignee.assignment}, now)

    def leave(self, member_id: str, instance_id: str | None, now: float) -> None:
        """LeaveGroup. An administrator names a static member by its instance alone."""
        if self._invited.pop(member_id, None) is None:
            named = None if member_id else self._by_instance(instance_id)
            self._remove([named or self._find(member_id, instance_id)], now)

    def on_tick(self, now: float) -> None:
        """Removes the members that are silent or late."""
        self._invited = {name: until for name, until in self._invited.items() if now < until}
        is_overdue = self.state != "Stable" and now >= self._deadline

        def is_out(member: Member) -> bool:
            is_spared = member.may_be_absent and self.state == "PreparingRebalance"
            return (is_overdue and not is_spared) or now >= member.heard_at + member.join.session_timeout

        self._remove([member for member in self.members.values() if member.waiting is None and is_out(member)], now)

    def abandon(self, now: float) -> None:
        """This gateway no longer coordinates the group."""
        for member in self.members.values():
            member.answer({"error_code": Code.NOT_COORDINATOR}, now)
        self._invited.clear()
        self._remove(list(self.members.values()), now)

    def _check_protocols(self, join: Join) -> None:
        itself = self.members.get(join.member_id) or self._by_instance(join.instance_id)
        others = [member.join for member in self.members.values() if member is not itself]
        common = set(join.protocols).intersection(*(other.protocols for other in others if other.protocols))
        if not join.protocol_type or not common or (others and self.protocol_type not in ("", join.protocol_type)):
            raise KafkaError(Code.INCONSISTENT_GROUP_PROTOCOL, "the member has no assignor in common with the others")

    def _by_instance(self, instance_id: str | None) -> Member | None:
        if instance_id is None:
            return None
        return next((member for member in self.members.values() if member.join.instance_id == instance_id), None)

    def _find(self, member_id: str, instance_id: str | None) -> Member:
        member = self.members.get(member_id)
        if member is not None and instance_id in (None, member.join.instance_id):
            return member
        raise KafkaError(Code.FENCED_INSTANCE_ID if self._by_instance(instance_id) else Code.UNKNOWN_MEMBER_ID)

    def _add(self, join: Join, new_id: str, now: float) -> Member:
        if len(self.members) >= MEMBERS_MAX:
            raise KafkaError(Code.GROUP_MAX_SIZE_REACHED, f"a classic group has at most {MEMBERS_MAX} members")
        if not join.member_id and join.instance_id is None and join.version >= 4:
            if len(self._invited) >= MEMBERS_MAX:
                del self._invited[next(iter(self._invited))]
            self._invited[new_id] = now + join.session_timeout
            raise KafkaError(Code.MEMBER_ID_REQUIRED, member_id=new_id)
        self._invited.pop(join.member_id, None)
        member = Member(join.member_id or new_id, join, now)
        self.members[member.id] = member
        return member

    def _replace(self, former: Member, join: Join, new_id: str, now: float) -> tuple[Member, bool]:
        """A static member has restarted. Returns it, and whether its assignment still fits."""
        del self.members[former.id]
        former.answer({"error_code": Code.FENCED_INSTANCE_ID}, now)
        member = self.members[new_id] = Member(new_id, join, now, former.assignment)
        if self.leader == former.id:
            self.leader = new_id
        # The metadata as a whole differ after a restart: they also say what the member owns.
        return member, self.state == "Stable" and self.protocol in join.protocols and join.topics == former.join.topics

    def _remove(self, members: list[Member], now: float) -> None:
        for member in members:
            del self.members[member.id]
            member.answer({"error_code": Code.UNKNOWN_MEMBER_ID}, now)
        if members:
            self._prepare(now)
        self._complete_join(now)

    def _prepare(self, now: float) -> None:
        if self.state != "PreparingRebalance":
            for member in self.members.values():
                member.answer({"error_code": Code.REBALANCE_IN_PROGRESS}, now)
            self._not_before = now + INITIAL_DELAY if self.state == "Empty" else now
            self._begin("PreparingRebalance", now)

    def _begin(self, state: State, now: float) -> None:
        self.state = state
        self._deadline = now + max((member.join.rebalance_timeout for member in self.members.values()), default=0.0)

    def _complete_join(self, now: float) -> None:
        members = self.members.values()
        if not members:
            self.state = "Empty"
        if self.state != "PreparingRebalance" or now < self._not_before:
            return
        joined = [member.id for member in members if member.waiting]
        is_overdue = now >= self._deadline
        if not joined or not all(member.waiting or (is_overdue and member.may_be_absent) for member in members):
            return
        self._begin("CompletingRebalance", now)
        self.generation += 1
        self.leader = self.leader if self.leader in joined else joined[0]
        common = set.intersection(*(set(member.join.protocols) for member in members))
        votes = Counter(next(name for name in member.join.protocols if name in common) for member in members)
        self.protocol = votes.most_common(1)[0][0]
        for member in members:
            member.answer(self._join_response(member), now)

    def _protocol_fields(self) -> dict[str, Any]:
        return {"protocol_type": self.protocol_type, "protocol_name": self.protocol}

    def _join_response(self, member: Member) -> dict[str, Any]:
        response = {**self._protocol_fields(), "generation_id": self.generation, "member_id": member.id}
        if member.id != self.leader:
            return response | {"leader": self.leader}
        if self.state == "Stable" and member.join.version < 9:
            return response | {"leader": "former"}  # before KIP-814, nothing else keeps a leader from assigning
        members = [
            {
                "member_id": joined.id,
                "group_instance_id": joined.join.instance_id,
                "metadata": joined.join.protocols[self.protocol],
            }
            for joined in self.members.values()
        ]
        return response | {"leader": self.leader, "members": members, "skip_assignment": self.state == "Stable"}
