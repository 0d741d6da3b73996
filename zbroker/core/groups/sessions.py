"""Keeps the deadlines of a coordinator's members: for their sessions, their waiting heartbeats, and their releases.

A member that sends no heartbeat for its session timeout is removed, so that others get its partitions. So is one that
does not release a revoked partition in time. A heartbeat without news is *held* unanswered for a while, so that the
member hears of a new assignment at once.

None of this is stored. A new coordinator starts as if it had just heard every member, and had told them nothing.
Sessions have a clock of their own, which stands still while the node does: a node that was frozen does not expel
members for heartbeats that it could not receive. A member counts its session too, from when it sent its heartbeat. So
the session never ends here before it has ended for the member.

A member sends its next heartbeat once it has an answer, and answers wait for the disks. That wait is not the member's
silence: a session lasts while an answer is owed, and for at least half of its timeout afterwards.

This module only says which deadlines have passed, and the coordinator acts on them. The deadlines are in heaps, so a
tick does not look at every member.
"""

from __future__ import annotations

import heapq
import itertools
from collections.abc import Iterator
from typing import Any

import msgspec

from zbroker.protocol.messages import GroupMember, KafkaMember
from zbroker.shared.topics import TopicIdPartition

CLOCK_STEP_MAX_MS = 1000
"""Ms by which the clock advances at most from one reading to the next."""


class PendingHeartbeat(msgspec.Struct):
    """A heartbeat that is held until there is news, or until its deadline."""

    requester: Any
    deadline: int


class MemberSession(msgspec.Struct):
    """What the coordinator knows of one member's session.

    Attributes:
        heard_at: when its last heartbeat came, by the clock of `Sessions`.
        timeout: its session timeout, ms.
        pending: its heartbeat that waits.
        assignment_version: counts the changes of its assignment.
        sent_version: the version in the last response to it, -1 before the first.
        reported_owned: what it last said to own, None where it has not.
        release_deadline: when it must have released what it is to, None where there is nothing.
        is_restarting: it left for a restart that keeps its place.
        is_removed: the member is removed; entries in queues that point here are stale.
        classic_members: for a Kafka gateway, the members that it stands for; None until it has named them.
        kafka_member: as in its last heartbeat.
        owed_answers: how many answers to its heartbeats are decided, but not sent yet.
        answered_at: when the last of these answers was sent.
    """

    group: str
    member: str
    heard_at: int
    timeout: int
    pending: PendingHeartbeat | None = None
    assignment_version: int = 0
    sent_version: int = -1
    reported_owned: frozenset[TopicIdPartition] | None = None
    release_deadline: int | None = None
    is_restarting: bool = False
    is_removed: bool = False
    classic_members: list[GroupMember] | None = None
    kafka_member: KafkaMember | None = None
    owed_answers: int = 0
    answered_at: int = 0


class Sessions:
    """All sessions of one coordinator.

    Attributes:
        clock: ms; see the module.
    """

    def __init__(self, now: int) -> None:
        self.clock = 0
        self._last = now
        self._by_member: dict[tuple[str, str], MemberSession] = {}
        self._owed: dict[Any, MemberSession] = {}
        self._order = itertools.count()
        self._ends: list[tuple[int, int, MemberSession]] = []
        """A heap of the times at which to check whether a session has ended. `expired` renews its entries."""
        self._waits: list[tuple[int, int, MemberSession, PendingHeartbeat]] = []
        self._releases: list[tuple[int, int, MemberSession]] = []

    def advance(self, now: int) -> None:
        """Advances the sessions' clock to a monotonic time, but by `CLOCK_STEP_MAX_MS` at most."""
        self.clock += min(max(0, now - self._last), CLOCK_STEP_MAX_MS)
        self._last = max(now, self._last)

    def find(self, group: str, member: str) -> MemberSession | None:
        """A member's session."""
        return self._by_member.get((group, member))

    def add(self, group: str, member: str, timeout: int) -> MemberSession:
        """A member is in, and was heard now."""
        self.remove(group, member)
        session = MemberSession(group, member, self.clock, timeout)
        self._by_member[group, member] = session
        heapq.heappush(self._ends, (self.clock + timeout, next(self._order), session))
        return session

    def remove(self, group: str, member: str) -> MemberSession | None:
        """A member is out."""
        session = self._by_member.pop((group, member), None)
        if session is not None:
            session.is_removed = True
        return session

    def take_waiting(self) -> list[Any]:
        """Takes out all requests that are held."""
        waiting: list[Any] = []
        for session in self._by_member.values():
            if session.pending is not None:
                waiting.append(session.pending.requester)
                session.pending = None
        return waiting

    def __len__(self) -> int:
        return len(self._by_member)

    def on_heartbeat(self, session: MemberSession, timeout: int) -> None:
        """A heartbeat came."""
        session.heard_at = self.clock
        session.is_restarting = False
        if timeout < session.timeout:
            heapq.heappush(self._ends, (self.clock + timeout, next(self._order), session))
        session.timeout = timeout

    def hold_heartbeat(self, session: MemberSession, requester: Any, wait: int) -> None:
        """Keeps a heartbeat unanswered until there is news for its member, or for `wait` ms."""
        session.pending = PendingHeartbeat(requester, self.clock + wait)
        heapq.heappush(self._waits, (session.pending.deadline, next(self._order), session, session.pending))

    def on_answer_decided(self, requester: Any, group: str, member: str) -> None:
        """Notes that the answer to a heartbeat waits for a commit, until `on_answer_sent`."""
        if (session := self.find(group, member)) is not None:
            self._owed[requester] = session
            session.owed_answers += 1

    def on_answer_sent(self, requester: Any) -> None:
        """Notes that a request has got its answer, or an error instead."""
        if (session := self._owed.pop(requester, None)) is not None:
            session.owed_answers -= 1
            session.answered_at = self.clock

    def set_release_deadline(self, session: MemberSession, timeout: int | None) -> None:
        """Gives a member `timeout` ms to release its revoked partitions, unless it has a deadline. None clears it."""
        if timeout is None:
            session.release_deadline = None
        elif session.release_deadline is None:
            session.release_deadline = self.clock + timeout
            heapq.heappush(self._releases, (session.release_deadline, next(self._order), session))

    def expired_waits(self) -> Iterator[MemberSession]:
        """Sessions whose heartbeat has waited for as long as it may."""
        while self._waits and self._waits[0][0] <= self.clock:
            _, _, session, held = heapq.heappop(self._waits)
            if session.pending is held and not session.is_removed:
                yield session

    def expired(self) -> Iterator[MemberSession]:
        """Yields the sessions that have timed out, each once. The caller removes them."""
        while self._ends and self._ends[0][0] <= self.clock:
            _, _, session = heapq.heappop(self._ends)
            if session.is_removed:
                continue
            answered_at = self.clock if session.owed_answers else session.answered_at
            end = max(session.heard_at + session.timeout, answered_at + session.timeout // 2)
            if end <= self.clock:
                yield session
            else:
                heapq.heappush(self._ends, (end, next(self._order), session))

    def overdue_releases(self) -> Iterator[MemberSession]:
        """Sessions whose members did not release partitions in time, each once. The caller removes them."""
        while self._releases and self._releases[0][0] <= self.clock:
            at, _, session = heapq.heappop(self._releases)
            if not session.is_removed and session.release_deadline == at:
                yield session
