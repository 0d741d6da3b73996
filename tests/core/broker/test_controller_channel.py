"""Requests to the controller: answered late, twice, by another, to another start, or by one that lies."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from core.broker.simulated_node import SimulatedNode
from simulation.scenario import Scenario

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.core.broker.cluster.peer_connections import PeerConnection
from zbroker.core.metadata.state import ClusterState
from zbroker.errors import InvalidRequest, NotReady
from zbroker.protocol import messages
from zbroker.protocol.peer_messages import (
    AllocateProducerIds,
    ControlledShutdown,
    ForwardedReply,
    ForwardedRequest,
    ReplaceLeader,
)
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster


class StubSurroundings:
    """The metadata, the desk and the mesh of one node, all played by the test."""

    def __init__(self) -> None:
        self.applied_offset = 5
        self.allowance = 0
        self.cluster_state = ClusterState()
        self.leader: str | None = "n2"
        self.taken: list[tuple[str, Any, Callable[[ControllerResult], None]]] = []
        self.sent: list[tuple[str, Any]] = []
        self.by_name = {"n2": PeerConnection(incarnation=1), "n3": PeerConnection(incarnation=1)}
        self.told: list[ControllerResult] = []
        self.channel = ControllerChannel("n1", self, self, self)  # type: ignore[arg-type]

    def handle(self, node: str, request: Any, answer: Callable[[ControllerResult], None], wall: int, **_: Any) -> None:
        self.taken.append((node, request, answer))

    def send(self, node: str, message: Any) -> None:
        self.sent.append((node, message))

    def ask(self, **more: Any) -> int:
        """A petition; its number."""
        self.channel.ask(AllocateProducerIds(), self.told.append, 0, **more)
        if self.leader == "n1":
            return 0
        number: int = self.sent[-1][1].number
        return number

    def forward(self, number: int, start: int = 1, sender: str = "n2", request: Any = None) -> None:
        message = ForwardedRequest(number=number, request=request or AllocateProducerIds())
        self.channel.on_forwarded_request(sender, start, message, 0)


# Who asks ---


def test_an_answer_counts_once_and_once_what_it_goes_by_is_known_here() -> None:
    stub = StubSurroundings()
    number = stub.ask()
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=7, result={"first": 1}))
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=3, result={"first": 2}))
    assert not stub.told
    stub.applied_offset = 7
    stub.channel.on_metadata(10)
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=3, result={"first": 3}))
    assert [each.values for each in stub.told] == [{"first": 1}]


def test_another_controller_is_asked_again_and_either_may_answer() -> None:
    stub = StubSurroundings()
    number = stub.ask()
    stub.leader = "n3"
    stub.channel.on_metadata(10)
    assert [node for node, _ in stub.sent] == ["n2", "n3"]
    assert {message.number for _, message in stub.sent} == {number}
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, code="not_ready", message="not any more"))
    assert not stub.told
    stub.channel.on_forwarded_reply(
        ForwardedReply(number=number, applied_below=2, code="invalid_request", message="no")
    )
    assert isinstance(stub.told[0].error, InvalidRequest)


def test_an_answer_that_never_comes_to_hold_is_asked_for_again() -> None:
    """An absurd answer keeps nobody from registering for ever."""
    stub = StubSurroundings()
    number = stub.ask()
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=2**62))
    for now in range(0, 30_000, 100):
        stub.channel.on_tick(now, 0)
    assert len(stub.sent) > 1
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=5))
    assert len(stub.told) == 1


def test_a_silent_controller_is_asked_ever_more_rarely_and_a_refusing_one_soon() -> None:
    stub = StubSurroundings()
    number = stub.ask()
    times = []
    for now in range(0, 3700, 100):
        stub.sent.clear()
        stub.channel.on_tick(now, 0)
        times += [now] * len(stub.sent)
        if now == 3400:
            stub.channel.on_forwarded_reply(ForwardedReply(number=number, code="not_ready", message="not yet"))
    assert times == [200, 600, 1400, 2400, 3400, 3600]


def test_the_own_controller_is_asked_again_only_after_a_refusal() -> None:
    stub = StubSurroundings()
    stub.leader = "n1"
    stub.ask()
    stub.channel.on_tick(1000, 0)
    assert len(stub.taken) == 1
    stub.taken[0][2](ControllerResult(0, error=NotReady("not yet")))
    stub.channel.on_tick(1100, 0)
    assert len(stub.taken) == 2


def test_a_request_whose_time_is_up_is_told_so_once() -> None:
    stub = StubSurroundings()
    number = stub.ask(timeout=300)
    stub.channel.on_tick(300, 0)
    stub.channel.on_forwarded_reply(ForwardedReply(number=number, applied_below=1))
    (told,) = stub.told
    assert isinstance(told.error, NotReady)
    assert told.error.outcome_unknown


# Who is asked ---


def test_a_start_is_not_told_what_the_one_before_it_asked() -> None:
    """Each start counts its requests from one: the answer would be taken for that of another request."""
    stub = StubSurroundings()
    stub.forward(1)
    stub.by_name["n2"] = PeerConnection(incarnation=2)
    stub.taken[0][2](ControllerResult(5))
    assert not stub.sent
    stub.forward(1, start=2)
    stub.taken[1][2](ControllerResult(6))
    assert [(node, message.applied_below) for node, message in stub.sent] == [("n2", 6)]


def test_a_request_that_is_repeated_is_decided_once_and_answered_each_time() -> None:
    stub = StubSurroundings()
    stub.forward(1)
    stub.forward(1)
    stub.forward(2)
    stub.forward(1, sender="n3")
    assert len(stub.taken) == 3, "n3 counts for itself"
    stub.taken[0][2](ControllerResult(5, {"first": 7}))
    stub.forward(1)
    assert len(stub.taken) == 3
    assert [message.result for _, message in stub.sent] == [{"first": 7}] * 2


def test_what_was_not_decided_is_decided_when_it_is_repeated() -> None:
    stub = StubSurroundings()
    stub.forward(1)
    stub.taken[0][2](ControllerResult(0, error=NotReady("not the controller")))
    stub.forward(1)
    assert len(stub.taken) == 2


@pytest.mark.slow
def test_what_is_remembered_of_answers_is_bounded() -> None:
    stub = StubSurroundings()
    for number in range(5000):
        stub.forward(number)
        stub.taken[-1][2](ControllerResult(5, {"first": number}))
    stub.forward(4999)
    assert len(stub.taken) == 5000
    assert sum(len(replies) for _, replies in stub.channel._replies.values()) <= 1000


# In a cluster ---


@pytest.mark.parametrize("request_id", ["", "mine"])
def test_the_next_controller_knows_what_the_one_before_it_committed(request_id: str) -> None:
    """A client that gives its request no name is told of its own topic, not that there is one already."""
    scenario = Scenario()
    controller = scenario.controller
    assert controller is not None
    node, third = (each for each in scenario.cluster.up if each is not controller)
    found: list[Any] = []
    for request in (
        messages.CreateTopic(name="u", settings={"partitions": 1}, request_id=request_id),
        messages.DeleteTopic(name="t", request_id=request_id + " again" if request_id else ""),
    ):
        scenario.admin.request(request, found.append, patience=0.0, node=node.name)
    scenario.cluster.network.cut(controller.name, node.name)
    scenario.cluster.run_until(lambda: set(third.broker.metadata.topic_ids) == {"u"}, 5, "both are committed")
    assert not found
    controller.kill()
    scenario.cluster.run_until(lambda: len(found) == 2, 20, "both are answered")
    assert {type(each) for each in found} == {messages.CreateTopicReply, messages.DeleteTopicReply}


def test_a_deletion_is_named_by_what_it_deletes() -> None:
    simulated = SimulatedNode()
    simulated.start()
    topic_id = simulated.create("t")
    simulated.create("u")
    reply = simulated.ask(messages.DeleteTopic(name="v", topic_id=topic_id, request_id="1"))
    assert reply.code == "invalid_request"
    reply = simulated.ask(messages.DeleteTopic(name="u", topic_id=topic_id, request_id="2"))
    assert reply.code == "invalid_request"
    assert set(simulated.broker.metadata.topic_ids) == {"t", "u"}


def test_another_node_does_not_depose_a_leader() -> None:
    scenario = Scenario()
    epoch, (a, b) = scenario.state.epoch, scenario.followers
    controller = scenario.controller
    assert controller is not None
    other = a if a is not controller else b
    request = ReplaceLeader(topic_id=scenario.topic_id, partition=0, epoch=epoch)
    other.broker.controller_channel.ask(request, lambda _: None, 0)
    scenario.cluster.run(1)
    assert scenario.state.epoch == epoch


@pytest.mark.slow
@pytest.mark.parametrize("result", [{}, {"first": "x", "count": None}, {"first": -1, "count": 2**40}])
def test_an_answer_that_lacks_what_was_asked_for_is_an_error(result: dict[str, Any]) -> None:
    """Nobody stops for it."""
    cluster = SimulatedCluster(1)
    cluster.form()
    controller = next(each for each in cluster.up if each.broker.quorum.is_controller)
    other = next(each for each in cluster.up if each is not controller)
    admin = SimulatedAdmin("admin", cluster)
    found: list[Any] = []
    controller.broker.controller_channel.on_forwarded_request = lambda *_: None  # type: ignore[assignment,method-assign]
    admin.request(messages.InitProducerId(), found.append, patience=5.0, node=other.name)
    admin.request(messages.DeleteTopic(name="x", request_id="1"), found.append, patience=5.0, node=other.name)
    cluster.run(0.1)
    for number in range(20):
        controller.broker.peers.send(other.name, ForwardedReply(number=number, result=result))
    cluster.run_until(lambda: len(found) == 2, 10, "both are answered")
    assert other.is_up


@pytest.mark.slow
def test_who_left_and_is_back_is_not_fenced_by_its_leave() -> None:
    scenario = Scenario()
    controller = scenario.controller
    assert controller is not None
    follower = next(each for each in scenario.cluster.up if each is not controller)
    before = follower.broker.settings.incarnation
    follower.kill()
    scenario.cluster.run(0.2)
    follower.start()
    scenario.serves(follower)
    late = ControlledShutdown(incarnation=before, stopped=True)
    follower.broker.controller_channel.ask(late, lambda _: None, 0)
    scenario.cluster.run(0.3)
    assert controller.broker.metadata.is_up(follower.name)
