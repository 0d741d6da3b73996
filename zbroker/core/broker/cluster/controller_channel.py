"""Sends this node's requests to the controller, wherever that is: its own, and those that it passes on for clients.

Messages may be lost, and the controller may change. So a request is repeated to the current controller until it is
answered, and every request is designed so that a repetition does no harm. An answer says up to which offset the
metadata log has its decision. The caller gets it only once this node has applied the log that far, and so sees the
effect in the local metadata.

======== ======================================== ======== ========================================================
state    on                                       next     effect
======== ======================================== ======== ========================================================
asked    an answer that another try can better    asked    asked again after `RETRY_MS`
asked    any other answer                         answered waits for the metadata
asked    another controller, or `RETRY_MS` passed asked    asked again; silence doubles that time, up to a limit
asked    its time is up                           done     the caller hears that the outcome is unknown
answered the metadata are applied so far          done     the caller gets the result, or the refusal
answered they are not after `APPLY_TIMEOUT_MS`    asked    asked again: no controller can have meant that answer
======== ======================================== ======== ========================================================

Any node answers questions about topics from the metadata that it has applied. Most stale answers correct themselves: a
client that is sent to a former leader is refused there, and asks again. But a client believes "there is no such topic".
So before a node says that, it asks the controller how far the metadata are committed, and applies them up to there
(`when_caught_up`).

This module also takes the other nodes' requests while this node is the controller. It remembers its latest answers, so
a repeated request gets the same answer, and is not decided again. Only the incarnation that asked gets the answer,
since each incarnation numbers its requests from one.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import msgspec

from zbroker.core.broker.cluster.controller_service import ControllerResult, ControllerService
from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.linearizable_reads import OnConfirmed
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.errors import NotReady, ZBrokerError, error_from_code
from zbroker.protocol.peer_messages import ControllerRequest, ForwardedReply, ForwardedRequest, ReadIndex

RETRY_MS = 200
"""The wait before a request is repeated. It grows by as much for every `BACKLOG` pending requests."""
BACKLOG = 50
RETRY_MAX_MS = 1000
APPLY_TIMEOUT_MS = 10_000
READ_INDEX_MS = 1000
"""How long the controller has to say how far the metadata are committed: a client asks another node meanwhile."""
REPLIES_KEPT = 256
"""How many answers to each node are remembered, in case it repeats their requests."""

OnResult = Callable[[ControllerResult], None]


class _PendingRequest(msgspec.Struct):
    """One request that waits."""

    number: int
    request: ControllerRequest
    on_result: OnResult
    deadline: int | None
    spares_reserve: bool
    sent_at: int = -1_000_000
    sent_to: str | None = None
    backoff: int = RETRY_MS
    result: ControllerResult | None = None
    result_at: int = 0
    retry_reason: str = ""


class ControllerChannel:
    """All requests of one node to the controller. See the module for what becomes of each."""

    def __init__(
        self, node: str, quorum: MetadataQuorum, controller_service: ControllerService, peers: PeerConnections
    ) -> None:
        self._node = node
        self._quorum = quorum
        self._controller_service = controller_service
        self._peers = peers
        self._pending: dict[int, _PendingRequest] = {}
        self._replies: dict[str, tuple[int, dict[int, ForwardedReply | None]]] = {}
        """What the present start of each other node was answered, by its incarnation; None while that is decided."""
        self._last_number = 0
        self._catching_up: list[OnConfirmed] = []
        """Callbacks that wait for current metadata, and were added before the controller was asked."""
        self._catching_up_next: list[OnConfirmed] = []
        """Callbacks that were added later, and wait for the next question."""
        self._now = self._wall = 0

    def ask(
        self,
        request: ControllerRequest,
        on_result: OnResult,
        now: int,
        *,
        timeout: int | None = None,
        spares_reserve: bool = False,
    ) -> None:
        """Sends a request to the controller. `on_result` gets the answer once this node has applied its decision.

        Args:
            timeout: ms, besides the allowance, after which the outcome is unknown; None waits for as long as it takes.
            spares_reserve: the request may not use the administrators' reserve of a limit.
        """
        self._now = now
        self._last_number += 1
        deadline = None if timeout is None else now + timeout
        pending = _PendingRequest(self._last_number, request, on_result, deadline, spares_reserve)
        self._pending[pending.number] = pending
        self._send(pending)

    def when_caught_up(self, callback: OnConfirmed, now: int) -> None:
        """Calls `callback` once this node has applied all metadata that are committed by now, or with an error."""
        self._catching_up_next.append(callback)
        if not self._catching_up:
            self._read_index(now)

    def _read_index(self, now: int) -> None:
        self._catching_up, self._catching_up_next = self._catching_up_next, []

        def applied(result: ControllerResult) -> None:
            waiting, self._catching_up = self._catching_up, []
            error = None if result.error is None else NotReady(f"this node cannot ask the controller: {result.error}")
            for callback in waiting:
                callback(error)
            if self._catching_up_next and not self._catching_up:
                self._read_index(self._now)

        self.ask(ReadIndex(), applied, now, timeout=READ_INDEX_MS)

    def on_forwarded_request(self, sender: str, incarnation: int, message: ForwardedRequest, wall: int) -> None:
        """Has another node's request decided, or repeats the remembered answer."""
        replies = self._replies_to(sender, incarnation)
        number = message.number
        if number in replies:
            again = replies[number]
            if again is not None:
                self._peers.send(sender, again)
            return

        def on_result(found: ControllerResult) -> None:
            reply = _to_reply(number, found)
            if isinstance(found.error, NotReady):
                replies.pop(number, None)  # another try may find it otherwise
            else:
                replies[number] = reply
            if self._is_current_start(sender, incarnation):
                self._peers.send(sender, reply)

        replies[number] = None
        self._controller_service.handle(sender, message.request, on_result, wall, spares_reserve=message.spares_reserve)

    def _replies_to(self, sender: str, incarnation: int) -> dict[int, ForwardedReply | None]:
        """The replies to one incarnation of a node. Those to earlier incarnations are forgotten."""
        known, replies = self._replies.get(sender, (0, {}))
        if known != incarnation:
            replies = {}
            self._replies[sender] = (incarnation, replies)
        if len(replies) > REPLIES_KEPT:
            done = [number for number, reply in replies.items() if reply is not None]
            for number in done[: len(replies) - REPLIES_KEPT]:
                del replies[number]
        return replies

    def _is_current_start(self, node: str, incarnation: int) -> bool:
        peer = self._peers.by_name.get(node)
        return peer is not None and peer.incarnation == incarnation

    def on_forwarded_reply(self, message: ForwardedReply) -> None:
        """Takes the controller's answer to one of this node's requests."""
        error: ZBrokerError | None = None
        if message.code:
            error = error_from_code(
                message.code, message.message, message.details, outcome_unknown=message.outcome_unknown
            )
        self._on_result(message.number, ControllerResult(message.applied_below, message.result, error))

    def on_tick(self, now: int, wall: int) -> None:
        """Repeats the unanswered requests, and ends those whose time is up. Call it about every 100 ms."""
        self._now, self._wall = now, wall
        pause = RETRY_MS * (1 + len(self._pending) // BACKLOG)
        allowance = self._peers.allowance
        for pending in list(self._pending.values()):
            if pending.deadline is not None and now >= pending.deadline + allowance:
                del self._pending[pending.number]
                why = pending.retry_reason or "the controller did not answer in time"
                pending.on_result(ControllerResult(0, error=NotReady(why, outcome_unknown=True)))
            elif pending.result is None and now - pending.sent_at >= max(pause, pending.backoff):
                self._repeat(pending)
            elif pending.result is not None and now - pending.result_at >= APPLY_TIMEOUT_MS + allowance:
                pending.result = None
                self._send(pending)

    def _repeat(self, pending: _PendingRequest) -> None:
        """Sends a request again, but ever more rarely to a silent controller: repeats add to a slow one's queue."""
        if pending.sent_to is None or pending.sent_to != self._quorum.leader:
            self._send(pending)
        elif pending.sent_to != self._node:  # this node's own controller loses no request
            self._send(pending, backoff=min(2 * pending.backoff, RETRY_MAX_MS))

    def on_metadata(self, now: int) -> None:
        """Delivers the answers whose decisions are now applied, and sends waiting requests to a new controller."""
        self._now = now
        applied, leader = self._quorum.applied_offset, self._quorum.leader
        for pending in list(self._pending.values()):
            if pending.result is None:
                if leader is not None and pending.sent_to != leader:
                    self._send(pending)
            elif pending.result.end <= applied and pending.number in self._pending:
                del self._pending[pending.number]
                pending.on_result(pending.result)

    def _send(self, pending: _PendingRequest, backoff: int = RETRY_MS) -> None:
        pending.backoff = backoff
        leader = self._quorum.leader
        pending.sent_to, pending.sent_at = leader, self._now
        number = pending.number
        if leader == self._node:
            on_result = partial(self._on_result, number)
            self._controller_service.handle(
                self._node, pending.request, on_result, self._wall, spares_reserve=pending.spares_reserve
            )
        elif leader is not None:
            message = ForwardedRequest(
                number=pending.number, request=pending.request, spares_reserve=pending.spares_reserve
            )
            self._peers.send(leader, message)

    def _on_result(self, number: int, result: ControllerResult) -> None:
        pending = self._pending.get(number)
        if pending is None or pending.result is not None:
            return
        if isinstance(result.error, NotReady):
            pending.sent_to = None
            pending.backoff = RETRY_MS
            pending.retry_reason = str(result.error)
            return  # asked again when its time comes
        pending.result, pending.result_at = result, self._now
        if result.end <= self._quorum.applied_offset:
            del self._pending[number]
            pending.on_result(result)


def _to_reply(number: int, result: ControllerResult) -> ForwardedReply:
    """An answer in the form in which it is sent to another node."""
    reply = ForwardedReply(number=number, applied_below=result.end, result=result.values)
    error = result.error
    if error is not None:
        reply.code, reply.message = error.code, str(error)
        reply.details, reply.outcome_unknown = error.details, error.outcome_unknown
    return reply
