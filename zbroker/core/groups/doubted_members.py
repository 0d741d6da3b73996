"""Sends Kafka's consumers back to their committed offsets when the cluster may have started from disk images.

A cluster that starts from images has lost its newest records, and gives their offsets to new ones. A consumer that kept
running may have read up to offset 120, while the log now ends at 100. It would skip the next 20 records unnoticed.
zbroker's consumers detect that by the leader epoch of their position. The positions of Kafka's consumers have no leader
epochs.

The nodes cannot tell a start from images from a start after a power cut. So after a crash of all nodes, the coordinator
removes Kafka's consumers from their groups. A member that is removed drops its positions, cannot commit them, and joins
again. zbroker's consumers stay. Kafka Connect's workers stay too: they have no positions, and Connect pauses a lost
worker's tasks for minutes.
"""

from __future__ import annotations

import re
from collections.abc import Callable

from zbroker.core.groups import classic
from zbroker.core.groups.coordinator_result import CoordinatorResult
from zbroker.core.groups.records import GroupKey, GroupRecord, GroupValue
from zbroker.core.groups.sessions import MemberSession, Sessions
from zbroker.core.groups.state import GroupsState
from zbroker.protocol.messages import CommitOffsets, GroupHeartbeat

REASON = "all nodes have crashed, so Kafka's consumers return to their committed offsets"
KAFKA_MEMBER_ID = re.compile(r"[A-Za-z0-9+/_-]{22}(==)?")
"""A UUID in base64, as Kafka's clients make their ids. zbroker's consumers use 32 hexadecimal digits."""


class DoubtedMembers:
    """The members from before the crash.

    A later coordinator does not know of the crash, so members that the records show to be Kafka's are removed at once.
    For the other members, their next requests decide.
    """

    def __init__(
        self,
        state: GroupsState,
        result: CoordinatorResult,
        sessions: Sessions,
        expel: Callable[[MemberSession, str, int], None],
    ) -> None:
        self._state = state
        self._result = result
        self._sessions = sessions
        self._expel = expel
        groups = state.groups.values()
        self._members = {(group.name, member) for group in groups for member in group.members}
        self._classic = [group.name for group in groups if classic.may_have_positions(group)]
        self._with_kafka_ids = sorted(key for key in self._members if KAFKA_MEMBER_ID.fullmatch(key[1]))

    def remove_recognized(self, run_time: int) -> None:
        """Removes the members with Kafka's ids, and classic consumers, as soon as records can be written."""
        while self._with_kafka_ids and self._result.refusal is None:
            key = self._with_kafka_ids.pop()
            self._members.discard(key)
            self._remove(*key, run_time)
        while self._classic and self._result.refusal is None:
            group = self._state.groups.get(self._classic.pop())
            if group is None:
                continue
            value = GroupValue(group.epoch, group.assignor, group.empty_since)
            self._result.write(GroupRecord(GroupKey(group.name), value))
            for member in list(group.members):
                self._remove(group.name, member, run_time)

    def before_request(self, request: GroupHeartbeat | CommitOffsets, run_time: int) -> None:
        """Removes a request's member if its positions cannot be checked. Raises the result's `refusal`."""
        self.remove_recognized(run_time)
        if (request.group, request.member_id) not in self._members:
            return
        if _is_kafkas(request):
            self._result.check_writable()
            self._remove(request.group, request.member_id, run_time)
        elif isinstance(request, CommitOffsets):
            return  # only a heartbeat proves that the member is not Kafka's
        self._members.remove((request.group, request.member_id))

    def _remove(self, group: str, member: str, run_time: int) -> None:
        session = self._sessions.find(group, member)
        if session is not None:
            self._expel(session, REASON, run_time)


def _is_kafkas(request: GroupHeartbeat | CommitOffsets) -> bool:
    if isinstance(request, GroupHeartbeat):
        return request.kafka_member is not None
    # zbroker's consumers number their commits. Offsets in a transaction are left to the transaction's coordinator.
    return request.commit_number < 0 and not request.transaction
