"""Responses that only the present leader of a partition may give: they wait until this node is confirmed as the leader.

A deposed leader may not know that it was deposed, because it was cut off or frozen. The records that it has committed
stay true. But only the present leader knows where the log ends, and which records are *not* there. Such a response
waits until every other in-sync replica has said that it follows this leader, later than the request came
(`Leader.start_read_round`). A new leader would be one of these replicas.

Owns the waiting responses and their deadlines. One read round serves all responses that wait when it begins.

======== ================================== ======== ==================================================================
state    on                                 next     effect
======== ================================== ======== ==================================================================
waiting  a read round begins                asked    the in-sync replicas are asked
asked    all of them have answered          answered the response is given; the next round begins
any      a replica knows a newer epoch      refused  `not_leader`: the client looks for the new leader
any      `CONFIRM_TIMEOUT_MS` have passed   refused  `not_ready`
any      the leadership ends                refused  with the error that the owner gives
======== ================================== ======== ==================================================================
"""

from __future__ import annotations

from collections.abc import Callable

import msgspec

from zbroker.core.replication.leader import Leader
from zbroker.errors import NotLeader, NotReady, ZBrokerError

CONFIRM_TIMEOUT_MS = 5000
"""How long an answer waits for the in-sync replicas: longer than a dead one stays in sync."""

OnConfirmed = Callable[[ZBrokerError | None], None]
"""Gives an answer (None), or refuses it with an error after which the client tries again."""


class _PendingRead(msgspec.Struct):
    """One waiting response. `round` is the number of the read round that it waits for; 0 before that has begun."""

    on_confirmed: OnConfirmed
    deadline: int
    round: int = 0


class LinearizableReads:
    """The responses of one partition that wait for its leadership to be confirmed."""

    def __init__(self, name: str) -> None:
        """
        Args:
            name: the partition's, for sentences.
        """
        self._name = name
        self.pending: list[_PendingRead] = []
        self._round = 0
        """The number of the read round under way, 0 if there is none."""

    def add(self, leader: Leader, on_confirmed: OnConfirmed, now: int, timeout: int = CONFIRM_TIMEOUT_MS) -> None:
        """Adds a response. It is given at once where no other replica is in sync.

        Args:
            timeout: ms that it waits.
        """
        self.pending.append(_PendingRead(on_confirmed, now + timeout))
        self.advance(leader, now)

    def advance(self, leader: Leader, now: int) -> None:
        """Gives every answer that may be given by now."""
        while self.pending:
            if leader.newer_epoch > leader.epoch:
                error = NotLeader(
                    f"another node leads {self._name} since epoch {leader.newer_epoch} at the latest",
                    leader=None, epoch=leader.newer_epoch,
                )  # fmt: skip
                self.refuse_all(error)
                return
            if not self._round:
                self._round = leader.start_read_round(now)
                for read in self.pending:
                    read.round = self._round
            if leader.confirmed_read_round < self._round:
                return
            self._round = 0
            for read in self._take(lambda waiter: waiter.round > 0):
                read.on_confirmed(None)

    def on_tick(self, leader: Leader, now: int, allowance: int = 0) -> None:
        """About every 100 ms: asks again, since messages may be lost, and refuses what has waited too long."""
        if not self.pending:
            return
        for read in self._take(lambda waiter: waiter.deadline + allowance <= now):
            read.on_confirmed(
                NotReady(f"the in-sync replicas of {self._name} do not confirm that this node still leads it")
            )
        if not any(waiter.round for waiter in self.pending):
            self._round = 0  # no response waits for that round any more
        elif self._round:
            leader.start_read_round(now)
        self.advance(leader, now)

    def refuse_all(self, error: ZBrokerError) -> None:
        """The leadership has ended."""
        self._round = 0
        for read in self._take(lambda _: True):
            read.on_confirmed(error)

    def _take(self, applies: Callable[[_PendingRead], bool]) -> list[_PendingRead]:
        """Takes out the responses to which something applies, in order."""
        taken = [waiter for waiter in self.pending if applies(waiter)]
        self.pending = [waiter for waiter in self.pending if not applies(waiter)]
        return taken
