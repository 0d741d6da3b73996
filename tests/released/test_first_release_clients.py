"""How a node tells the first release's clients from today's, and what it answers them."""

from __future__ import annotations

import msgpack
import pytest
from core.broker.simulated_node import SimulatedNode, batch, rows
from support.first_batches import iter_first

from zbroker.core.broker import first_release
from zbroker.protocol import first_batch, frames
from zbroker.protocol.messages import Fetch, Hello, ListGroups

pytestmark = pytest.mark.keyless(reason="the first release has no keys")


@pytest.fixture
def node():
    node = SimulatedNode()
    node.start()
    node.topic_id = node.create("t")
    node.produce(b"a", b"b")
    node.produce(b"c")
    return node


def ask(node, op, *bodies, connection=b"old", req=False, **fields):
    """The reply as a map, and the frame behind it."""
    number = next(node.ids)
    node.send_frames(*[b""] * req, msgpack.packb({"op": op, "id": number, **fields}), *bodies, client=connection)
    node.run()
    while node.answer(number, connection) is None:
        node.tick()
        node.run()
    return msgpack.unpackb(frames.encode(node.answer(number, connection))), node.chunk(number, connection)


def first_rows(chunk):
    return rows(b"".join(map(first_batch.to_current, iter_first(chunk))))


def first(*values):
    current = batch(values)
    return bytes(current[:60]) + bytes(28) + bytes(current[100:])


@pytest.mark.parametrize(
    ("op", "bodies", "fields"),
    [
        ("hello", [], {"client": "mine"}),
        ("metadata", [], {"internal": True}),
        ("init_producer", [], {}),
        ("offsets", [], {"topic": "t"}),
        ("fetch", [], {"topic": "t", "epoch": -1}),
        ("produce", [first(b"d")], {"topic": "t"}),
    ],
)
def test_one_request_tells_a_connection_of_the_first_release(node, op, bodies, fields):
    assert ask(node, op, *bodies, **fields)[0]["op"] == op
    reply, chunk = ask(node, "fetch", topic="t")
    assert first_rows(chunk)[:3] == [(0, b"a"), (1, b"b"), (2, b"c")]
    assert reply["next"] == reply["high_watermark"]


@pytest.mark.parametrize("fields", [{}, {"last_fetched_epoch": -1}, {"max_wait": 0, "wait": 0}])
def test_other_connections_are_answered_as_today(node, fields):
    ask(node, "hello", client="mine")
    reply, chunk = ask(node, "fetch", connection=b"new", topic="t", **fields)
    assert (reply["next_offset"], len(rows(chunk))) == (3, 3)


def test_requests_of_a_connection_of_today_are_not_looked_at_twice(node, monkeypatch):
    node.ask(Hello(software="mine"), client=b"new")
    monkeypatch.delattr(first_release.FirstReleaseClients, "translate_request")
    monkeypatch.delattr(first_release.FirstReleaseClients, "translate_reply")
    assert node.ask(Fetch(topic="t"), client=b"new").next_offset == 3


def test_after_a_reconnection_without_hello_no_renamed_field_takes_its_default(node):
    assert ask(node, "delete_records", connection=b"1", topic="t", before=2)[0]["log_start"] == 2
    assert ask(node, "offsets", connection=b"2", topic="t", at="time", time=2000)[0]["offset"] == 3
    assert ask(node, "fetch", connection=b"3", topic="t", offset=3, epoch=7)[0]["code"] == "diverged"
    ask(node, "find_coordinator", connection=b"4", group="g")
    position = {"topic_id": node.topic_id, "offset": 3, "epoch": 0, "note": "mine"}
    assert "refused" not in ask(node, "commit_offsets", connection=b"5", group="g", offsets=[position])[0]
    (found,) = ask(node, "fetch_offsets", connection=b"5", group="g")[0]["offsets"]
    assert found == position | {"topic": "t", "time": node.wall, "first_added": 1}


def test_a_bare_member_is_known_by_the_id_that_it_got_on_another_connection():
    node = SimulatedNode()
    node.new_ids = iter(range(0xABC00, 0xAC000))
    node.start()
    topic_id = node.create("t")
    node.produce(b"a")
    ask(node, "find_coordinator", connection=b"any", group="g")
    me = {"connection": b"coordinator", "req": True, "group": "g"}
    joined, _ = ask(node, "group_heartbeat", **me, member="me", topics=["t"], owned=[])
    (place,) = ask(node, "fetch_offsets", **me, partitions=joined["assignment"])[0]["offsets"]
    assert first_rows(ask(node, "fetch", connection=b"leader", topic_id=place["topic_id"])[1]) == [(0, b"a")]
    assert rows(ask(node, "fetch", connection=b"today", topic_id=topic_id)[1]) == [(0, b"a")]
    done = [{"topic_id": place["topic_id"], "offset": 1}]
    reply, _ = ask(node, "commit_offsets", **me, member="me", member_epoch=joined["member_epoch"], offsets=done)
    assert (reply["op"], reply.get("refused")) == ("commit_offsets", None)


