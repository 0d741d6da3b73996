"""The finding about a long transaction, in a simulated cluster."""

from __future__ import annotations

import pytest

from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import SimulatedCluster


@pytest.mark.slow
def test_every_node_names_a_long_transaction_until_it_ends():
    cluster = SimulatedCluster(1, 2, keys=False)
    cluster.form()
    admin, name = SimulatedAdmin("admin", cluster), "pay; roll"
    sales = messages.TopicPartitions(topic_id=admin.create_topic("sales", replicas=2), partitions=[0])
    node = admin.call(messages.FindCoordinator(transactional_id=name)).node
    producer = admin.call(messages.InitProducerId(name), node=node)
    ids = name, producer.producer_id, producer.producer_epoch
    admin.call(messages.AddToTransaction(*ids, [sales]), node=node)

    def findings_after(seconds):
        cluster.run(seconds)
        replies = [admin.call(messages.Metadata(include_findings=True), node=each) for each in cluster.machines]
        return [one for reply in replies for one in reply.findings if one.code == "long_transaction"]

    assert findings_after(8) == []
    first, second = findings_after(4)
    assert (first.subject, second.subject, first.unhealthy) == (name, name, False)
    assert "holds back readers of sales" in first.sentence
    assert first.command == "zbroker transaction abort 'pay; roll'"
    admin.call(messages.AbortTransaction(name), node=node)
    assert findings_after(2) == []
