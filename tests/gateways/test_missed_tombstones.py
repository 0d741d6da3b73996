"""Readers without a group, which compaction does not wait for, at `zbroker web` and at the plain port."""

import itertools

import pytest
import zmq
from gateways.plain.callers import Caller as PlainCaller
from gateways.web.callers import Caller
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.gateways.plain.tokens import Cursor, format_token, parse_token
from zbroker.gateways.reading.positions import NONE
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

NAMES = (f"t{number}" for number in itertools.count())
KEPT = [b"a", b"b", b"c"]
SETTINGS = {"cleanup": "compact", "tombstone_grace": "1s", "segment_age": "1s", "min_dirty": 1}


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), plain=True) as running:
        yield running


@pytest.fixture(scope="module")
def caller(node, tmp_path_factory):
    with WebProcess(tmp_path_factory.mktemp("web"), node.servers) as web:
        yield Caller(web.port)


@pytest.fixture
def port(node):
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger, socket.rcvtimeo = 0, 60_000
        socket.connect(f"tcp://{node.plain}")
        yield PlainCaller(socket)


@pytest.fixture
def topic(node):
    name = node.admin.create_topic(next(NAMES), **SETTINGS).name
    with Producer(node.servers) as producer:
        for key in [b"gone", *KEPT]:
            producer.send(name, key, key).result(PATIENCE)
    return name


def delete_and_compact(node, topic):
    with Producer(node.servers) as producer, BatchClient(node.servers) as client:
        tombstone = producer.send(topic, None, b"gone").result(PATIENCE).offset
        described = next(one for one in client.metadata().topics if one.name == topic)

        def is_removed():
            producer.send(topic, b"z", b"z").result(PATIENCE)
            return client.read(described, 0, 0, size=1)[0].tombstones_removed_below > tombstone

        wait_for(is_removed, PATIENCE)


def test_a_stream_reads_again_if_it_has_missed_a_tombstone_and_only_then(node, caller, topic):
    with caller.follow(topic, from_="earliest") as stream:
        assert stream.values(2) == ["gone", "a"]
    delete_and_compact(node, topic)
    with caller.follow(topic, stream.last_id) as stream:
        gap = stream.next()
        assert (gap.name, gap.data["reason"]) == ("gap", "deleted")
        assert stream.values(1) == ["a"]
    with caller.follow(topic, stream.last_id) as stream:  # still before the removed tombstone, which it does not need
        assert stream.values(2) == ["b", "c"]
    with caller.follow(topic, from_=2) as stream:
        assert stream.values(1) == ["b"]
    assert caller.page(topic, last=4)["gaps"] == []


def test_a_cursor_reads_again_if_it_has_missed_a_tombstone_and_only_then(node, port, topic):
    cursor, values = port.read(port.token("consume", topic, "from=earliest", "max=1"), 2)
    assert values == [b"gone", b"a"]
    delete_and_compact(node, topic)
    # Another place than the one at which the port has read ahead, as if that had expired.
    stored = parse_token(cursor, Cursor)
    stored.positions[0] = (stored.positions[0][0], NONE, 0, NONE)
    status, cursor, code, *_ = port.ask("fetch", format_token(stored))
    assert (status, code) == (b"warning", b"deleted")
    assert port.read(cursor, 3)[1] == KEPT
    member = port.token("consume", topic, "from=earliest", "max=1", "group=g")
    assert port.read(member, 3)[1] == KEPT
