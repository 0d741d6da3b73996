"""What must be true of consumer groups inside a simulated cluster at every step: the rule `group-safety`.

Owns what coordinators have promised: positions that they answered as committed. Compares them with what is answered
later, and looks at every coordinator's state for a partition with two owners. Never changes anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec

from zbroker.client.consumer.offset_committer import OffsetCommit
from zbroker.client.records import TopicPartition
from zbroker.core.broker.interfaces import RequestContext
from zbroker.core.groups.state import Group, GroupsState
from zbroker.errors import ZBrokerError
from zbroker.protocol import frames as wire
from zbroker.protocol.messages import (
    CommitOffsets,
    CommitOffsetsReply,
    ErrorReply,
    FetchOffsets,
    FetchOffsetsReply,
    GroupHeartbeatReply,
    GroupOffset,
    Reply,
)
from zbroker.testing.simulator.cluster import Observer, SimulatedCluster
from zbroker.testing.simulator.errors import InvariantViolated

Place = tuple[str, str, int]
"""A group, a topic's id, and a partition."""
CommitAttempt = tuple[str, int, TopicPartition]
"""A member's id, the number of its commit, and one of the partitions in it."""


class GroupObserver(Observer):
    """Checks the consumer groups of a cluster.

    Attributes:
        promised: the furthest position that was answered as committed.
        checks: how many comparisons were made.
        on_commit: told of each position that was answered as committed: group, topic id, partition, offset.
    """

    def __init__(
        self,
        lost_from: Callable[[str, int], int | None],
        is_gone: Callable[[Any, str], bool],
    ) -> None:
        """
        Args:
            lost_from: from which offset on an unclean election may have lost a partition's records, None where there
                was none: who read them goes back, no further than that.
            is_gone: whether a topic is deleted, as far as a process or anybody else knows: its positions went with it.
        """
        self.promised: dict[Place, int] = {}
        self.on_commit: Callable[[str, str, int, int], None] = lambda *_: None
        self._lost_from = lost_from
        self._is_gone = is_gone
        self.checks = {"group-safety positions": 0, "group-safety owners": 0, "group-safety refusals": 0}
        self._carried_out: dict[CommitAttempt, str] = {}
        """Commits that a process answered as done. The answer may have been lost."""
        self._topics: dict[CommitAttempt, tuple[Any, str]] = {}
        """The process that answered each commit, and the topic's id."""
        self._refused: dict[CommitAttempt, str] = {}
        """Commits that failed, by the answer of a node or of the member's own client."""
        self._newest: dict[str, int] = {}
        """The number of each member's newest commit that has reached a node."""
        self._commits: dict[tuple[str, int, bytes, int], CommitOffsets] = {}
        self._fetches: dict[tuple[str, int, bytes, int], tuple[str, dict[Place, int]]] = {}

    def on_request(self, process: Any, route: bytes, head: bytes) -> None:
        """See `Observer`."""
        if b"offsets" not in head:
            return
        try:
            request = wire.decode_request(head)
        except Exception:  # what is malformed is the broker's to refuse
            return
        key = (process.name, process.incarnation, route, request.id)
        if isinstance(request, CommitOffsets) and not request.transaction:
            self._commits[key] = request
            self._newest[request.member_id] = max(self._newest.get(request.member_id, -1), request.commit_number)
        elif isinstance(request, FetchOffsets):
            known = {place: at for place, at in self.promised.items() if place[0] == request.group}
            self._fetches[key] = (request.group, known)

    def on_reply(self, process: Any, to: RequestContext, message: Reply, body: Any) -> None:
        """See `Observer`."""
        key = (process.name, process.incarnation, to.client, to.id)
        if isinstance(message, CommitOffsetsReply):
            request = self._commits.pop(key, None)
            if request is not None:
                self._promise(request, message.refused)
                self._note_answer(process, request, message.refused)
        elif isinstance(message, ErrorReply):
            request = self._commits.pop(key, None)
            if request is not None and message.hint == "give_up" and not message.outcome_unknown:
                self._note_answer(process, request, request.offsets)
        elif isinstance(message, FetchOffsetsReply):
            asked = self._fetches.pop(key, None)
            if asked is not None:
                self._check_positions(process, *asked, message.offsets)
        elif isinstance(message, GroupHeartbeatReply):
            self._check_owners(process)

    def _promise(self, request: CommitOffsets, refused: list[GroupOffset]) -> None:
        left_out = {(each.topic_id, each.partition) for each in refused}
        for each in request.offsets:
            if (each.topic_id, each.partition) not in left_out:
                place = (request.group, each.topic_id, each.partition)
                self.promised[place] = max(self.promised.get(place, -1), each.offset)
                self.on_commit(request.group, each.topic_id, each.partition, each.offset)

    def _note_answer(self, process: Any, request: CommitOffsets, refused: list[GroupOffset]) -> None:
        left_out = {(each.topic, each.partition) for each in refused}
        for each in request.offsets if request.commit_number >= 0 else ():
            place = TopicPartition(each.topic, each.partition)
            attempt = request.member_id, request.commit_number, place
            if place in left_out and request.commit_number < self._newest[request.member_id]:
                continue  # a late copy: a member sends one commit at a time, so nobody waits for this answer
            if place in left_out and self._is_gone(process, each.topic_id):
                continue  # a topic that is deleted takes its positions along
            answers = self._refused if place in left_out else self._carried_out
            answers[attempt] = process.name
            self._topics[attempt] = process, each.topic_id
            self._check_refusal(attempt)

    def on_commit_refused(self, commit: OffsetCommit, error: ZBrokerError) -> None:
        """An application was told that its commit failed. Unless the outcome is unknown, it must not take effect."""
        if error.outcome_unknown or not commit.member_id:
            return
        named = error.details.get("partitions")
        places = commit.positions if named is None else [TopicPartition(*each) for each in named]
        for place in places:
            attempt = commit.member_id, commit.number, place
            topic = self._topics.get(attempt)
            if topic is not None and self._is_gone(*topic):
                continue  # a topic that is deleted takes its positions along
            self._refused[attempt] = f"the member's client ({type(error).__name__})"
            self._check_refusal(attempt)

    def _check_refusal(self, attempt: CommitAttempt) -> None:
        self.checks["group-safety refusals"] += 1
        if attempt in self._refused and attempt in self._carried_out:
            member, number, place = attempt
            raise InvariantViolated(
                f"group-safety: commit {number} of {member} was refused by {self._refused[attempt]}, and "
                f"{self._carried_out[attempt]} has committed its position in {place.topic}/{place.partition}"
            )

    def _check_positions(self, process: Any, group: str, known: dict[Place, int], offsets: list[GroupOffset]) -> None:
        for each in offsets:
            self.checks["group-safety positions"] += 1
            promised = known.get((group, each.topic_id, each.partition), -1)
            lost_from = self._lost_from(each.topic_id, each.partition)
            least = promised if lost_from is None else min(promised, lost_from)
            if each.offset < least and not self._is_gone(process, each.topic_id):
                raise InvariantViolated(
                    f"group-safety: {process.name} says that group {group} is at {each.offset} of "
                    f"{each.topic}/{each.partition}, and {least} was answered as committed"
                )

    def _check_owners(self, process: Any) -> None:
        for shard in process.broker.groups.shards():
            for group in shard.state.groups.values() if shard.coordinator is not None else ():
                self.checks["group-safety owners"] += 1
                check_owners(process.name, group)


