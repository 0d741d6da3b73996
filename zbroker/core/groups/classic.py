"""Lets a Kafka gateway run a group of Kafka's classic protocol, whose members assign the partitions themselves.

zbroker's coordinator does not speak that protocol, so a gateway runs its joins and syncs. Two gateways must not do that
for the same group, or two consumers would read one partition. So the gateway *holds* the group: it joins as the only
member, a static one with the assignor `classic`. It is given no partitions, and may commit offsets in any. Nobody else
can join meanwhile, and a gateway whose session has ended commits nothing.

The group's record keeps the ids and the generation (Kafka's rebalance counter) of the consumers behind the gateway. So
if the gateway fails, they can go on at the next one without a rebalance.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import chain
from typing import Literal

from zbroker.core.groups.records import MemberValue
from zbroker.core.groups.sessions import Sessions
from zbroker.core.groups.state import Group, Member
from zbroker.errors import GroupNotEmpty, InvalidRequest
from zbroker.protocol.messages import ClassicGeneration, GroupHeartbeat, GroupMember

CLASSIC = "classic"
CONNECT = "connect"
"""The protocol type of Kafka Connect's workers."""


def check_join(request: GroupHeartbeat, group: Group | None, joining: Iterable[GroupHeartbeat]) -> None:
    """Raises `GroupNotEmpty` if a gateway would share a group. `details["gateway"]` names the one that holds it."""
    if request.assignor == CLASSIC and request.instance_id is None:
        raise InvalidRequest("instance_id: found nil, expected the gateway's name with the assignor classic")
    members = () if group is None else (member.value for member in group.members.values())
    others: Iterable[MemberValue | GroupHeartbeat] = chain(members, joining)
    other = next(iter(others), None)  # a gateway is alone, so one of them tells
    if other is None or CLASSIC not in (request.assignor, other.assignor):
        return
    if request.assignor != other.assignor:
        raise GroupNotEmpty(
            f"group {request.group!r} cannot mix Kafka's classic protocol with other members; set "
            "group.protocol=consumer in Kafka's consumers, or stop the present members first"
        )
    if request.instance_id != other.instance_id:
        raise GroupNotEmpty(f"the gateway {other.instance_id} holds group {request.group!r}", gateway=other.instance_id)


def check_same_protocol(request: GroupHeartbeat, member: Member) -> None:
    """Raises `InvalidRequest` if a member would become a gateway, or a gateway a member."""
    if request.subscribed_topics and (request.assignor == CLASSIC) != (member.value.assignor == CLASSIC):
        raise InvalidRequest("assignor: a member cannot change to or from classic; leave the group first")


def gateway_of(group: Group) -> str:
    """The name of the gateway that holds a group; empty if none does."""
    member = next(iter(group.members.values()), None)
    return member.value.instance_id or "" if member is not None and member.value.assignor == CLASSIC else ""


def members_of(group: Group, sessions: Sessions) -> list[GroupMember]:
    """The members that a group's gateway has last named; none for other groups."""
    session = sessions.find(group.name, next(iter(group.members), ""))
    return [] if session is None else session.classic_members or []


def generation_of(members: list[GroupMember], protocol_type: str = "") -> ClassicGeneration | None:
    """Returns what the group's record keeps of the members that a gateway names; None if it keeps nothing.

    A gateway that has shortened the members' ids names no generation, and nothing is kept then.

    During a rebalance, an empty id is kept too: the members may not have heard yet that one of them is gone, and nobody
    would read its partitions if they went on. A gateway that does not know this sign takes it for a silent member.
    """
    if not members or members[0].member_epoch <= 0:
        return None
    kept = {each.member_id: each.instance_id or "" for each in members}
    if state_of(members) != "stable":
        kept[""] = ""
    return ClassicGeneration(members[0].member_epoch, kept, protocol_type)


def may_have_positions(group: Group) -> bool:
    """Returns whether a group has classic members that may read partitions. Connect's workers only share out tasks."""
    if group.classic_generation is None:
        return bool(gateway_of(group))
    return group.classic_generation.protocol_type != CONNECT


def state_of(members: list[GroupMember]) -> Literal["stable", "assigning"]:
    """The state of a group with these classic members."""
    return "stable" if all(member.state == "stable" for member in members) else "assigning"
