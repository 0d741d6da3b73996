"""The first release's clients are refused by name, since they would misread today's replies."""

import msgpack
import pytest
from core.broker.simulated_node import SimulatedNode

from zbroker.core.broker import first_release
from zbroker.protocol import frames

pytestmark = pytest.mark.keyless(reason="the first release has no keys")


@pytest.fixture
def node():
    node = SimulatedNode()
    node.start()
    node.create("t")
    return node


def ask(node, op, connection=b"old", **fields):
    number = next(node.ids)
    node.send_frames(msgpack.packb({"op": op, "id": number, **fields}), client=connection)
    node.run()
    return msgpack.unpackb(frames.encode(node.answer(number, connection)))


@pytest.mark.parametrize(
    ("op", "fields"),
    [("hello", {"client": "zbroker-python 0.1.0"}), ("init_producer", {}), ("offsets", {"topic": "t"})],
)
def test_every_request_of_such_a_connection_is_refused_with_the_way_out(node, op, fields):
    for reply in (ask(node, op, **fields), ask(node, "fetch", topic="t")):
        assert reply["code"] == "unsupported_version"
        assert "first release" in reply["message"]
        assert "install the node's version" in reply["message"]
    assert ask(node, "hello", connection=b"new", software="mine")["op"] == "hello"
    assert ask(node, "fetch", connection=b"bare", topic="t")["op"] == "fetch"


def test_only_so_many_connections_are_remembered(node, monkeypatch):
    monkeypatch.setattr(first_release, "CONNECTIONS_MAX", 2)
    for connection in (b"1", b"2", b"3"):
        ask(node, "init_producer", connection)
    assert [ask(node, "status", connection)["op"] for connection in (b"3", b"2", b"1")] == ["error", "error", "status"]
