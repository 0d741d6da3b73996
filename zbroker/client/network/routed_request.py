"""Sends one request to a node that can answer it, and repeats it until a node does or its time is up.

Nodes fail and leaders move, so most of a client's requests need the same retries. A `Route` says which nodes can
answer: the leader of a partition, the coordinator of a group, one node or any node. A *round* tries each of them. To
*hedge* is to ask the next node while the first is still silent, so that a dead node does not cost a whole timeout.

`on_complete` is called exactly once, unless the request is cancelled. The request does no I/O: it sends through the
`NetworkClient`.

======= ============================================ ======= ===========================================================
state   on                                           next    effect
======= ============================================ ======= ===========================================================
waiting the route names nodes, no pause is on        asked   the first node is asked
waiting the route says that no node ever can         done    the route's error
asked   a node answers                               done    the reply; the other nodes are not waited for
asked   a node refuses for good                      done    its error
asked   a node refuses for now, or is lost           asked   the next node is asked at once
asked   the same, and it was the last node           waiting a pause
asked   each node has failed, in the last `rounds`   done    the error; nodes that were asked again are not waited for
asked   the nodes are silent for `hedge_delay`       asked   the next node is asked as well; after the last one, those
                                                             that have failed are asked again
asked   the route leads to another node by now       waiting that node is asked, without a pause
any     the deadline                                 done    the last refusal, or that no node answered
any     `cancel`                                     done    `on_complete` is not called
======= ============================================ ======= ===========================================================

**Whether it was carried out.** An attempt that was never answered may have been carried out. So an error that comes
after such an attempt has `outcome_unknown`, even where the last node that was asked has done nothing for sure: a topic
that "exists already" may be the one that the first attempt made. There are two exceptions: requests that change nothing
(`READ_ONLY`), and those that the cluster knows again when they are repeated (`is_idempotent`), where the last answer
speaks for every attempt.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from math import inf
from typing import Literal, Protocol

from zbroker.base.units import Address
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.network_client import Body, InFlightRequest, NetworkClient, ReplyOrError
from zbroker.errors import RequestTimedOut, ServersUnreachable, ZBrokerError, clone_error
from zbroker.protocol import messages

ATTEMPT_TIMEOUT = 5.0
"""Seconds that a node has to answer before the client reconnects to it."""
HEDGE_DELAY = 0.1
"""Seconds without an answer after which a second node is asked as well."""
HEDGE_DELAY_MORE = 0.05
"""Seconds without an answer after which each node beyond the second is asked as well."""
UNKNOWN_GRACE = 1.0
"""Seconds for which "unknown topic" or "unknown queue" is not final: it may be too new for the node to know."""

READ_ONLY = (
    messages.DescribeGroup, messages.Fetch, messages.FetchOffsets, messages.FindCoordinator,
    messages.InitProducerId, messages.ListGroups, messages.Metadata, messages.ListOffsets, messages.Stats,
    messages.Status, messages.DescribeQueue, messages.ListJobs, messages.ListTransactions,
    messages.DescribeTransaction, messages.DescribeProducers, messages.PauseCommits,
)  # fmt: skip
"""Requests that change nothing that is stored."""
NO_ANSWER_CODES = (ServersUnreachable.code, RequestTimedOut.code)
"""Errors of requests that no node answered."""
IDEMPOTENT = (messages.CreateTopic, messages.DeleteTopic, messages.RestoreRecords, messages.DeleteQueue)
"""Requests that the cluster recognises when they are repeated, by `request_id` or by the offsets of their records."""


class Route(Protocol):
    """Which nodes can answer a request."""

    def find(self, now: float) -> Sequence[Address] | ZBrokerError:
        """The nodes to ask, the best first; empty while none is known; an error if no node ever can answer."""

    def still_leads_to(self, address: Address) -> bool:
        """Whether a node that was asked can still answer."""

    def on_failure(self, address: Address, error: ZBrokerError, now: float) -> Address | None:
        """A node did not answer, or refused for now. May return the node to ask next."""

    def on_success(self, address: Address) -> None:
        """A node has answered."""

    def no_answer(self, last: ZBrokerError | None) -> ZBrokerError:
        """The error of a request that no node answered in time."""


class RoutedRequest:
    """A request that is repeated until it is answered; see the module.

    Args:
        message: what to send, or a function that makes it for each attempt.
        on_complete: called once, with the reply or the error, and the time.
        deadline: when to give up, on the clock of `step`.
        attempt_timeout: seconds that one node has to answer.
        rounds: how many times all nodes of the route are tried; None until the deadline.
        hedge_delay: seconds without an answer after which a second node is asked as well.
        check: returns the error of a reply that cannot be used, such as old metadata; None if it can.
        body: the frame behind the request's head.
        outlasts_slow_link: whether the deadline moves for as long as an attempt's connection carries data.
        as_user: the public key of the user for whom the request is sent; empty for the client itself.
    """

    def __init__(
        self,
        message: messages.Request | Callable[[], messages.Request],
        route: Route,
        network: NetworkClient,
        retries: RetryBackoff,
        on_complete: Callable[[ReplyOrError, float], None],
        *,
        now: float,
        deadline: float = inf,
        attempt_timeout: float = ATTEMPT_TIMEOUT,
        rounds: int | None = None,
        hedge_delay: float = HEDGE_DELAY,
        check: Callable[[messages.Reply], ZBrokerError | None] = lambda _reply: None,
        body: Body = None,
        outlasts_slow_link: bool = False,
        as_user: str = "",
    ) -> None:
        self.state: Literal["waiting", "asked", "done"] = "waiting"
        self.route = route
        self.deadline = deadline
        self.attempt_timeout = attempt_timeout
        self.hedge_delay = hedge_delay
        self.answered_by: Address | None = None
        """The node whose reply was used."""
        self.last_error: ZBrokerError | None = None
        """How the last attempt failed."""
        self._refusals: dict[Address, ZBrokerError] = {}
        """Each node's last refusal, unless it only said that another node must be asked."""
        self.maybe_applied = False
        """Whether an attempt got no answer, so that the request may have been carried out."""
        self.reply_body: Body = None
        """The frame behind the head of that reply."""
        self._body = body
        self._as_user = as_user
        self._outlasts_slow_link = outlasts_slow_link
        self._message = message
        self._network = network
        self._retries = retries
        self._on_complete = on_complete
        self._rounds = rounds
        self._check = check
        self._sent: messages.Message | None = None
        self._started_at = now
        self._retry_at = 0.0
        self._hedge_at = 0.0
        self._remaining: deque[Address] = deque()
        """Nodes that were not asked in this round so far."""
        self._failed: deque[Address] = deque()
        """Nodes that failed in this round. They may be back before the others answer."""
        self._not_failed: set[Address] = set()
        """Nodes that have not failed even once in this round."""
        self._in_flight: dict[Address, InFlightRequest] = {}

    @property
    def outcome_unknown(self) -> bool:
        """Whether the request may have been carried out if it is given up now."""
        return self.maybe_applied or bool(self._in_flight)

    def step(self, now: float) -> float | None:
        """Sends what is due; returns when to call again if nothing arrives before."""
        if self._outlasts_slow_link:
            for attempt in self._in_flight.values():
                self.deadline = max(self.deadline, attempt.deadline)
        if self.state != "done" and now >= self.deadline:
            self._expire(now)
        if self.state == "asked" and not all(map(self.route.still_leads_to, self._in_flight)):
            self._cancel_in_flight()
            self.state = "waiting"
        if self.state == "waiting":
            if now < self._retry_at:
                return min(self._retry_at, self.deadline)
            self._begin_round(now)
        if self.state == "asked" and (self._remaining or self._failed):
            if now >= self._hedge_at:
                self._send_to((self._remaining or self._failed).popleft(), now)
            if self._remaining or self._failed:
                return min(self._hedge_at, self.deadline)
        return self.deadline if self.state != "done" and self.deadline < inf else None

    def hedge_to(self, address: Address, now: float) -> None:
        """Asks a node now that is likely to know the answer, unless it is being asked."""
        if self.state == "asked" and address not in self._in_flight:
            for nodes in (self._remaining, self._failed):
                if address in nodes:
                    nodes.remove(address)
            self._send_to(address, now)

    def repeat_if_overtaken(self) -> None:
        """Begins a new round at the next step, if a node has answered a later request and not this request."""
        if any(map(self._network.is_overtaken, self._in_flight.values())):
            self._cancel_in_flight()
            self.state = "waiting"

    def cancel(self) -> None:
        """Gives up without calling `on_complete`."""
        self._cancel_in_flight()
        self.state = "done"

    def fail(self, error: ZBrokerError, now: float) -> None:
        """Gives up with an error, because the client closes for instance."""
        if self.state != "done":
            self._finish(error, now)

    # Attempts ---

    def _begin_round(self, now: float) -> None:
        found = self.route.find(now)
        if isinstance(found, ZBrokerError):
            self._finish(found, now)
        elif found:
            self.state = "asked"
            self._remaining = deque(dict.fromkeys(found))
            self._failed.clear()
            self._not_failed = set(found)
            self._send_to(self._remaining.popleft(), now, first=True)

    def _send_to(self, address: Address, now: float, *, first: bool = False) -> None:
        delay = self.hedge_delay
        self._hedge_at = now + (delay if first else min(delay, HEDGE_DELAY_MORE))
        self._sent = self._message() if callable(self._message) else self._message
        self._in_flight[address] = self._network.send(
            address, self._sent, self._on_reply, now=now,
            timeout=min(self.attempt_timeout, self.deadline - now), body=self._body, as_user=self._as_user,
        )  # fmt: skip

    def _on_reply(self, request: InFlightRequest, outcome: ReplyOrError, body: Body, now: float) -> None:
        if self._in_flight.get(request.address) is not request:
            return
        del self._in_flight[request.address]
        error = outcome if isinstance(outcome, ZBrokerError) else self._check(outcome)
        if error is None:
            self.answered_by = request.address
            self.reply_body = body
            self.route.on_success(request.address)
            for silent in self._in_flight:
                slow = ServersUnreachable(f"{silent}: slow to answer")
                self.route.on_failure(silent, slow, now)
            self._finish(outcome, now)
        elif self._is_final(error, now):
            self._finish(error, now, answered=True)
        else:
            self._on_attempt_failed(request.address, error, now)

    def _is_final(self, error: ZBrokerError, now: float) -> bool:
        if error.code in ("unknown_topic", "topic_changed", "unknown_queue"):
            return now >= self._started_at + UNKNOWN_GRACE
        return not error.retriable

    def _on_attempt_failed(self, address: Address, error: ZBrokerError, now: float) -> None:
        """A node did not answer, or refused for now: asks the next one, or pauses."""
        self.last_error = error
        self._refusals.pop(address, None)
        if error.code not in NO_ANSWER_CODES and error.hint != "refresh":
            self._refusals[address] = error
        self.maybe_applied = self.maybe_applied or error.outcome_unknown
        self._failed.append(address)
        self._not_failed.discard(address)
        next_node = self.route.on_failure(address, error, now)
        if next_node is not None and next_node in self._remaining:
            self._remaining.remove(next_node)
            self._remaining.appendleft(next_node)
        if self._rounds is not None and not self._not_failed:
            self._cancel_in_flight()  # silent nodes fail at different times, so one would always be in flight
        if self._remaining and now < self.deadline:
            self._send_to(self._remaining.popleft(), now)
        elif self._in_flight:
            self._hedge_at = now + HEDGE_DELAY
        else:
            self.state = "waiting"
            self._retry_at = now + self._retries.after(error)
            if self._rounds is not None:
                self._rounds -= 1
                if not self._rounds:
                    self._finish(error, now)

    def _cancel_in_flight(self) -> None:
        """Ignores the nodes that were asked. They may carry the request out all the same."""
        requests, self._in_flight = self._in_flight, {}
        for request in requests.values():
            self.maybe_applied = True
            self._network.cancel(request)

    # The end ---

    def _expire(self, now: float) -> None:
        """Fails at the deadline. A node's refusal says more than "no answer": it may name what the node waits for."""
        last = self.last_error
        if last is None or last.code in NO_ANSWER_CODES:
            refusals = list(self._refusals.values())
            last = refusals[-1] if refusals else self.route.no_answer(last)
        self._finish(last, now)

    def _finish(self, outcome: ReplyOrError, now: float, *, answered: bool = False) -> None:
        """Ends the request; `answered`: a node has decided it."""
        self._cancel_in_flight()
        self.state = "done"
        if isinstance(outcome, ZBrokerError):
            if self._sent is None or isinstance(self._sent, READ_ONLY):
                outcome = with_known_outcome(outcome)
            elif self.maybe_applied and not (answered and is_idempotent(self._sent)):
                outcome = with_unknown_outcome(outcome)
        on_complete = self._on_complete
        # The callback usually refers to this request. That cycle would keep the reply's body until a collection.
        self._on_complete = lambda _outcome, _now: None
        on_complete(outcome, now)


def is_idempotent(message: messages.Message) -> bool:
    """Whether the cluster recognises a repeated request, so that its last answer holds for every attempt."""
    if isinstance(message, messages.CommitOffsets):
        return message.commit_number >= 0
    return isinstance(message, IDEMPOTENT)


UNANSWERED_REASON = "an earlier attempt was not answered, and may have been carried out"


def with_unknown_outcome(error: ZBrokerError, reason: str = UNANSWERED_REASON) -> ZBrokerError:
    """The same error with `outcome_unknown`, and the reason in its sentence."""
    if error.outcome_unknown:
        return error
    clone = clone_error(error)
    clone.outcome_unknown = True
    clone.message = f"{error} ({reason})"
    clone.args = (clone.message,)
    return clone


def with_known_outcome(error: ZBrokerError) -> ZBrokerError:
    """The same error without `outcome_unknown`."""
    if not error.outcome_unknown:
        return error
    clone = clone_error(error)
    clone.outcome_unknown = False
    return clone
