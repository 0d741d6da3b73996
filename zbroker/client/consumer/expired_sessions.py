"""Refuses commits of records that a consumer had returned before its session in the group expired.

A `for` loop over a consumer with automatic commits joins its group again after an expired session, without an error.
The application may still hold earlier records, which other members may have processed since. A commit of such a record
could move the group's offset backwards, or over records that the new session has not returned.

For example, the old session has returned offsets 10 to 19, and the new session 15 and 16 so far. A commit of record 16
is allowed, but one of record 12 or 18 raises `MemberFenced`. This runs in the application's thread.
"""

from __future__ import annotations

from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.client.records import TopicPartition
from zbroker.errors import MemberFenced


class ExpiredSessions:
    """The records of a member's expired sessions. A record that is handed out again belongs to the new session."""

    def __init__(self, subscription: SubscriptionState) -> None:
        self._subscription = subscription
        self._offsets: dict[TopicPartition, range] = {}
        self._uncommitted: set[TopicPartition] = set()

    def on_expired(self) -> None:
        """Notes the records of the session that has just expired."""
        lost, uncommitted = self._subscription.take_lost()
        for tp, offsets in lost.items():
            earlier = self._offsets.get(tp, offsets)
            self._offsets[tp] = range(min(earlier.start, offsets.start), max(earlier.stop, offsets.stop))
        self._uncommitted.update(uncommitted)

    def check_record(self, tp: TopicPartition, offset: int) -> None:
        """Raises `MemberFenced` if only an expired session has handed out the record at this offset."""
        if offset in self._offsets.get(tp, ()) and offset not in (self._subscription.handed_out(tp) or ()):
            raise _fenced(tp)

    def check_position(self, tp: TopicPartition, position: int) -> None:
        """Raises `MemberFenced` if only an expired session has been at this position."""
        present = self._subscription.handed_out(tp)
        if present is None or position != present.start:
            self.check_record(tp, position - 1)

    def check_all(self) -> None:
        """Raises `MemberFenced`, once, if the present positions do not cover the expired sessions' records."""
        uncommitted = sorted(self._uncommitted)
        self._uncommitted.clear()
        for tp in uncommitted:
            present = self._subscription.handed_out(tp)
            if present is None or present.stop < self._offsets[tp].stop:
                raise _fenced(tp)


def _fenced(tp: TopicPartition) -> MemberFenced:
    return MemberFenced(
        f"nothing was committed, because this member's session has expired since it returned these records of "
        f"{tp.topic}/{tp.partition}; drop them and read on: the group delivers its uncommitted records again",
        reason="session",
    )
