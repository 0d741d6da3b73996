"""A topic is deleted and created again under a running consumer of Kafka's."""

from __future__ import annotations

from gateways.kafka.kafka_clients import member, take
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.testing.nodes import wait_for


def test_the_gateway_warns_that_a_classic_group_may_skip_records(node, admin, topic):
    def has_member():
        return any(one.assignment for one in admin.describe_group(topic).members)

    with Producer(node.servers) as producer:
        producer.send(topic, b"old")
    with member(node.kafka, node.key, topic, topic) as consumer:
        take(consumer, 1)
        wait_for(has_member, PATIENCE, "the gateway to report the member")
        warning = f"topic {topic} was created again while group {topic} was reading it"
        assert warning not in node.said()
        admin.delete_topic(topic)
        admin.create_topic(topic, partitions=2)
        wait_for(lambda: warning in node.said(), PATIENCE, "the warning")
    assert f"`zbroker group reset {topic} --topic {topic} --to earliest`" in node.said()
    assert node.said().count(warning) == 1