def check_owners(node: str, group: Group) -> None:
    """Checks that each partition has at most one owner, and that the index names it."""
    owners: dict[tuple[str, int], str] = {}
    for name, member in group.members.items():
        for partition in (*member.assigned, *member.releasing):
            other = owners.setdefault(partition, name)
            if other != name:
                raise InvariantViolated(f"group-safety: at {node} {partition} is {other}'s and {name}'s")
    if owners != group.owners:
        raise InvariantViolated(f"group-safety: at {node} the holders of {group.name} are not its members'")


def find_state_differences(cluster: SimulatedCluster) -> list[str]:
    """Nodes whose state of the groups differs from the others' at rest, so that a fail-over would change it."""
    found: list[str] = []
    states: dict[int, tuple[str, Any]] = {}
    for machine in cluster.up:
        for shard in machine.broker.groups.shards():
            number, state = shard.partition.number, to_plain_data(shard.state)
            first = states.setdefault(number, (machine.name, state))
            if first[1] != state:
                found.append(
                    f"group-safety: the groups of partition {number} differ between {first[0]} and {machine.name}"
                )
    return found


def to_plain_data(state: GroupsState) -> Any:
    """A state as plain data that can be compared."""
    return {
        name: msgspec.to_builtins(
            (
                group.has_record, group.epoch, group.assignor, group.empty_since, sorted(group.instances.items()),
                [(each, member.value) for each, member in sorted(group.members.items())],
                sorted((topic, sorted(positions.items())) for topic, positions in group.offsets.items()),
                sorted((place, sorted(pending.items())) for place, pending in group.pending.items()),
            )
        )
        for name, group in sorted(state.groups.items())
    }  # fmt: skip
