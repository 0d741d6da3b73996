"""Hands the leadership of the metadata log to another voter, if the leader is slow or about to shut down.

The leader chooses the voter with the longest log, waits until that voter has the whole log, and asks it to stand for
election at once (Ongaro's dissertation, section 3.10). The voter still has to win the election.
"""

from __future__ import annotations

from collections.abc import Callable, Collection

from zbroker.core.metadata.raft.voter_set import VoterSet
from zbroker.core.replication.leader import Leader

RESEND_MS = 50


class LeadershipTransfer:
    """The leadership transfer of one leader.

    Attributes:
        target: the voter that should take over; None while no transfer is under way.
    """

    def __init__(self, voter_set: VoterSet, ask: Callable[[str, int], None], timeout: int) -> None:
        """
        Args:
            ask: asks a voter to stand for election at once, in the epoch after the given one.
            timeout: if no other voter leads after so many ms, the transfer is given up.
        """
        self.target: str | None = None
        self._voter_set = voter_set
        self._ask = ask
        self._timeout = timeout
        self._deadline = self._asked_at = 0

    def start(self, leader: Leader, now: int, avoid: Collection[str] = ()) -> bool:
        """Begins a transfer. Returns False if there is no other voter to ask, besides those in `avoid`."""
        self.target = self._most_caught_up(leader, avoid)
        self._deadline = now + self._timeout
        self._asked_at = now - RESEND_MS
        return self.target is not None

    def stop(self) -> None:
        """Ends the transfer, because another node leads or the transfer has failed."""
        self.target = None

    def has_timed_out(self, now: int) -> bool:
        """Whether the transfer has failed, because its timeout is over."""
        return self.target is not None and now >= self._deadline

    def advance(self, leader: Leader, now: int) -> None:
        """Asks the target repeatedly, once it has the whole log."""
        target = self.target
        follower = leader.followers.get(target) if target is not None else None
        if (
            target is not None
            and follower is not None
            and follower.flushed >= leader.log.end_offset
            and now - self._asked_at >= RESEND_MS
        ):
            self._asked_at = now
            self._ask(target, leader.epoch)

    def ask_once(self, leader: Leader) -> None:
        """Asks a voter once to take over. This node steps down in any case."""
        target = self._most_caught_up(leader)
        if target is not None:
            self._ask(target, leader.epoch)

    def _most_caught_up(self, leader: Leader, avoid: Collection[str] = ()) -> str | None:
        others = [
            (follower.flushed, node)
            for node, follower in leader.followers.items()
            if self._voter_set.is_voter(node) and follower.durable_epoch >= leader.epoch and node not in avoid
        ]
        return max(others)[1] if others else None
