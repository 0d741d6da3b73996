"""Runs an admin client's core: sends each `AdminRequest` to the node that can answer it, and reports the outcome.

A request's *target* is one node, a partition's leader, a coordinator or any node. It is sent as a `RoutedRequest`,
which finds that node and retries until the timeout. A request that any node can answer may go to several nodes, the
controller first, as its metadata are the newest. Most requests that change the metadata have a random id, by which the
cluster recognises them when they are repeated.

Operations cannot sleep, so a request can also be *held* back: for a delay, or until the metadata have changed.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import islice
from typing import Any

import msgspec

from zbroker.base.units import Address
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.coordinator_locator import CoordinatorLocator, check_coordinator_reply
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import Body, NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import ATTEMPT_TIMEOUT, HEDGE_DELAY, Route, RoutedRequest
from zbroker.client.network.routes import AnyNode, OneNode, PartitionLeader
from zbroker.client.records import TopicPartition
from zbroker.errors import NotReady, ZBrokerError
from zbroker.protocol import messages

CHANGE_HEDGE_DELAY = 1.0
"""Seconds without an answer after which a change is sent to a second node. It has to reach the disks of a majority."""


class GroupCoordinator(msgspec.Struct, frozen=True):
    """The node that coordinates a group."""

    group: str


class QueueCoordinator(msgspec.Struct, frozen=True):
    """The node that coordinates a queue."""

    queue: str


class TransactionCoordinator(msgspec.Struct, frozen=True):
    """The node that coordinates a transactional id."""

    transactional_id: str


Coordinator = GroupCoordinator | QueueCoordinator | TransactionCoordinator
Target = Address | TopicPartition | Coordinator | None
"""One node, the leader of a partition, a coordinator, or (None) any node."""

_FOR_LEADERS = (
    messages.Produce, messages.ProduceIf, messages.Fetch, messages.ListOffsets, messages.DeleteRecords,
    messages.RestoreRecords, messages.DescribeProducers,
)  # fmt: skip
_FOR_QUEUE_COORDINATORS = (
    messages.Work,
    messages.DescribeQueue,
    messages.ListJobs,
    messages.AlterJobs,
    messages.PurgeQueue,
    messages.RevokeTasks,
)


def target_of(message: messages.Request) -> Target:
    """Returns who answers a request: the leader or the coordinator of what it names, or any node."""
    if isinstance(message, _FOR_LEADERS):
        return TopicPartition(message.topic or "", message.partition)
    if isinstance(message, _FOR_QUEUE_COORDINATORS):
        return QueueCoordinator(message.queue)
    if isinstance(message, messages.FindCoordinator):
        return None
    if transactional_id := getattr(message, "transactional_id", ""):
        return TransactionCoordinator(transactional_id)
    group = getattr(message, "group", None)
    return None if group is None else GroupCoordinator(group)


class AdminRequest(msgspec.Struct, frozen=True):
    """One request of an admin client.

    Attributes:
        attempts: how often it is tried at most; None: until the call's timeout.
        timeout: seconds that a node has to answer each time.
        body: the frame behind the request's head, such as whole batches.
        on_body: called with the frame behind the reply's head, before the request ends.
        after_version: holds the request back while the metadata have this version, for half of its time at most.
        delay: seconds for which the request is held back. They do not count towards its timeout.
        updates_metadata: whether metadata in the reply become the client's.
        as_user: the public key of the user for whom it is sent; empty for the client itself.
    """

    message: messages.Request
    target: Target = None
    attempts: int | None = None
    timeout: float = ATTEMPT_TIMEOUT
    body: Body = None
    on_body: Callable[[Body], None] | None = None
    after_version: int | None = None
    updates_metadata: bool = True
    delay: float = 0.0
    as_user: str = ""

    @property
    def outlasts_slow_link(self) -> bool:
        """Whether it carries batches, in either direction. The call's timeout then counts from the last progress."""
        return self.body is not None or self.on_body is not None


def admin_request(
    message: messages.Request, body: Body, on_body: Callable[[Body], None], **options: Any
) -> AdminRequest:
    """Returns a request to the node that can answer it. Only a fetch calls `on_body`, which lengthens its timeout."""
    is_fetch = isinstance(message, messages.Fetch)
    return AdminRequest(message, target_of(message), body=body, on_body=on_body if is_fetch else None, **options)


class _HeldRequest(msgspec.Struct, frozen=True):
    request: AdminRequest
    on_complete: Callable[[ReplyOrError], None]
    send_at: float
    deadline: float


