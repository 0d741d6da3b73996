"""Sends the Kafka gateway's requests to the nodes, and hands back their replies, the pushes and new metadata.

A request with a partition as its target, such as a batch or a fetch, goes to the leader in the order of the calls, as
fast as that node takes requests. It is sent only once: Kafka's clients repeat such requests, and only they know their
sequences and positions. If the leader changes, the requests that are in flight fail at once, and the queued ones go to
the new leader.

Every other call is an `AdminRequest`, which finds its node and is repeated until its timeout. Two kinds are tried only
once. One is a queue worker's `Work`, since each try needs a number of its own. The other is an `EndTransaction` that
keeps the producer's epoch, since a late copy would end the next transaction.
"""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any, NamedTuple

from zbroker.base.units import Address
from zbroker.client.admin.requests import AdminRequest, AdminRequests, target_of
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import (
    Body,
    InFlightRequest,
    NetworkClient,
    ReplyOrError,
    SubjectSubscription,
)
from zbroker.errors import InvalidRequest, NotLeader, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.frames import HEAD_MAX, HEARTBEAT_MAX, encode, subject

Partition = tuple[str, int]
"""A topic's name and a partition's number."""

LOCATORS_MAX = 2000
ID_BYTES = 16
SILENCE_MAX = 35.0
"""Seconds after which a node that has not answered a call is reconnected. That fails the calls of other clients too."""


class Allowance:
    """Bytes of batches that some fetches may bring together. A node sends one batch, however little is asked for."""

    def __init__(self, size: int) -> None:
        self._left = size

    def admit(self, reply: messages.FetchReply, body: Body) -> Body:
        """The body to keep. Once the allowance is used up, a reply loses its batches and covers no offsets."""
        if self._left <= 0:
            reply.next_offset = 0
            return None
        self._left -= len(body or b"")
        return body


class Call(NamedTuple):
    """A request to a partition's leader, to a node by its name, or (None) to the node that its type needs."""

    message: messages.Request
    target: Partition | str | None
    body: Body
    timeout: float
    token: Any
    allowance: Allowance | None = None


class Completed(NamedTuple):
    """How the call with a token has ended."""

    token: Any
    outcome: ReplyOrError
    body: Body


class Pushed(NamedTuple):
    """A batch or a beacon."""

    push: messages.Push
    body: Body


Event = Completed | Pushed | messages.MetadataReply | ZBrokerError
"""Metadata have all topics. An error ends the client."""


class RequestLoop(LoopHandler):
    """See the module. `deliver` gets the events of each turn."""

    def __init__(self, servers: tuple[Address, ...], deliver: Callable[[list[Event]], None]) -> None:
        network = NetworkClient()
        super().__init__(network, MetadataCache(servers, network, random.random, all_topics=True))
        self.on_push = lambda _address, push, body, _now: self._events.append(Pushed(push, body))
        self._deliver = deliver
        self._events: list[Event] = []
        self._queued: dict[Address, deque[Call]] = {}
        self._in_flight: dict[InFlightRequest, Call] = {}
        self._routed = AdminRequests(network, self.metadata, random.random, groups_kept=LOCATORS_MAX)
        self._subscribed: dict[Partition, Address | None] = {}
        self._seen_updates = 0

    def submit(self, calls: list[Call], now: float) -> None:
        """Takes calls. Each ends with one `Completed`, unless the client ends."""
        if self._seen_updates != self.metadata.update_count:
            self._on_metadata(now)  # the batches that wait for a former leader go first
        for call in calls:
            if not isinstance(call.target, tuple):
                self._route(call, now)
            elif (address := self._leader(call.target)) is not None:
                self._queued.setdefault(address, deque()).append(call)
            else:
                self.metadata.refresh_urgently(now)
                self._events.append(Completed(call.token, NotLeader("the partition has no leader now"), None))

    def subscribe(self, partition: Partition, wanted: bool, _now: float) -> None:
        """Begins or ends a subscription to a partition's pushes, which follows the leader."""
        old, new = self._subscribed.pop(partition, None), self._leader(partition) if wanted else None
        if wanted:
            self._subscribed[partition] = new
        if old is not None and old != new:
            self.network.effects.append(SubjectSubscription(old, subject(*partition), "drop"))
        if new is not None and old != new:
            self.network.effects.append(SubjectSubscription(new, subject(*partition), "add"))

    def step(self, now: float) -> float | None:
        if self._seen_updates != self.metadata.update_count:
            self._on_metadata(now)
        for address, queue in self._queued.items():
            while queue and self.network.free_slots(address) > 0:
                call = queue.popleft()
                sent = self.network.send(
                    address, call.message, self._on_reply, now=now, timeout=SILENCE_MAX, body=call.body
                )
                self._in_flight[sent] = call
        return self._routed.step(now)

    def after_step(self) -> None:
        if self._events:
            events, self._events = self._events, []
            self._deliver(events)

    def on_failure(self, error: ZBrokerError) -> None:
        self._events.append(error)

    def _leader(self, partition: Any) -> Address | None:
        leader = self.metadata.leader(*partition)
        return None if leader is None else leader.address

    def _on_reply(self, request: InFlightRequest, outcome: ReplyOrError, body: Body, now: float) -> None:
        if isinstance(outcome, ZBrokerError) and (outcome.hint == "refresh" or outcome.outcome_unknown):
            self.metadata.refresh_urgently(now)
        call = self._in_flight.pop(request)
        if call.allowance is not None and isinstance(outcome, messages.FetchReply):
            body = call.allowance.admit(outcome, body)  # at once, because the fetch may get its turn much later
        self._events.append(Completed(call.token, outcome, body))

    def _on_metadata(self, now: float) -> None:
        """A leader whose machine is off never answers, so its calls end once it is known to lead no more."""
        self._seen_updates = self.metadata.update_count
        assert self.metadata.last_reply is not None
        self._events.insert(0, self.metadata.last_reply)
        for request, call in list(self._in_flight.items()):
            if self._leader(call.target) != request.address:
                self.network.cancel(request)
                self._on_reply(request, NotLeader("the leader has changed", outcome_unknown=True), None, now)
        queued, self._queued = self._queued, {}
        self.submit([call for queue in queued.values() for call in queue], now)
        for partition in list(self._subscribed):
            self.subscribe(partition, True, now)

    def _route(self, call: Call, now: float) -> None:
        message = call.message
        limit = HEARTBEAT_MAX if getattr(message, "kafka_member", None) else HEAD_MAX
        if len(encode(message)) > limit - ID_BYTES:  # the node's refusal would not say which request it means
            self._events.append(Completed(call.token, InvalidRequest("the request is too large for a node"), None))
            return
        has_all_topics = isinstance(message, messages.Metadata) and message.topics is None
        attempts = 1 if isinstance(message, messages.Work) or getattr(message, "keep_epoch", False) else None
        node = self.metadata.nodes.get(call.target) if isinstance(call.target, str) else None
        target = node or target_of(message)
        request = AdminRequest(message, target, attempts, SILENCE_MAX, updates_metadata=has_all_topics)
        self._routed.submit(
            request, lambda outcome: self._events.append(Completed(call.token, outcome, None)), call.timeout, now
        )
