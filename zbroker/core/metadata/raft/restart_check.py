"""What a voter must hear after an unclean stop, before it votes or stands for election.

Raft assumes that a voter keeps what it has flushed. A disk that loses confirmed writes in a power failure breaks that:
its voter and a voter that was behind could elect a leader that lacks committed records. So a voter that has stopped
uncleanly does not rely on its own log and vote. It collects the other voters' requests for pre-votes, which carry their
epochs and log ends. Once it has heard from enough voters that one of them has each record that it helped to commit, it
supports only candidates that are at least as far as all of them.

The check ends when the voter has caught up with a leader, or has waited for `WAIT_MS`.
"""

from __future__ import annotations

from collections.abc import Sequence

from zbroker.core.replication.high_watermark import is_majority
from zbroker.protocol.peer_messages import VoteRequest

WAIT_MS = 10_000
"""How long a majority of the voters waits for the others."""

PRODUCER_IDS_SKIPPED = 1_000_000
"""How many producer ids a leader skips that was elected after that wait. Lost records may have given them out, and the
batches of a second producer with the same id could pass for duplicates."""


class RestartCheck:
    """One voter's check. It does no I/O."""

    def __init__(self, node: str) -> None:
        self._node = node
        self._heard: dict[str, VoteRequest] = {}
        self._deadline: int | None = None
        self._committed = -1

    def on_vote_request(self, sender: str, request: VoteRequest, voters: Sequence[str], now: int) -> None:
        """Notes how far another voter is. The wait begins when there are enough voters for an election."""
        self._heard[sender] = request
        if self._deadline is None and is_majority([self._node, *self._heard], voters):
            self._deadline = now + WAIT_MS

    def has_caught_up(self, high_watermark: int, applied_offset: int) -> bool:
        """Whether this voter has applied all records that were committed when it first heard a leader."""
        if self._committed < 0:
            self._committed = high_watermark
        return 0 <= self._committed <= applied_offset

    def is_overdue(self, now: int) -> bool:
        """Whether the missing voters have had their time."""
        return self._deadline is not None and now >= self._deadline

    def allows(self, epoch: int, position: tuple[int, int], voters: Sequence[str]) -> bool:
        """Whether this voter may support a candidate for an epoch, given the epoch and offset of its log's end."""
        others = [voter for voter in voters if voter != self._node]
        silent = [voter for voter in others if voter not in self._heard]
        if silent and is_majority([self._node, *silent], voters):
            return False  # this voter and the silent voters may have committed records that nobody else has
        heard = [self._heard[voter] for voter in others if voter in self._heard]
        return all(epoch >= each.epoch and position >= (each.last_epoch, each.log_end) for each in heard)