class AdminRequests(LoopHandler):
    """The core of one admin client. It remembers the coordinators of up to `groups_kept` groups between requests."""

    def __init__(
        self, network: NetworkClient, metadata: MetadataCache, random: Callable[[], float], groups_kept: int = 0
    ) -> None:
        super().__init__(network, metadata)
        self._groups_kept = groups_kept
        self._requests: dict[RoutedRequest, None] = {}
        self._coordinators: dict[Coordinator, CoordinatorLocator] = {}
        self._held: list[_HeldRequest] = []
        self._random = random

    def submit(
        self, request: AdminRequest, on_complete: Callable[[ReplyOrError], None], timeout: float, now: float
    ) -> None:
        """Sends a request; `on_complete` is called once, after at most `timeout` seconds as a rule."""
        if request.delay:
            send_at = now + request.delay
            self._held.append(_HeldRequest(request, on_complete, send_at, send_at + timeout))
            return
        if request.after_version is not None:
            self.metadata.follow_changes()
            self.metadata.track_all(now)
            self._held.append(_HeldRequest(request, on_complete, now + timeout / 2, now + timeout))
            return
        message = request.message

        def completed(outcome: ReplyOrError, at: float) -> None:
            del self._requests[routed]
            if request.on_body is not None:
                request.on_body(routed.reply_body)
            if isinstance(outcome, messages.MetadataReply) and request.updates_metadata:
                self.metadata.update(outcome, at)
            on_complete(outcome)

        routed = RoutedRequest(
            message, self._route(request.target, message, now), self.network, RetryBackoff(self._random), completed,
            now=now, deadline=now + timeout, attempt_timeout=request.timeout, rounds=request.attempts,
            hedge_delay=CHANGE_HEDGE_DELAY if _goes_to_controller(message) else HEDGE_DELAY,
            check=self._check_of(message, request.target), body=request.body,
            outlasts_slow_link=request.outlasts_slow_link, as_user=request.as_user,
        )  # fmt: skip
        self._requests[routed] = None

    def _route(self, target: Target, message: messages.Request, now: float) -> Route:
        if target is None:
            return AnyNode(self.metadata, controller_first=True)
        if isinstance(target, Address):
            return OneNode(self.metadata, target, include_unidentified=isinstance(message, messages.Status))
        if isinstance(target, TopicPartition):
            return PartitionLeader(self.metadata, target.topic, target.partition, now)
        coordinator = self._coordinators.pop(target, None)
        if coordinator is None or coordinator.fatal_error is not None:
            coordinator = CoordinatorLocator(
                msgspec.structs.astuple(target)[0], self.network, self.metadata, self._random,
                queue=isinstance(target, QueueCoordinator), transaction=isinstance(target, TransactionCoordinator),
            )  # fmt: skip
        self._coordinators[target] = coordinator  # the one that was used last comes last
        return coordinator

    def _check_of(self, message: messages.Request, target: Target) -> Callable[[messages.Reply], ZBrokerError | None]:
        if isinstance(message, messages.Metadata):
            return self.metadata.check_reply
        if isinstance(message, messages.FindCoordinator):
            return check_coordinator_reply
        if isinstance(message, messages.Status) and isinstance(target, Address):
            return lambda reply: self._check_node(reply, target)
        return lambda _reply: None

    def _check_node(self, reply: messages.Reply, advertised: Address) -> ZBrokerError | None:
        """The error if another node answers at the address of the one that was asked; else None."""
        name = self.metadata.node_addresses.name_of(advertised)
        if not isinstance(reply, messages.StatusReply) or name is None or reply.node in ("", name):
            return None
        return NotReady(f"{reply.node} answers there, not {name}")

    def step(self, now: float) -> float | None:
        """Sends what is due; returns when to call again."""
        is_idle = not (self._requests or self._held or self.metadata.unknown_topics)
        if is_idle and len(self._coordinators) <= self._groups_kept:
            return None
        for held in list(self._held):
            if now >= held.send_at or held.request.after_version not in (None, self.metadata.version):
                self._held.remove(held)
                released = msgspec.structs.replace(held.request, after_version=None, delay=0.0)
                self.submit(released, held.on_complete, held.deadline - now, now)
        in_use = dict.fromkeys(sent.route for sent in self._requests if isinstance(sent.route, CoordinatorLocator))
        if (surplus := len(self._coordinators) - self._groups_kept) > 0:
            idle = (group for group, coordinator in self._coordinators.items() if coordinator not in in_use)
            for group in list(islice(idle, surplus)):
                self._coordinators.pop(group).stop()
        wake_at = [coordinator.step(now) for coordinator in in_use]
        wake_at += [request.step(now) for request in list(self._requests)]
        wake_at += [held.send_at for held in self._held]
        if self.metadata.unknown_topics:
            self._forget_unknown_topics()
        return min((due for due in wake_at if due is not None), default=None)

    def _forget_unknown_topics(self) -> None:
        """Stops asking for topics that do not exist, once no request is for them. The next request asks again."""
        in_use = {sent.route.topic for sent in self._requests if isinstance(sent.route, PartitionLeader)}
        for topic in [topic for topic in self.metadata.unknown_topics if topic not in in_use]:
            self.metadata.untrack(topic)

    def on_failure(self, error: ZBrokerError) -> None:
        """Fails every request, because the thread ends."""
        while self._held:
            self._held.pop().on_complete(error)
        for request in list(self._requests):
            request.fail(error, 0.0)


def _goes_to_controller(message: messages.Request) -> bool:
    """Returns whether nodes pass a request on, so that asking several of them multiplies the controller's work."""
    return hasattr(message, "request_id") or isinstance(message, messages.ValidateMoves | messages.DescribeUsers)
