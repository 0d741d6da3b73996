"""Where a client asks a node that does not answer at the address which the cluster tells."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest
from support.fakebroker import FakeBroker, FakeCluster

from zbroker import Admin, Consumer, Producer
from zbroker.base.units import Address
from zbroker.client.admin.requests import AdminRequest, AdminRequests
from zbroker.client.logger import log
from zbroker.client.network import node_addresses
from zbroker.client.network.descriptors import NO_DESCRIPTORS
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import Disconnect, NetworkClient
from zbroker.client.network.node_addresses import UNREACHABLE_GRACE
from zbroker.errors import DeliveryTimeout, ServersUnreachable
from zbroker.protocol import messages
from zbroker.protocol.messages import HelloReply, MetadataReply, Node, Partition, Topic
from zbroker.testing.nodes import NodeProcess, free_ports, wait_for

TYPED = Address("localhost", 15550)
"""A forwarded port, as the application has named it."""
TOLD = Address("172.17.0.2", 5550)
OWN = Address("10.0.0.2", 5550)


@pytest.fixture(autouse=True)
def no_earlier_warnings() -> None:
    """A thread writes the log, and may still have warnings of other tests."""
    assert log.flush(20)


def client(
    *,
    own: str = "",
    alive: bool = True,
    typed: str = "node1",
    servers: Sequence[Address] = (TYPED,),
) -> MetadataCache:
    """A client that has reached node1, or another, at `TYPED`, and was told that node1 is at `TOLD`."""
    exchange = NetworkClient()
    cluster = MetadataCache(servers, exchange, lambda: 0.0)
    cluster.track("t", 0.0)
    exchange.on_reply(TYPED, HelloReply(node=typed), None, 0.0)
    node = Node(name="node1", host=TOLD.host, port=TOLD.port, internal_address=own, alive=alive)
    part = Partition(partition=0, leader="node1", leader_epoch=0, replicas=["node1"], isr=["node1"])
    topic = Topic(name="t", topic_id="1", partitions=[part])
    cluster.update(MetadataReply(cluster_id="c", metadata_offset=1, nodes=[node], topics=[topic]), 0.0)
    return cluster


def leader(cluster: MetadataCache) -> Address | None:
    found = cluster.leader("t", 0)
    return None if found is None else found.address


def lose(cluster: MetadataCache, address: Address, now: float) -> None:
    cluster.node_addresses._network.on_disconnect(address, "nobody answers", now)


def test_the_told_address_first_and_then_the_one_that_was_typed(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = client()
    assert leader(cluster) == TOLD
    lose(cluster, TOLD, 1.0)
    assert (leader(cluster), cluster.nodes) == (TYPED, {"node1": TYPED})
    cluster.node_addresses.on_metadata("node1", 100.0)
    assert cluster.node_addresses.unreachable_error(TYPED) is None
    assert log.flush(20)
    (said,) = caplog.messages
    assert said.startswith(
        "node1 is asked at localhost:15550: it does not answer at 172.17.0.2:5550, its address in the cluster's "
        "configuration (nobody answers); a link may be down, or a firewall in the way. Only if that address never "
        "works from here, as behind NAT, correct that address, or set a separate address for clients"
    )
    assert said.endswith("advertised: HOST:PORT}`")
    # A node that starts again may have another address by then: what it tells is tried anew.
    lose(cluster, TYPED, 2.0)
    assert leader(cluster) == TOLD


def test_clients_among_the_nodes_use_the_address_that_the_nodes_use() -> None:
    cluster = client(own=str(OWN), typed="node2")
    lose(cluster, TOLD, 1.0)
    assert leader(cluster) == OWN


def test_no_way_to_a_node_that_is_up_is_an_error_that_says_whose_address_it_is(
    caplog: pytest.LogCaptureFixture,
) -> None:
    cluster = client(typed="node2")
    lose(cluster, TOLD, 1.0)
    assert cluster.node_addresses.unreachable_error(TOLD) is None, "it may have died just now"
    cluster.node_addresses.on_metadata(None, 1.0 + UNREACHABLE_GRACE)
    lose(cluster, TOLD, 1.0 + UNREACHABLE_GRACE)
    assert cluster.node_addresses.unreachable_error(TOLD) is None, "without a controller nobody knows who is up"
    cluster.node_addresses.on_metadata("node1", 1.0 + UNREACHABLE_GRACE)
    assert cluster.node_addresses.unreachable_error(TOLD) is None, "it may have come back just now"
    cluster.node_addresses.on_metadata("node1", 1.0 + 2 * UNREACHABLE_GRACE)
    lose(cluster, TOLD, 1.0 + 2 * UNREACHABLE_GRACE)
    error = cluster.node_addresses.unreachable_error(TOLD)
    assert error is not None
    assert error.details == {"node": "node1", "address": "172.17.0.2:5550"}
    assert str(error).startswith(
        "node1 is up, and cannot be reached from here: it does not answer at 172.17.0.2:5550, its address in the "
        "cluster's configuration (nobody answers)"
    )
    assert log.flush(20)
    assert caplog.record_tuples == [("zbroker.client", logging.WARNING, str(error))]
    cluster.node_addresses._network.on_reply(TOLD, HelloReply(node="node1"), None, 9.0)
    assert cluster.node_addresses.unreachable_error(TOLD) is None


def fail_for_long(cluster):
    """Lets the node at `TOLD` stay silent, while the metadata say that it is up."""
    lose(cluster, TOLD, 1.0)
    for now in (1.0, 1.0 + UNREACHABLE_GRACE):
        cluster.node_addresses.on_metadata("node2", now)


@pytest.mark.parametrize("own", ["", str(OWN)])
def test_silence_does_not_prove_an_address_wrong(own) -> None:
    cluster = client(typed="node2", own=own)
    fail_for_long(cluster)
    said = str(cluster.node_addresses.never_reached_error(leader(cluster)))
    assert "; a link may be down, or a firewall in the way. Only if that address never works from here" in said


def test_no_address_is_blamed_for_a_lack_of_descriptors() -> None:
    cluster = client(typed="node2")
    cluster.node_addresses.on_disconnect(TOLD, NO_DESCRIPTORS, 1.0)
    said = str(cluster.node_addresses.unreachable_error(TOLD, at_once=True))
    assert said == f"node1 is up, and cannot be reached from here: {NO_DESCRIPTORS}"


def test_a_second_connection_to_a_node_is_closed_once_the_first_works_and_it_is_idle() -> None:
    cluster = client()
    network = cluster.node_addresses._network
    cluster.step(1.0)
    assert TYPED in network.connected, "it may be the only way to the node"
    (request,) = network.requests.values()  # for metadata
    assert request.address == TYPED
    network.on_reply(TOLD, HelloReply(node="node1"), None, 1.0)
    cluster.step(1.0)
    assert TYPED in network.connected
    network.cancel(request)
    cluster.step(1.0)
    assert list(network.connected) == [TOLD]
    assert Disconnect(TYPED, has_failed=False) in network.effects
    assert cluster.find(1.0)[-1] == TYPED


def test_the_answer_of_another_node_proves_an_address_wrong() -> None:
    cluster = client(typed="node2")
    cluster.node_addresses._network.on_reply(TOLD, HelloReply(node="node2"), None, 1.0)
    said = str(cluster.node_addresses.unreachable_error(TOLD, at_once=True))
    assert "answers there); correct that address" in said


def test_no_address_is_blamed_for_the_time_in_which_the_clients_own_link_was_down() -> None:
    cluster = client(typed="node2")
    addresses = cluster.node_addresses
    fail_for_long(cluster)
    lose(cluster, TYPED, 5.0)
    silence = ServersUnreachable(f"{TOLD}: nobody answers")
    cluster.on_failure(TOLD, silence, 6.0)
    assert "is up" not in str(cluster.no_answer(silence))
    assert addresses.never_reached_error(TOLD) is None
    addresses._network.on_reply(TYPED, HelloReply(node="node2"), None, 20.0)
    addresses.on_metadata("node2", 20.0)
    assert addresses.never_reached_error(TOLD) is None, "its connection may take a moment longer"
    addresses.on_metadata("node2", 20.0 + UNREACHABLE_GRACE)
    assert addresses.never_reached_error(TOLD) is not None


@pytest.mark.parametrize(("controller", "alive"), [(None, True), ("node2", False)])
def test_the_grace_begins_when_a_node_is_first_said_to_be_back(controller, alive) -> None:
    cluster = client(typed="node2", alive=alive)
    addresses = cluster.node_addresses
    lose(cluster, TOLD, 1.0)
    addresses.on_metadata(controller, 1.0)
    addresses.update("c", [Node(name="node1", host=TOLD.host, port=TOLD.port, alive=True)])
    addresses.on_metadata("node2", 60.0)
    assert addresses.never_reached_error(TOLD) is None
    addresses.on_metadata("node2", 60.0 + UNREACHABLE_GRACE)
    assert addresses.never_reached_error(TOLD) is not None


def test_a_node_that_was_not_there_at_the_start_and_has_just_stopped_is_not_called_up(caplog) -> None:
    cluster = client(typed="node2")
    lose(cluster, TOLD, 1.0)
    for now in (2.0, 3600.0):
        cluster.node_addresses.on_metadata("node2", now)
    lose(cluster, TOLD, 3601.0)
    assert cluster.node_addresses.unreachable_error(TOLD) is None
    assert log.flush(20)
    assert caplog.messages == []


def test_the_grace_begins_anew_after_no_node_has_answered() -> None:
    cluster = client(typed="node2")
    up = msgspec.structs.replace(cluster.last_reply, controller="node2")
    lose(cluster, TOLD, 1.0)
    for now, outcome in (1.0, up), (30.0, ServersUnreachable("none")), (60.0, up), (60.0 + UNREACHABLE_GRACE, up):
        assert cluster.node_addresses.never_reached_error(TOLD) is None
        cluster._refresh_request = SimpleNamespace(answered_by=TYPED)
        cluster._on_reply(outcome, now)
    assert cluster.node_addresses.never_reached_error(TOLD) is not None


def test_a_node_that_starts_again_under_a_wrong_address_is_asked_where_it_has_answered() -> None:
    cluster = client()
    wrong = Address("192.168.1.12", 5550)
    lose(cluster, TYPED, 1.0)
    node = Node(name="node1", host=wrong.host, port=wrong.port)
    reply = cluster.last_reply
    assert reply is not None
    cluster.update(MetadataReply(cluster_id="c", metadata_offset=2, nodes=[node], topics=reply.topics), 2.0)
    for now in (2.0, 12.0, 22.0):  # it takes its time to start: nobody gives up
        assert leader(cluster) == wrong
        lose(cluster, wrong, now)
        assert leader(cluster) == TYPED
        lose(cluster, TYPED, now + 5)
        cluster.node_addresses.on_metadata("node1", now + 5)
        assert cluster.node_addresses.never_reached_error(leader(cluster)) is None
    lose(cluster, wrong, 30.0)
    cluster.node_addresses._network.on_reply(TYPED, HelloReply(node="node1"), None, 31.0)
    assert leader(cluster) == TYPED


def test_a_server_that_was_named_and_not_asked_yet_may_be_the_node() -> None:
    named = Address("localhost", 15560)
    cluster = client(typed="node2", servers=[TYPED, named])
    lose(cluster, TOLD, 1.0)
    assert leader(cluster) == named
    cluster.node_addresses._network.on_reply(named, HelloReply(node="node3"), None, 2.0)
    assert leader(cluster) == TOLD, "it is another one"


def test_a_node_is_asked_how_it_is_at_servers_that_may_be_others() -> None:
    named = Address("localhost", 15560)
    cluster = client(typed="node2", servers=[TYPED, named])
    exchange = cluster.node_addresses._network
    requests, answers = AdminRequests(exchange, cluster, lambda: 0.0), list[Any]()
    requests.submit(AdminRequest(messages.Status(), TOLD), answers.append, 60.0, 1.0)
    for now, name in ((1.0, "node3"), (3.0, "node1")):
        requests.step(now)
        lose(cluster, TOLD, now)
        (call,) = exchange.requests.values()
        assert call.address == named
        exchange.on_reply(named, messages.StatusReply(id=call.id, node=name), None, now)
    assert [answer.node for answer in answers] == ["node1"], "what another node says of itself is no answer"


def test_a_node_that_is_down_or_was_there_before_is_waited_for() -> None:
    for cluster in (client(alive=False, typed="node2"), client(typed="node2")):
        if cluster.last_reply is not None and cluster.last_reply.nodes[0].alive:
            cluster.node_addresses._network.on_reply(TOLD, HelloReply(node="node1"), None, 0.0)
        for now in (1.0, 100.0):
            lose(cluster, TOLD, now)
            cluster.node_addresses.on_metadata("node1", now)
        assert cluster.node_addresses.unreachable_error(TOLD) is None
        assert leader(cluster) == TOLD


@pytest.mark.parametrize(("node", "cluster_id"), [("node2", "c"), ("node1", "other")])
def test_an_address_at_which_somebody_else_answers_is_none(
    node: str, cluster_id: str, caplog: pytest.LogCaptureFixture
) -> None:
    cluster = client()
    hello = HelloReply(node=node, cluster_id=cluster_id)
    cluster.node_addresses._network.on_reply(TOLD, hello, None, 1.0)
    assert leader(cluster) == TYPED
    assert log.flush(20)
    assert f"({node}{' of another cluster' * (cluster_id != 'c')} answers there)" in caplog.text


def test_an_answer_that_does_not_come_is_not_waited_for_where_there_is_another_way(
    caplog: pytest.LogCaptureFixture,
) -> None:
    """As where a name server is down: that alone takes it many seconds to be known."""
    assert log.flush(20)
    caplog.clear()  # lines of an earlier test may have waited for the log's thread
    cluster = client()
    exchange = cluster.node_addresses._network
    exchange.send(TOLD, messages.Status(), lambda *_: None, now=1.0, timeout=10.0)
    due = cluster.step(1.5)
    assert due is not None
    assert due <= 1.0 + node_addresses.FALLBACK_DELAY
    assert leader(cluster) == TOLD
    cluster.step(1.0 + node_addresses.FALLBACK_DELAY)
    assert leader(cluster) == TYPED
    assert log.flush(20)
    assert not caplog.messages, "it may only be slow"
    exchange.on_disconnect(TOLD, "the name cannot be resolved", 9.0)
    assert log.flush(20)
    assert "the name cannot be resolved" in caplog.text
    assert leader(cluster) == TYPED


def test_a_starting_node_that_has_refused_its_hello_is_not_looked_for_elsewhere() -> None:
    """A key file may still name a machine's former address."""
    cluster = client(typed="node2", servers=[TYPED, Address("10.0.0.99", 5550)])
    exchange = cluster.node_addresses._network
    exchange.send(TOLD, messages.Status(), lambda *_: None, now=1.0, timeout=10.0)
    exchange.on_heard(TOLD)
    cluster.step(1.0 + node_addresses.FALLBACK_DELAY)
    assert leader(cluster) == TOLD


