"""Collects a coordinator's decisions: the records to append, and the answers that depend on those records.

Each record is applied to the state as soon as it is written, and no other part of a coordinator changes the state.
This module also keeps the records and the answers in order.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zbroker.core.groups.changes import GroupChanges
from zbroker.core.groups.records import ExpiredRecord, MemberKey, MemberRecord, MemberValue, OffsetRecord, Record
from zbroker.core.groups.state import Group, GroupsState
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import Reply

Requester = Any
"""Identifies the request to respond to. Only the coordinator's owner interprets it."""


class CoordinatorResult:
    """The records and answers that a coordinator has produced since the last call of `take`.

    Attributes:
        state: the state to which the records are applied.
        changes: which groups the records have changed.
        refusal: the error that explains why no record can be appended for now, or None.
        events: the name and the fields of each event for the node's log. The coordinator's owner clears the list.
    """

    def __init__(self, state: GroupsState, term: str) -> None:
        self.state = state
        self.changes = GroupChanges(state, term)
        self.refusal: ZBrokerError | None = None
        self.events: list[tuple[str, dict[str, Any]]] = []
        self._records: list[Record] = []
        self._answers: list[tuple[Requester, Reply | ZBrokerError]] = []

    def take(self) -> tuple[list[Record], list[tuple[Requester, Reply | ZBrokerError]]]:
        """Removes and returns the records to append, and the answers to send once those records are committed."""
        decided = self._records, self._answers
        self._records, self._answers = [], []
        return decided

    def check_writable(self) -> None:
        """Raises `refusal`, if it is set. A coordinator calls this before a decision that writes records."""
        if self.refusal is not None:
            raise self.refusal

    def write(self, record: Record) -> None:
        """Queues a record to be appended, and applies it to the state at once."""
        self._records.append(record)
        self.state.apply(record)
        self.changes.note(record.key.group)

    def write_commit(self, records: Iterable[Record]) -> None:
        """Writes the records of an offset commit. An offset that is set or deleted no longer counts as expired."""
        for record in records:
            self.write(record)
            if isinstance(record, OffsetRecord) and record.key in self.state.expired.get(record.key.group, ()):
                self.write(ExpiredRecord(record.key, None))

    def write_member(self, group: Group, member: str, value: MemberValue | None) -> None:
        """Writes a member's record. A value of None removes the member from the group."""
        self.write(MemberRecord(MemberKey(group.name, member), value))

    def report(self, event: str, **facts: Any) -> None:
        """Queues an event for the node's log."""
        self.events.append((event, facts))

    def answer(self, requester: Requester, found: Reply | ZBrokerError) -> None:
        """Queues an answer, which is sent once the records are committed."""
        self._answers.append((requester, found))
