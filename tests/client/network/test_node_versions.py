"""A client refuses a node before 0.28 by name, and uses it again once it is upgraded."""

import pytest

from zbroker import Admin, Producer
from zbroker.base.units import Address
from zbroker.client.network.network_client import NetworkClient
from zbroker.errors import UnsupportedVersion, ZBrokerError
from zbroker.operations.deploy.model import DeployError
from zbroker.operations.deploy.watch import check_cluster, read_health
from zbroker.protocol.features import is_too_old
from zbroker.protocol.messages import HelloReply, Status, StatusReply

NODE = Address("127.0.0.1", 5550)


@pytest.mark.parametrize(
    ("version", "is_refused"),
    [("0.3.0", True), ("0.27.2", True), ("0.28.0", False), ("0.100.0", False), ("1.0.0", False)],
)
def test_versions_are_compared_as_numbers(version, is_refused):
    assert is_too_old(f"zbroker {version}") == is_refused


def test_a_refused_node_gets_only_hellos_until_it_is_upgraded():
    network, outcomes = NetworkClient(), []

    def ask(version, *, is_first=False):
        request = network.send(NODE, Status(), lambda _, outcome, *__: outcomes.append(outcome), now=0, timeout=5)
        assert [b"hello" in effect.head for effect in network.effects] == [not is_first]
        network.effects.clear()
        hello = HelloReply(id=0 if is_first else request.id + 1, node="n1", software=f"zbroker {version}")
        network.on_reply(NODE, hello, None, 0)
        return request

    ask("0.27.0", is_first=True)
    ask("0.27.0")
    assert [(type(one), one.outcome_unknown) for one in outcomes] == [
        (UnsupportedVersion, True),
        (UnsupportedVersion, False),
    ]
    assert not network.effects
    reply = StatusReply(id=ask("0.28.0").id)
    assert [b"status" in effect.head for effect in network.effects] == [True]
    network.on_reply(NODE, reply, None, 0)
    assert outcomes[2:] == [reply]


def test_clients_and_a_deployment_name_the_node_and_the_way_out(node, monkeypatch):
    monkeypatch.setattr("zbroker.protocol.features.OLDEST_NODE", (99, 0))
    refusal = r"node \S+ runs zbroker .* upgrade the nodes through 0.28 or with one stop"
    with Admin(node.servers) as admin:
        with pytest.raises(UnsupportedVersion, match=refusal):
            admin.topics()
        with pytest.raises(DeployError, match="Stop all nodes"):
            check_cluster(None, [], read_health(admin))
    with Producer(node.servers, delivery_timeout=1) as producer, pytest.raises(ZBrokerError, match=refusal):
        producer.send("t", b"x").result()
