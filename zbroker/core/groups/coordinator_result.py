"""What a coordinator decides: records, applied as they are made, and answers that rest on them.

Owns the order in which both come. The only place of a coordinator that changes the state.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from zbroker.core.groups.records import ExpiredRecord, MemberKey, MemberRecord, MemberValue, OffsetRecord, Record
from zbroker.core.groups.state import Group, GroupsState
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import Reply

Requester = Any
"""The request to respond to, as the owner knows it."""


class CoordinatorResult:
    """What was decided since it was last taken.

    Attributes:
        state: what the records are applied to.
        refusal: why nothing can be appended for now.
        events: what happened, for the node's log: names and facts. The owner clears it.
    """

    def __init__(self, state: GroupsState) -> None:
        self.state = state
        self.refusal: ZBrokerError | None = None
        self.events: list[tuple[str, dict[str, Any]]] = []
        self._records: list[Record] = []
        self._answers: list[tuple[Requester, Reply | ZBrokerError]] = []

    def take(self) -> tuple[list[Record], list[tuple[Requester, Reply | ZBrokerError]]]:
        """Records to append, and answers to give once they are committed."""
        decided = self._records, self._answers
        self._records, self._answers = [], []
        return decided

    def check_writable(self) -> None:
        """Called before a decision that needs records. Raises `refusal`, if there is one."""
        if self.refusal is not None:
            raise self.refusal

    def write(self, record: Record) -> None:
        """One more record: it is true from now on."""
        self._records.append(record)
        self.state.apply(record)

    def write_commit(self, records: Iterable[Record]) -> None:
        """Writes the records of a commit. An offset that is set or deleted no longer counts as expired."""
        for record in records:
            self.write(record)
            if isinstance(record, OffsetRecord) and record.key in self.state.expired.get(record.key.group, ()):
                self.write(ExpiredRecord(record.key, None))

    def write_member(self, group: Group, member: str, value: MemberValue | None) -> None:
        """A member's record; no value: it is out."""
        self.write(MemberRecord(MemberKey(group.name, member), value))

    def report(self, event: str, **facts: Any) -> None:
        """Something for the node's log."""
        self.events.append((event, facts))

    def answer(self, requester: Requester, found: Reply | ZBrokerError) -> None:
        """One more answer."""
        self._answers.append((requester, found))
