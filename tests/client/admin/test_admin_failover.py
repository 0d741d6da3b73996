"""An admin client across several nodes, in simulated time: whom it asks, and what a node that is down costs."""

from __future__ import annotations

from typing import Any

import pytest
from client.sim_clients import SimAdmin
from client.sim_cluster import SESSION_TIMEOUT, SimCluster

from zbroker.base.units import Address
from zbroker.client.admin import operations
from zbroker.client.network.backoff import Backoff
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.client.network.sockets import ClientSockets, ServerSockets
from zbroker.errors import NotReady, ServersUnreachable, UnknownTopic
from zbroker.protocol import messages
from zbroker.protocol.messages import Metadata, MetadataReply

A, B, C = (Address(f"10.0.1.{n}", 5550) for n in (1, 2, 3))


# Admin ---


@pytest.mark.parametrize(("state", "most"), [("down", 0.02), ("frozen", 1.2), ("dark", 1.2)])
def test_a_node_that_is_down_costs_little_and_leaves_its_columns_empty(state: str, most: float) -> None:
    world = SimCluster(partitions=3)
    admin = SimAdmin(world, servers=[world.nodes["n1"].address])
    world.nodes["n2"].state = state
    begun = world.now
    found = admin.call(operations.cluster())
    assert [node.software for node in found.nodes] == ["simulated", None, "simulated"]
    assert world.now - begun < most
    begun = world.now
    topic = admin.call(operations.describe_topic("t"))
    assert [part.end_offset for part in topic.partitions] == [0, None, 0]
    assert topic.partitions[1].leader == "n2"
    assert world.now - begun < most


def test_a_partition_that_moves_meanwhile_is_asked_for_again() -> None:
    world = SimCluster()
    admin = SimAdmin(world)
    flow = operations.describe_topic("t")
    tasks = flow.send(admin._outcomes(flow.send(None), 10.0))
    world.move(0, "n2")
    world.run_for(0.1)
    asked_again = flow.send(admin._outcomes(tasks, 10.0))
    assert isinstance(asked_again[0].message, Metadata)
    asked_elsewhere = flow.send(admin._outcomes(asked_again, 10.0))
    with pytest.raises(StopIteration) as end:
        flow.send(admin._outcomes(asked_elsewhere, 10.0))
    assert end.value.value.partitions[0].leader == "n2"
    assert end.value.value.partitions[0].end_offset == 0


def test_a_change_goes_to_the_controller_that_another_node_names() -> None:
    world = SimCluster()
    admin = SimAdmin(world, servers=[world.nodes["n3"].address])
    admin.call(operations.topics(False))
    begun = world.now
    assert admin.call(operations.create_topic("t", {})).name == "t"
    assert world.now - begun < 0.01
    made = [address for _, address, request in admin.transmitted if isinstance(request, messages.CreateTopic)]
    assert made == [world.nodes["n1"].address]