def test_a_connection_that_stays_silent_counts_as_none() -> None:
    cluster = client()
    exchange = cluster.node_addresses._network
    exchange.send(TOLD, messages.Status(), lambda *_: None, now=0.0, timeout=1.0)
    exchange.expire_requests(1.0)
    assert leader(cluster) == TYPED


def test_a_forwarded_port_is_enough_to_write_and_read(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """The node's address is one that only its container knows."""
    port = free_ports(4)
    place = {"address": f"only-in-docker.invalid:{port}", "listen": "127.0.0.1"}
    cluster = {"name": "lab", "nodes": {"node1": place}}
    node = NodeProcess(tmp_path, port=port, cluster=cluster).start()
    try:
        with Admin(node.servers) as admin:
            admin.create_topic("t")
            assert admin.cluster().nodes[0].software, "it was asked itself"
        with Producer(node.servers) as producer:
            producer.send("t", b"x").result(10)
        with Consumer(node.servers, "t", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"x"]
    finally:
        node.stop()
    assert log.flush(20)
    assert any("node1 is asked at 127.0.0.1" in message for message in caplog.messages)


def hidden(broker: FakeBroker, request: Any, _body: Any) -> Any:
    """There is another node, known by a name that only its container has."""
    if not isinstance(request, messages.Metadata):
        return None
    reply = broker._metadata(request)
    reply.nodes.append(Node(name="node2", host="node2.invalid", port=5550))
    return reply


@pytest.mark.slow
def test_who_has_read_before_goes_on_once_a_way_opens(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(node_addresses, "UNREACHABLE_GRACE", 0.2)
    with (
        FakeCluster({"t": 1}, 1, hidden) as cluster,
        Consumer(cluster.servers, "t", start="earliest") as consumer,
        Producer(cluster.servers) as producer,
    ):
        producer.send("t", b"1").result(10)
        assert [record.value for record in consumer.poll(10)] == [b"1"]
        cluster.move("t", 0, "node2")

        def is_told() -> bool:
            assert not consumer.poll(0.1)
            return "node2 is up, and cannot be reached" in caplog.text

        wait_for(is_told)
        cluster.move("t", 0, "n1")
        producer.send("t", b"2").result(10)
        assert [record.value for record in consumer.poll(10)] == [b"2"]


@pytest.mark.slow
def test_who_waits_for_records_of_a_node_that_cannot_be_reached_is_told(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def resolve_host(_host: str) -> tuple[str, ...]:
        raise OSError(-2, "Name or service not known")  # at once, however slow the machine's name server is

    monkeypatch.setattr("zbroker.client.network.sockets.resolve_host", resolve_host)
    monkeypatch.setattr(node_addresses, "UNREACHABLE_GRACE", 0.2)
    said = r"node2 is up, and cannot be reached .* at node2\.invalid:5550, its address in the cluster's config"
    with FakeCluster({"t": 1}, 1, hidden) as cluster:
        cluster.move("t", 0, "node2")
        with Consumer(cluster.servers, "t", start="earliest") as consumer:
            for _ in range(2):  # again, for as long as it is so
                with pytest.raises(ServersUnreachable, match=said):
                    consumer.poll(10)
        with (
            Producer(cluster.servers, delivery_timeout=3.0) as producer,  # the grace begins after the name's look-up
            pytest.raises(DeliveryTimeout, match=said),
        ):
            producer.send("t", b"").result(10)
