"""The fixture for users, as docs/guides/testing.md shows it."""

from __future__ import annotations

import pytest

from zbroker import ClientClosed
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import SimulatedCluster
from zbroker.testing.simulator.history import History, check

pytest_plugins = ["zbroker.testing.pytest_plugin"]


@pytest.mark.slow
def test_a_kill_loses_nothing(zbroker_simulation: SimulatedCluster) -> None:
    cluster, history = zbroker_simulation, History()
    SimulatedAdmin("admin", cluster).create_topic("sales", partitions=2)
    producer = SimulatedProducer("till", cluster, history, {"sales": 2})
    SimulatedConsumer("books", cluster, history, ("sales",))
    cluster.run(2)
    cluster.machines["n1"].kill()
    cluster.run(2)
    cluster.start("n1")
    producer.sending = False
    cluster.run(15)
    assert history.sends
    assert check(history, drained=True) == []


@pytest.mark.processes
def test_a_node_has_an_admin_that_outlasts_a_restart(zbroker_node) -> None:
    admin = zbroker_node.admin
    admin.create_topic("sales")
    zbroker_node.kill()
    zbroker_node.start()
    assert [topic.name for topic in admin.topics()] == ["sales"]
    zbroker_node.close()
    with pytest.raises(ClientClosed):
        admin.topics()