@pytest.mark.parametrize("server", ["n1", "n2", "n3"])
def test_a_node_that_knows_no_controller_is_not_asked_for_ever(server: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """The controller n1 is cut off from the other nodes, which elect n2. The client still reaches all three."""
    world = SimCluster()
    admin = SimAdmin(world, servers=[world.nodes[server].address])
    assert admin.call(operations.cluster()).controller == "n1"
    metadata = world._metadata

    def after_the_cut(node: Any) -> MetadataReply:
        reply = metadata(node)
        reply.controller = None if node.name == "n1" else "n2"
        return reply

    monkeypatch.setattr(world, "_metadata", after_the_cut)
    admin.call(operations.cluster())
    assert [admin.call(operations.cluster()).controller for _ in range(3)] == ["n2"] * 3


def test_a_change_waits_for_a_controller_to_be_elected(monkeypatch: pytest.MonkeyPatch) -> None:
    """Every node says that it is not ready; the request, with one id, is repeated until one is."""
    world = SimCluster()
    admin = SimAdmin(world)
    ready_at, handle = world.now + 0.4, world._handle
    ids = set()

    def electing(node: Any, request: Any, body: Any, answer: Any) -> None:
        if isinstance(request, messages.CreateTopic):
            ids.add(request.request_id)
            if world.now < ready_at:
                raise NotReady("a controller is being elected")
        handle(node, request, body, answer)

    monkeypatch.setattr(world, "_handle", electing)
    assert admin.call(operations.create_topic("t", {})).name == "t"
    assert world.now < ready_at + 0.15
    assert len(ids) == 1
    assert len(admin.times_sent(messages.CreateTopic)) < 60

    ready_at = world.now + 100
    begun = world.now
    with pytest.raises(NotReady):
        admin.call(operations.create_topic("t", {}), timeout=2.0)
    assert 1.9 < world.now - begun < 2.1


def test_a_change_that_a_frozen_node_got_goes_to_another() -> None:
    world = SimCluster()
    admin = SimAdmin(world)
    world.freeze("n1")
    world.nodes["n1"].state = "frozen"
    begun = world.now
    assert admin.call(operations.create_topic("t", {})).name == "t"
    assert world.now - begun < SESSION_TIMEOUT + 0.2


def test_a_node_that_cannot_say_whether_there_is_a_topic_is_not_believed() -> None:
    world = SimCluster()
    admin = SimAdmin(world, servers=[world.nodes["n3"].address])
    asked: list[Any] = []
    metadata = world._metadata

    def behind(node: Any) -> MetadataReply:
        reply = metadata(node)
        if not asked:
            reply.topics = [messages.Topic(name="t", error="not_ready")]
        asked.append(node)
        return reply

    world._metadata = behind  # type: ignore[method-assign]
    assert admin.call(operations.describe_topic("t")).partitions[0].end_offset == 0
    for code, error in (("unknown_topic", UnknownTopic), ("not_ready", NotReady)):
        world._metadata = lambda _node: MetadataReply(  # type: ignore[method-assign]
            cluster_id="c",
            metadata_offset=99,
            topics=[messages.Topic(name="t", error=code)],  # noqa: B023
        )
        with pytest.raises(error):
            admin.call(operations.describe_topic("t"))


def test_nobody_answers() -> None:
    world = SimCluster()
    admin = SimAdmin(world)
    for node in world.nodes.values():
        node.state = "down"
    begun = world.now
    with pytest.raises(ServersUnreachable, match="refused"):
        admin.call(operations.cluster(), timeout=1.0)
    assert world.now - begun < 1.1
    assert len(admin.times_sent(Metadata)) < 80


# Pauses ---


def test_pauses_are_a_share_of_the_time_that_has_passed() -> None:
    backoff = Backoff(lambda: 0.0)
    passed = 0.0
    for _ in range(40):
        pause = backoff.next()
        assert pause <= 0.006 + 0.26 * passed
        passed += pause
    assert pause == 1.0


# The thread ---


def test_what_a_server_answered_before_it_went_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The reply and the end of the connection are noticed in one turn, the end first."""
    exchange = NetworkClient()
    handler = LoopHandler(exchange, MetadataCache((A,), exchange, float))
    sockets = ClientSockets(handler, "test", lambda _command: None)
    server = ServerSockets(A)
    outcomes: list[Any] = []
    call = exchange.send(A, Metadata(), lambda _call, outcome, *_: outcomes.append(outcome), now=0.0, timeout=1.0)

    def answered(_sock: Any, _server: ServerSockets, now: float, _most: int) -> None:
        exchange.on_reply(A, MetadataReply(id=call.id), None, now)

    class Monitor:
        events = [[b"\x00\x02" + bytes(4)]]  # noqa: RUF012

        def recv_multipart(self, _flags: int) -> list[bytes]:
            import zmq

            if not self.events:
                raise zmq.Again
            return self.events.pop()

    monkeypatch.setattr(sockets, "_read_dealer", answered)
    monkeypatch.setattr(sockets, "_close_dealers", lambda *_: None)
    server.dealer = object()  # type: ignore[assignment]
    sockets._read_monitor(Monitor(), server, 0.1)  # type: ignore[arg-type]
    sockets.close(0)
    assert [type(outcome) for outcome in outcomes] == [MetadataReply]
