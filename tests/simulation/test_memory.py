"""Nodes and clients keep nothing of topics and connections that are gone. `test_year.py` has all of it at once."""

from __future__ import annotations

import gc
import weakref

import pytest
from simulation.census import census
from simulation.plant_year import Dashboard

from zbroker.client.admin.requests import AdminRequest, AdminRequests
from zbroker.client.consumer import fetcher
from zbroker.client.producer.producer_loop import DELETED_MAX
from zbroker.client.records import TopicPartition
from zbroker.errors import TopicChanged, UnknownTopic
from zbroker.protocol import messages
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedClient, SimulatedProducer
from zbroker.testing.simulator.cluster import USER_KEY, SimulatedCluster
from zbroker.testing.simulator.history import History


class Site:
    """A cluster with the topic `lot.1`, and a producer."""

    def __init__(self, nodes: int = 1) -> None:
        self.cluster = SimulatedCluster(1, nodes, steady=True, keys=True)
        self.cluster.form()
        self.admin = SimulatedAdmin("admin", self.cluster)
        self.admin.create_topic("lot.1")
        self.producer = SimulatedProducer("producer", self.cluster, History(), {})
        self.producer.sending = False

    def write(self, count: int) -> None:
        for _ in range(count):
            self.producer.put("lot.1", 0)
        self.cluster.run(1)

    def delete(self) -> None:
        self.admin.delete_topic("lot.1")
        self.cluster.run(2)

    def allow(self, topics: str) -> None:
        user = messages.User(name="reader", keys=(USER_KEY,), read=(topics,))
        version = self.cluster.up[0].broker.metadata.users_version
        self.admin.call(messages.AlterUsers(users=[user], version=version, request_id=self.cluster.new_id()))


@pytest.mark.slow
def test_a_deleted_partition_is_freed_without_the_collector() -> None:
    site = Site(nodes=3)
    site.write(3)
    logs = [weakref.ref(each.log) for machine in site.cluster.up for each in machine.broker.replica_manager]
    gc.disable()
    try:
        site.delete()
        assert [log() for log in logs] == [None] * 3
    finally:
        gc.enable()


@pytest.mark.slow
def test_the_controller_keeps_no_note_of_a_deleted_topic() -> None:
    site = Site()
    site.delete()
    assert not census(site.cluster.up[0].broker)["ClusterState.changed_partitions"]


def test_a_producer_forgets_a_deleted_topic_and_writes_to_its_successor() -> None:
    site = Site()
    site.write(3)
    site.delete()
    assert not census(site.producer.sender)["Sender"]
    site.admin.create_topic("lot.1")
    site.write(2)
    assert [(each.outcome, each.offset) for each in site.producer.history.sends[3:]] == [("ok", 0), ("ok", 1)]


@pytest.mark.slow
def test_a_producer_does_not_grow_with_the_topics_that_are_deleted() -> None:
    site = Site()
    sizes = []
    for month in range(2):
        for topic in (f"run.{month}.{number}" for number in range(DELETED_MAX + 1)):
            site.admin.create_topic(topic)
            site.producer.put(topic, 0)
            site.cluster.run(0.5)
            site.admin.delete_topic(topic)
        site.cluster.run(2)
        sizes.append(census(site.producer.sender))
    assert {each.outcome for each in site.producer.history.sends} == {"ok"}
    assert not sizes[1] - sizes[0]


def test_an_admin_client_forgets_a_topic_that_does_not_exist() -> None:
    site = Site()
    client = SimulatedClient("console", site.cluster)
    requests = AdminRequests(client.network, client.metadata, client.rng.random)
    client.step = lambda: requests.step(client.now)
    outcomes = []
    request = AdminRequest(messages.ListOffsets(topic="lot.2"), TopicPartition("lot.2", 0))
    requests.submit(request, outcomes.append, 10, client.now)
    site.cluster.run(5)
    assert [type(outcome) for outcome in outcomes] == [UnknownTopic]
    found = census(requests)
    assert found["MetadataCache._tracked"] == found["MetadataCache.unknown_topics"] == 0


# A consumer of a pattern ---


@pytest.mark.slow
def test_a_consumer_keeps_nothing_of_a_deleted_topic_in_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetcher, "GONE_TOPICS_KEPT", 20.0)
    site = Site()
    site.delete()
    dashboard = Dashboard("dashboard", site.cluster)
    site.cluster.run(1)
    before = census(dashboard.fetcher)
    site.admin.create_topic("lot.1")
    site.write(3)
    site.delete()
    assert dashboard.received == 3
    assert not dashboard.fetcher.partitions
    assert not dashboard.fetcher.subscription.assignment()
    site.cluster.run(32)
    left = census(dashboard.fetcher) - before
    assert not [name for name in left if not name.startswith(("NetworkClient", "Address"))]


def test_a_slow_consumer_gets_what_it_has_fetched_of_a_deleted_topic() -> None:
    site = Site()
    dashboard = Dashboard("dashboard", site.cluster)
    dashboard.is_polling = False
    site.write(3)
    site.delete()
    dashboard.is_polling = True
    site.cluster.run(2)
    assert dashboard.received == 3
    assert not dashboard.fetcher.partitions


def test_a_consumer_is_told_when_a_forgotten_topic_is_created_again() -> None:
    site = Site()
    dashboard = Dashboard("dashboard", site.cluster)
    site.write(3)
    site.delete()
    site.admin.create_topic("lot.1")
    site.write(2)
    site.cluster.run(1)
    assert [type(error) for error in dashboard.errors] == [TopicChanged]
    assert dashboard.received == 5


@pytest.mark.parametrize("is_polling", [True, False], ids=["forgotten", "still buffered"])
def test_a_consumer_goes_on_where_it_was_when_its_right_comes_back(is_polling: bool) -> None:
    site = Site()
    site.allow("lot.*")
    dashboard = Dashboard("dashboard", site.cluster)
    dashboard.key = USER_KEY
    dashboard.is_polling = is_polling
    site.write(3)
    site.allow("other")
    site.cluster.run_until(lambda: "lot.1" not in dashboard.metadata.topics, 40, "the topic is hidden")
    site.write(2)
    assert bool(dashboard.fetcher.partitions) != is_polling
    site.allow("lot.*")
    site.cluster.run_until(lambda: "lot.1" in dashboard.metadata.topics, 40, "the topic is shown")
    dashboard.is_polling = True
    site.cluster.run(3)
    assert dashboard.received == 5


def test_records_that_are_finished_while_their_topic_is_forgotten_do_not_come_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    site = Site()
    site.allow("lot.*")
    dashboard = Dashboard("dashboard", site.cluster)
    dashboard.key = USER_KEY
    dashboard.is_polling = False
    site.producer.put("lot.1", 0)
    site.producer.put("lot.1", 0)
    site.write(1)
    collector = dashboard._collector
    subscription = dashboard.fetcher.subscription
    assert len(collector.collect(2)) == 2
    forget = subscription.forget

    def forget_after_the_application(tp: TopicPartition) -> object:
        """The application's thread takes the last record, and finishes it, just before."""
        dashboard.received += len(collector.collect(1000))
        subscription.next_call()
        return forget(tp)

    monkeypatch.setattr(subscription, "forget", forget_after_the_application)
    site.allow("other")
    site.cluster.run_until(lambda: not dashboard.fetcher.partitions, 40, "the topic is forgotten")
    site.allow("lot.*")
    site.cluster.run_until(lambda: "lot.1" in dashboard.metadata.topics, 40, "the topic is shown")
    dashboard.is_polling = True
    site.cluster.run(3)
    assert dashboard.received == 1