def test_a_chunk_ends_where_the_leaders_clock_was_set_back(node):
    node.wall -= 5000
    node.produce(b"d")
    reply, chunk = ask(node, "fetch", topic="t", epoch=-1)
    assert (len(first_rows(chunk)), reply["next"], reply["next_epoch"], reply["high_watermark"]) == (3, 3, 0, 4)
    assert first_rows(ask(node, "fetch", topic="t", offset=3, epoch=0)[1]) == [(3, b"d")]


def test_a_fetch_converts_only_so_many_batches(node, monkeypatch):
    monkeypatch.setattr(first_release, "BATCHES_MAX", 1)
    reply, chunk = ask(node, "fetch", topic="t", epoch=-1)
    assert (first_rows(chunk), reply["next"]) == ([(0, b"a"), (1, b"b")], 2)


def test_groups_are_listed_for_the_whole_node(node):
    ask(node, "hello", client="mine")
    assert ask(node, "list_groups")[0].keys() == {"op", "id"}
    names = [f"g{number}" for number in range(6)]
    for name in names:
        ask(node, "find_coordinator", group=name)
        ask(node, "commit_offsets", group=name, offsets=[{"topic_id": node.topic_id, "offset": 1}])
    assert [one["group"] for one in ask(node, "list_groups")[0]["groups"]] == names
    assert len(node.ask(ListGroups()).groups) < len(names)


@pytest.mark.parametrize(
    ("op", "bodies", "fields", "code"),
    [
        ("produce", [first(b"d")[:-1] + b"?"], {"topic": "t"}, "corrupt_batch"),
        ("produce", [first(b"d") + b"?"], {"topic": "t"}, "invalid_batch"),
        ("produce", [b"ZBAT"], {"topic": "t"}, "invalid_batch"),
        ("fetch", [], {"topic": "t", "wait": "long"}, "malformed"),
        ("commit_offsets", [], {"group": "g", "offsets": [7]}, "malformed"),
        ("hello", [], {"cluster": "another"}, "cluster_mismatch"),
        ("nothing", [], {}, "unknown_operation"),
    ],
)
def test_bad_requests_are_refused_by_name(node, op, bodies, fields, code):
    ask(node, "init_producer")
    assert ask(node, op, *bodies, **fields)[0]["code"] == code
    assert len(node.read()) == 3


def record_pushes(node):
    pushes = []
    node.transport.publish = lambda subject, head, batch=None: pushes.append(
        (subject, msgpack.unpackb(frames.encode(head)), batch is not None)
    )
    return pushes


def test_the_python_client_takes_every_push_for_a_former_leaders(node):
    ask(node, "hello", client="zbroker-python 0.1.0")
    told = min(ask(node, "fetch", topic="t")[0]["epoch"], ask(node, "offsets", topic="t")[0]["leader_epoch"])
    pushes = record_pushes(node)
    node.produce(b"d")
    node.broker.on_subscribe(b"t/0/")
    assert [(0 <= head["epoch"] < told, has_batch) for _, head, has_batch in pushes] == [(True, True), (True, False)]


def test_a_reader_that_waits_for_pushes_gets_a_beacon_behind_each_batch_for_a_while(node, monkeypatch):
    monkeypatch.setattr("zbroker.core.broker.requests.request_handler.EXTRA_BEACONS", 2)
    ask(node, "offsets", topic="t")
    pushes = record_pushes(node)
    for _ in range(3):
        node.produce(b"d")
    assert [(head["epoch"], head["high_watermark"], has_batch) for _, head, has_batch in pushes] == [
        (-2, 4, True),
        (1, 4, False),
        (-2, 5, True),
        (1, 5, False),
        (0, 6, True),
    ]


def test_cluster_changes_have_the_first_name_of_their_offset_too(node):
    pushes = record_pushes(node)
    node.create("u")
    changes = [head for subject, head, _ in pushes if subject == frames.CLUSTER_SUBJECT]
    assert changes[-1]["version"] == changes[-1]["metadata_offset"] > 0


def test_the_connection_that_is_silent_for_longest_is_forgotten(node, monkeypatch):
    monkeypatch.setattr(first_release, "CONNECTIONS_MAX", 2)
    for client, op in [(b"1", "init_producer"), (b"2", "init_producer"), (b"1", "status"), (b"3", "init_producer")]:
        ask(node, op, connection=client)
    assert list(node.broker.request_channel.releases.first) == [b"1", b"3"]
