"""What a client makes of metadata that say less than it wants to know."""

from __future__ import annotations

from zbroker.base.units import Address
from zbroker.client.network.metadata import UNKNOWN_GRACE, MetadataCache
from zbroker.client.network.network_client import NetworkClient
from zbroker.protocol.messages import MetadataReply, Node, Topic

HERE = Address("10.0.0.1", 5550)


def test_a_topic_is_missing_only_where_a_server_is_sure_of_it() -> None:
    exchange = NetworkClient()
    cluster = MetadataCache((HERE,), exchange, lambda: 0.0)
    now = 100.0
    cluster.track("t", now)

    def answer(code: str) -> None:
        cluster.step(now)
        (call,) = exchange.requests.values()
        reply = MetadataReply(
            id=call.id, cluster_id="c", metadata_offset=1, nodes=[Node(name="n1", host=HERE.host, port=HERE.port)],
            topics=[Topic(name="t", error=code)],
        )  # fmt: skip
        exchange.on_reply(HERE, reply, None, now)

    for _ in range(3):
        answer("not_ready")
        now += UNKNOWN_GRACE + 0.1
        assert not cluster.unknown_topics
    answer("unknown_topic")
    assert not cluster.unknown_topics, "it may have been made a moment ago"
    now += UNKNOWN_GRACE + 0.1
    answer("unknown_topic")
    assert list(cluster.unknown_topics) == ["t"]


def test_a_further_topic_is_looked_up_sooner_than_a_missing_topic_is_looked_up_again() -> None:
    """A program that writes one record to each of many topics would wait out the long pause for each topic."""
    exchange = NetworkClient()
    cluster = MetadataCache((HERE,), exchange, lambda: 0.0)
    cluster.track("first", 100.0)
    cluster.step(100.0)
    (call,) = exchange.requests.values()
    nodes = [Node(name="n1", host=HERE.host, port=HERE.port)]
    topics = [Topic(name="first", error="unknown_topic")]
    reply = MetadataReply(id=call.id, cluster_id="c", metadata_offset=1, nodes=nodes, topics=topics)
    exchange.on_reply(HERE, reply, None, 100.0)
    cluster.track("first", 100.0)
    cluster.step(100.005)
    assert not exchange.requests
    cluster.track("second", 100.005)
    cluster.step(100.005)
    assert len(exchange.requests) == 1
