"""The routed request: each row of its table, and what its errors say about whether it was carried out."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pytest

from zbroker.base.units import Address
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.errors import (
    InternalError,
    InvalidRequest,
    NotEnoughReplicas,
    NotLeader,
    NotReady,
    RequestTimedOut,
    ServersUnreachable,
    TopicExists,
    UnknownTopic,
    ZBrokerError,
)
from zbroker.protocol import messages
from zbroker.protocol.messages import (
    AlterTopic,
    CommitOffsets,
    CreateTopic,
    DeleteTopic,
    FindCoordinatorReply,
    Metadata,
    MetadataReply,
)

A, B, C = (Address(f"10.0.1.{n}", 5550) for n in (1, 2, 3))


class Nodes:
    """A route to whichever nodes a test says."""

    def __init__(self, *nodes: Address) -> None:
        self.nodes: Sequence[Address] | ZBrokerError = nodes
        self.moved = False
        self.failed: list[Address] = []
        self.better: Address | None = None

    def find(self, _now: float) -> Sequence[Address] | ZBrokerError:
        return self.nodes

    def still_leads_to(self, address: Address) -> bool:
        return not self.moved or (not isinstance(self.nodes, ZBrokerError) and address in self.nodes)

    def on_failure(self, address: Address, _error: ZBrokerError, _now: float) -> Address | None:
        self.failed.append(address)
        return self.better

    def on_success(self, _address: Address) -> None:
        pass

    def no_answer(self, last: ZBrokerError | None) -> ZBrokerError:
        return ServersUnreachable(f"nobody: {last}")


class Asking:
    """One request, and what became of it. Nothing is answered unless the test does."""

    def __init__(self, *nodes: Address, message: Any = None, **options: Any) -> None:
        self.exchange = NetworkClient()
        self.route = Nodes(*nodes)
        self.ended: list[tuple[ReplyOrError, float]] = []
        self.request = RoutedRequest(
            message or Metadata(), self.route, self.exchange, RetryBackoff(lambda: 0.0),
            lambda *ended: self.ended.append(ended), now=0.0, **{"attempt_timeout": 2.0, **options},
        )  # fmt: skip
        self.request.step(0.0)

    def sent(self) -> list[Address]:
        """The nodes that requests went to since the last time."""
        effects = self.exchange.take_effects()
        return [effect.address for effect in effects if hasattr(effect, "head")]

    def answer(self, address: Address, now: float, reply: messages.Reply | ZBrokerError) -> None:
        """A node answers; an error arrives as the wire carries it."""
        call = next(call for call in self.exchange.requests.values() if call.address == address)
        if isinstance(reply, ZBrokerError):
            from zbroker.protocol.frames import to_error_reply

            reply = to_error_reply(reply, call.id)
        reply.id = call.id
        self.exchange.on_reply(address, reply, None, now)

    @property
    def error(self) -> ZBrokerError:
        """The error that ended the request."""
        ((outcome, _),) = self.ended
        assert isinstance(outcome, ZBrokerError)
        return outcome


# The table ---


def test_it_waits_until_the_route_names_a_node() -> None:
    asking = Asking()
    assert asking.sent() == []
    asking.route.nodes = (A,)
    asking.request.step(0.5)
    assert asking.sent() == [A]


def test_it_ends_where_no_node_can_ever_answer() -> None:
    asking = Asking()
    asking.route.nodes = UnknownTopic("there is none")
    asking.request.step(0.5)
    assert isinstance(asking.error, UnknownTopic)
    assert not asking.error.outcome_unknown


def test_the_next_node_is_asked_as_well_while_the_others_keep_silent() -> None:
    asking = Asking(A, B, C)
    assert asking.sent() == [A]
    assert asking.request.step(0.05) == 0.1
    assert asking.sent() == []
    asking.request.step(0.1)
    assert asking.sent() == [B]
    asking.request.step(0.16)
    assert asking.sent() == [C]
    asking.answer(B, 0.2, MetadataReply())
    assert [(type(outcome), now) for outcome, now in asking.ended] == [(MetadataReply, 0.2)]
    assert asking.request.answered_by == B
    assert asking.route.failed == [A, C]
    assert not asking.exchange.requests
    assert asking.request.step(9.0) is None


def test_the_next_node_is_asked_at_once_when_one_is_lost() -> None:
    asking = Asking(A, B, C, rounds=1)
    asking.exchange.on_disconnect(A, "gone", 0.01)
    asking.exchange.on_disconnect(B, "gone", 0.02)
    assert asking.sent() == [A, B, C]
    assert not asking.ended
    asking.exchange.on_disconnect(C, "gone", 0.03)
    assert isinstance(asking.error, ServersUnreachable)
    assert asking.route.failed == [A, B, C]
    assert asking.sent() == []


def test_nodes_that_have_failed_are_asked_again_while_the_last_keeps_silent() -> None:
    asking = Asking(A, B, C, rounds=1)
    asking.request.step(0.1)
    asking.exchange.on_disconnect(B, "gone", 0.1)
    asking.exchange.on_disconnect(C, "gone", 0.1)
    assert asking.sent() == [A, B, C]
    assert not asking.ended
    asking.request.step(0.25)
    assert asking.sent() == [B]
    asking.exchange.expire_requests(2.0)
    asking.exchange.on_disconnect(B, "gone", 2.1)
    assert len(asking.ended) == 1


def test_the_last_round_ends_although_silent_nodes_never_fail_at_the_same_time() -> None:
    asking = Asking(A, B, C, rounds=1)
    asking.request.step(0.1)
    asking.request.step(0.2)
    for now, address in enumerate((A, B, C), 1):
        assert not asking.ended
        asking.exchange.on_disconnect(address, "nobody answers", now)
        asking.request.step(now + 0.5)
    assert asking.sent() == [A, B, C, A, B]
    assert isinstance(asking.error, ServersUnreachable)
    assert not asking.exchange.requests


def test_a_node_that_is_likely_to_know_is_asked_while_others_are() -> None:
    asking = Asking(A, B, C)
    asking.request.hedge_to(C, 0.01)
    asking.request.hedge_to(C, 0.01)
    assert asking.sent() == [A, C]
    asking.answer(C, 0.02, MetadataReply())
    assert asking.request.answered_by == C


def test_a_node_that_is_named_by_another_is_asked_next() -> None:
    asking = Asking(A, B, C)
    asking.route.better = C
    asking.answer(A, 0.01, NotLeader("ask c"))
    assert asking.sent() == [A, C]


def test_a_refusal_that_passes_is_tried_again_after_a_pause() -> None:
    asking = Asking(A)
    asking.answer(A, 1.0, NotReady("starting"))
    asking.sent()
    again = asking.request.step(1.0)
    assert again is not None
    assert 1.0 < again < 1.1
    assert asking.sent() == []
    asking.request.step(again)
    assert asking.sent() == [A]
    assert not asking.ended


def test_a_refusal_for_good_ends_it() -> None:
    asking = Asking(A, B)
    asking.answer(A, 0.01, InvalidRequest("no"))
    assert isinstance(asking.error, InvalidRequest)


def test_a_topic_that_is_not_there_may_have_been_made_a_moment_ago() -> None:
    asking = Asking(A)
    asking.answer(A, 0.5, UnknownTopic("there is none"))
    assert not asking.ended
    asking.request.step(1.1)
    asking.answer(A, 1.2, UnknownTopic("there is none"))
    assert isinstance(asking.error, UnknownTopic)


def test_a_reply_that_is_no_answer_is_a_refusal() -> None:
    asking = Asking(A, B, check=lambda reply: None if reply.cluster_id else NotReady("too old"))
    asking.answer(A, 0.01, MetadataReply())
    assert not asking.ended
    asking.answer(B, 0.02, MetadataReply(cluster_id="c"))
    assert asking.request.answered_by == B


def test_another_node_is_asked_at_once_when_the_route_leads_there() -> None:
    asking = Asking(A)
    asking.route.nodes, asking.route.moved = (B,), True
    asking.request.step(0.01)
    assert asking.sent() == [A, B]
    assert len(asking.exchange.requests) == 1


def test_the_deadline_ends_it_wherever_it_is() -> None:
    silent = Asking(A, deadline=1.0)
    assert silent.request.step(0.5) == 1.0
    silent.request.step(1.0)
    assert isinstance(silent.error, ServersUnreachable)
    assert not silent.exchange.requests
    refused = Asking(A, deadline=1.0)
    refused.answer(A, 0.1, NotEnoughReplicas("one is down", outcome_unknown=False))
    refused.request.step(1.0)
    assert isinstance(refused.error, NotEnoughReplicas)
    nowhere = Asking(deadline=1.0)
    nowhere.request.step(1.0)
    assert isinstance(nowhere.error, ServersUnreachable)


def test_what_a_node_said_tells_more_than_the_silence_of_others() -> None:
    """As while a cluster forms: those that run say whom they wait for, which is who does not answer."""
    asking = Asking(A, B, deadline=9.0)
    asking.answer(A, 0.1, NotReady("waits for node2"))
    asking.exchange.on_disconnect(B, "the connection was refused", 0.2)
    asking.request.step(9.0)
    ((error, _),) = asking.ended
    assert isinstance(error, NotReady)
    assert str(error) == "waits for node2"


def test_one_that_is_abandoned_says_nothing_any_more() -> None:
    asking = Asking(A)
    asking.request.cancel()
    assert asking.request.step(1.0) is None
    assert not asking.exchange.requests
    assert asking.ended == []


# Whether it was carried out ---


def refused_after_silence(message: Any, error: ZBrokerError) -> ZBrokerError:
    """The first attempt is lost without an answer, and the second one is refused for good."""
    asking = Asking(A, message=message)
    asking.exchange.on_disconnect(A, "gone", 0.1)
    asking.request.step(1.5)
    asking.answer(A, 1.6, error)
    return asking.error


def test_a_refusal_after_an_unanswered_attempt_leaves_the_outcome_unknown() -> None:
    error = refused_after_silence(AlterTopic(name="t"), InvalidRequest("partitions only grow"))
    assert isinstance(error, InvalidRequest)
    assert error.outcome_unknown
    assert "may have been carried out" in str(error)


def test_a_refusal_of_the_first_attempt_says_that_nothing_was_done() -> None:
    asking = Asking(A, message=AlterTopic(name="t"))
    asking.answer(A, 0.1, NotReady("starting"))
    asking.request.step(1.0)
    asking.answer(A, 1.1, InvalidRequest("no"))
    assert not asking.error.outcome_unknown


@pytest.mark.parametrize(
    ("message", "error"),
    [
        (CreateTopic(name="t", request_id="1" * 32), TopicExists("somebody else's")),
        (DeleteTopic(name="t", request_id="1" * 32), UnknownTopic("somebody else did")),
        (CommitOffsets(group="g", member_id="m", commit_number=7), InvalidRequest("too many")),
    ],
)
def test_what_the_cluster_knows_again_is_answered_for_all_attempts(message: Any, error: ZBrokerError) -> None:
    assert not refused_after_silence(message, error).outcome_unknown


def test_what_changes_nothing_is_never_unknown() -> None:
    asking = Asking(A, deadline=1.0)
    asking.exchange.on_disconnect(A, "gone", 0.1)
    asking.request.step(1.0)
    assert not asking.error.outcome_unknown
    asking = Asking(A, rounds=1)
    asking.answer(A, 0.1, RequestTimedOut("slow"))
    assert not asking.error.outcome_unknown


@pytest.mark.parametrize("name", ["deadline", "route", "closed"])
def test_whoever_gives_up_on_a_silent_node_does_not_know_the_outcome(name: str) -> None:
    """Also where the cluster would know the request again: nobody has said so."""
    asking = Asking(A, message=CreateTopic(name="t", request_id="1" * 32), deadline=1.0)
    if name == "deadline":
        asking.request.step(1.0)
    elif name == "route":
        asking.route.nodes, asking.route.moved = InvalidRequest("nobody"), True
        asking.request.step(0.5)
    else:
        asking.request.fail(InvalidRequest("closed"), 0.5)
    assert asking.error.outcome_unknown


def test_giving_up_before_anything_was_sent_is_certain() -> None:
    asking = Asking(message=CreateTopic(name="t", request_id="1" * 32), deadline=1.0)
    asking.request.step(1.0)
    assert not asking.error.outcome_unknown


def test_a_reply_to_another_kind_of_request_is_an_error() -> None:
    network, outcomes = NetworkClient(), list[ReplyOrError]()
    request = network.send(A, Metadata(), lambda _request, outcome, *_: outcomes.append(outcome), now=0.0, timeout=1.0)
    network.on_reply(A, FindCoordinatorReply(id=request.id), None, 0.1)
    assert isinstance(outcomes[0], InternalError)
