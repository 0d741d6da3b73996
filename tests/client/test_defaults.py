"""What clients take from their surroundings: the servers, a topic's `max_batch`, and which records are left."""

import asyncio

import pytest
from support.fakebroker import FakeBroker

from zbroker import Admin, AsyncAdmin, AsyncProducer, Consumer, InvalidRequest, MessageTooLarge, Producer
from zbroker.client.base_client import parse_server_argument
from zbroker.client.topic_patterns import matches
from zbroker.shared.security.keys import cluster_key


@pytest.mark.slow
def test_all_clients_find_the_servers_in_the_variable(monkeypatch):
    async def use_asyncio():
        async with AsyncProducer(delivery_timeout=5) as producer, AsyncAdmin() as admin:
            await (await producer.send("t", b"b"))
            return await admin.topics()

    with FakeBroker({"t": 1}) as broker:
        monkeypatch.setenv("ZBROKER_SERVERS", broker.server)
        with Producer(delivery_timeout=5) as producer, Admin() as admin:
            producer.send("t", b"a").result()
            assert [topic.name for topic in admin.topics()] == ["t"]
        assert [topic.name for topic in asyncio.run(use_asyncio())] == ["t"]
        with Consumer(None, "t", start="earliest", until_end=True) as consumer:
            assert [record.value for record in consumer] == [b"a", b"b"]


def test_the_argument_goes_before_the_variable_and_that_before_the_key_file(monkeypatch, tmp_path):
    key = cluster_key(tmp_path / "k", servers="in-key:1")
    monkeypatch.setenv("ZBROKER_SERVERS", "in-variable:1")
    assert parse_server_argument("given:1", key)[0].host == "given"
    assert parse_server_argument(None, key)[0].host == "in-variable"
    monkeypatch.setenv("ZBROKER_SERVERS", "")
    assert parse_server_argument(None, key)[0].host == "in-key"
    monkeypatch.setenv("ZBROKER_SERVERS", "a:b")
    with pytest.raises(InvalidRequest, match=r"^ZBROKER_SERVERS: "):
        Producer()


def test_a_pattern_with_many_stars_does_not_backtrack():
    pattern = "*a" * 60 + "*b"  # a regular expression would not end
    assert not matches([pattern], "a" * 249)
    assert matches(["other", pattern], "a" * 248 + "b")
    assert [matches(["a.b"], name) for name in ("a.b", "axb", "a.bc")] == [True, False, False]


def test_max_batch_holds_from_the_first_record(node):
    frame = bytes(6 << 20)
    with Admin(node.servers) as admin:
        admin.create_topic("camera", max_batch="7MiB")
        admin.create_topic("plain")
    for blocks in (True, False):
        with Producer(node.servers, block_on_full=blocks) as producer:
            producer.send("camera", frame).result(30)
    with Producer(node.servers) as producer:
        producer.send_many("camera", [frame]).result(30)
        with pytest.raises(MessageTooLarge, match="4194304"):
            producer.send("plain", frame)
    with Producer(node.servers, block_on_full=False) as producer:
        with pytest.raises(MessageTooLarge, match="4194304"):
            producer.send("plain", frame * 3).result(30)  # the node would end the connection, again and again
        assert producer.send("plain", b"next").result(30).offset == 0
    with Consumer(node.servers, "camera", start="earliest", until_end=True) as consumer:
        assert [record.value == frame for record in consumer] == [True] * 3


def test_deleted_records_are_no_lag(node):
    with Admin(node.servers) as admin, Producer(node.servers) as producer:
        admin.create_topic("t")
        producer.send_many("t", [b"x"] * 100).result(30)
        admin.reset_group("g", 10, topics=["t"])
        admin.delete_records("t", 0, 70)
        assert admin.describe_group("g").lag == 30
        assert [group.lag for group in admin.overview(groups=True).groups] == [30]


def test_internal_topics_are_listed_if_asked_for(node):
    with Admin(node.servers) as admin:
        admin.create_topic("t")
        admin.reset_group("g", 0, topics=["t"])
        assert [topic.name for topic in admin.topics()] == ["t"]
        assert [topic.name for topic in admin.topics(internal=True)] == ["__groups", "t"]
