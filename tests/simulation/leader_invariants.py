"""What only a partition's present leader may say, in a simulated cluster: the rule `leader-answers`.

Owns what was committed, and who led, when each request came to a node; compares the answer with that. Never changes
anything.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

import msgspec

from zbroker.core.broker.cluster.controller_channel import READ_INDEX_MS
from zbroker.core.broker.interfaces import RequestContext
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import (
    DataDamaged,
    Diverged,
    OffsetOutOfRange,
    OutOfOrderSequence,
    ProducerFenced,
    UnknownProducer,
)
from zbroker.protocol import frames as wire
from zbroker.protocol.messages import (
    DeleteRecords,
    DeleteRecordsReply,
    ErrorReply,
    Fetch,
    ListOffsets,
    ListOffsetsReply,
    Produce,
    Reply,
)
from zbroker.testing.simulator.cluster import Observer
from zbroker.testing.simulator.errors import InvariantViolated

if TYPE_CHECKING:
    from simulation.committed_log import CommittedLog

    from zbroker.core.replication.leader import Leader

LOG_ERRORS = frozenset(
    kind.code
    for kind in (
        DataDamaged, Diverged, OffsetOutOfRange, OutOfOrderSequence, ProducerFenced, UnknownProducer,
    )
)  # fmt: skip
"""Errors that say that a log lacks something."""

CONTROLLER_WAIT_US = (READ_INDEX_MS - 1) * 1000


class _PendingRequest(msgspec.Struct, frozen=True):
    """A request, as it arrived.

    Attributes:
        end: all below it was committed by then.
        stable: the same, up to the first open transaction.
        epoch: the newest epoch in which a leader had told what is committed.
        clock: of its node, in µs.
    """

    folder: str
    request: Fetch | ListOffsets | Produce | DeleteRecords
    end: int
    stable: int
    epoch: int
    clock: int


class LeaderObserver(Observer):
    """Checks what nodes answer about logs.

    Attributes:
        checks: how many comparisons were made.
    """

    def __init__(
        self,
        ledger: Callable[[str], CommittedLog],
        leader_at: Callable[[Any, str], Leader | None],
        stable_end: Callable[[str], int],
    ) -> None:
        """
        Args:
            leader_at: a process's leadership of a log, by the log's folder.
            stable_end: the least that a log's last stable offset may be now.
        """
        self.checks = {"leader-answers answers": 0, "leader-answers out of range": 0}
        self._ledger = ledger
        self._leader_at = leader_at
        self._stable_end = stable_end
        self._asked: dict[tuple[str, int, bytes, int], _PendingRequest] = {}

    def on_request(self, process: Any, route: bytes, head: bytes) -> None:
        """See `Observer`."""
        try:
            request = wire.decode_request(head)
        except Exception:  # what is malformed is the broker's to refuse
            return
        if isinstance(request, Fetch | ListOffsets | Produce | DeleteRecords) and request.topic_id:
            folder = partition_folder(request.topic_id, request.partition)
            ledger = self._ledger(folder)
            epoch = max((epoch for _, _, epoch in ledger.exposed), default=-1)
            key = (process.name, process.incarnation, route, request.id)
            self._asked[key] = _PendingRequest(
                folder, request, ledger.end, self._stable_end(folder), epoch, process.clock
            )

    def on_reply(self, process: Any, to: RequestContext, message: Reply, body: Any) -> None:
        """See `Observer`."""
        asked = self._asked.pop((process.name, process.incarnation, to.client, to.id), None)
        if asked is None:
            return
        refused = isinstance(message, ErrorReply) and message.code in LOG_ERRORS
        if refused and message.code == ProducerFenced.code and getattr(asked.request, "transaction", ""):
            return  # the coordinator's word, which any node may pass on
        if not (refused or isinstance(message, ListOffsetsReply | DeleteRecordsReply)):
            return
        self.checks["leader-answers answers"] += 1
        leader = self._leader_at(process, asked.folder)
        may_be_last_node = leader is not None and leader.elr and leader.followers.keys().isdisjoint(leader.elr)
        if may_be_last_node and process.clock - asked.clock >= CONTROLLER_WAIT_US:
            return  # only a controller could have told it, and none has answered
        if leader is None or leader.epoch < asked.epoch:
            raise InvariantViolated(
                f"leader-answers: {process.name} answers {asked.request!r} with {message!r}, and another node had led "
                f"{asked.folder} in epoch {asked.epoch} before it was asked"
            )
        if isinstance(message, ErrorReply) and message.code == OffsetOutOfRange.code:
            self._check_range(process, asked, message.details["start"], message.details["end"])

    def _check_range(self, process: Any, asked: _PendingRequest, start: int, end: int) -> None:
        """No offset below the committed end is refused as out of range.

        Where an offset is refused for the log's start, the end is only told beside it: a new leader may not know all
        that is committed yet.
        """
        if isinstance(asked.request, Fetch) and asked.request.offset < start:
            return
        self.checks["leader-answers out of range"] += 1
        lost_from = self._ledger(asked.folder).lost_from
        kept = asked.end if lost_from is None else min(asked.end, lost_from)
        if end < min(asked.stable, kept) or (isinstance(asked.request, Fetch) and asked.request.offset <= kept):
            raise InvariantViolated(
                f"leader-answers: {process.name} answers {asked.request!r} that {asked.folder} ends at {end}, and all "
                f"below {asked.end} was committed when it was asked"
            )
