"""A node whose metadata are behind: it does not say that something is not there, which may have been made since."""

from __future__ import annotations

from typing import Any

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.cluster.controller_channel import READ_INDEX_MS
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import encode_batch
from zbroker.protocol.messages import (
    CommitOffsets,
    CreateTopic,
    Fetch,
    FetchOffsets,
    FetchOffsetsReply,
    FindCoordinator,
    GroupOffset,
    Metadata,
    Produce,
    Request,
    Stats,
    TopicPartitions,
)
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.timeline import MS


def asked(scenario: Scenario, machine: Machine, request: Request, body: Any = None) -> Any:
    """What a node answers, in the end."""
    answers = scenario.ask(machine.name, request, body)
    scenario.cluster.run_until(lambda: answers, 20, "an answer")
    return answers[0]


def made_without(scenario: Scenario, machine: Machine, name: str = "new") -> None:
    """A topic is made of which a node hears later than others: what is sent to it takes long."""
    maker = next(each for each in scenario.cluster.up if each is not machine)
    delays = {(each, machine.name): 50 * MS for each in scenario.cluster.names if each != machine.name}
    scenario.cluster.network.delays.update(delays)
    request = CreateTopic(name=name, settings={"partitions": 1}, request_id=name)
    scenario.admin.call(request, node=maker.name)
    assert machine.broker.metadata.topic_by_name(name) is None


def behind(scenario: Scenario) -> Machine:
    """A node that has not heard of the topic `new`, and does not hear anything."""
    machine = next(each for each in scenario.followers if each is not scenario.controller)
    scenario.cut_off(machine)
    scenario.admin.call(
        CreateTopic(name="new", settings={"partitions": 1}, request_id="1"),
        node=scenario.leader.name,
    )
    assert machine.broker.metadata.topic_by_name("new") is None
    return machine


@pytest.mark.slow
@pytest.mark.parametrize("request_", [Fetch(topic="new"), Stats(topic="new"), Produce(topic="new")])
def test_a_node_with_old_metadata_refuses_no_request_for_a_new_topic(request_: Request) -> None:
    scenario = Scenario()
    machine = behind(scenario)
    body = None
    if isinstance(request_, Produce):
        body = encode_batch([(0, None, b"a", ())], base_timestamp=1, max_timestamp=1)
    answer = asked(scenario, machine, request_, body)
    assert isinstance(answer, ZBrokerError)
    assert answer.code == "not_ready", answer
    scenario.heal()


def test_a_node_with_old_metadata_says_which_topics_it_is_not_sure_of() -> None:
    scenario = Scenario()
    machine = behind(scenario)
    began = scenario.cluster.now
    reply = asked(scenario, machine, Metadata(topics=["t", "new", "nonesuch"]))
    assert [topic.error for topic in reply.topics] == [None, "not_ready", "not_ready"]
    assert scenario.cluster.now - began < READ_INDEX_MS / 1000 + 0.2
    scenario.cluster.heal()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    reply = asked(scenario, machine, Metadata(topics=["t", "new", "nonesuch"]))
    assert [topic.error for topic in reply.topics] == [None, None, "unknown_topic"]
    scenario.heal()


def test_a_node_with_slow_links_finds_a_topic_that_was_just_created() -> None:
    """Its messages take long: whoever made the topic asks it next, and is told of the topic."""
    scenario = Scenario()
    machine = next(each for each in scenario.followers if each is not scenario.controller)
    made_without(scenario, machine)
    (topic,) = asked(scenario, machine, Metadata(topics=["new"])).topics
    assert topic.error is None
    scenario.heal()


@pytest.mark.slow
def test_a_coordinator_commits_and_finds_positions_in_topics_that_it_does_not_know_yet() -> None:
    scenario = Scenario()
    assert scenario.controller is not None
    coordinators = {group: asked(scenario, scenario.leader, FindCoordinator(group=group)).node for group in "abcdefgh"}
    group = next(each for each, node in coordinators.items() if node != scenario.controller.name)
    coordinator = scenario.cluster.machines[coordinators[group]]
    made_without(scenario, coordinator)
    position = GroupOffset(topic="new", offset=5)
    reply = asked(scenario, coordinator, CommitOffsets(group=group, offsets=[position]))
    assert reply.refused == []
    made_without(scenario, coordinator, "newer")
    wanted = [TopicPartitions(topic_id="", topic=each, partitions=[0]) for each in ("new", "newer")]
    reply = asked(scenario, coordinator, FetchOffsets(group=group, partitions=wanted))
    assert isinstance(reply, FetchOffsetsReply)
    assert [each.offset for each in reply.offsets] == [5, -1]
    assert all(each.topic_id for each in reply.offsets)


def test_a_node_without_a_majority_does_not_name_the_dead_controller() -> None:
    scenario = Scenario()
    controller = scenario.controller
    assert controller is not None
    survivor, other = (each for each in scenario.cluster.up if each is not controller)
    assert asked(scenario, survivor, Metadata(topics=[])).controller == controller.name
    other.kill()
    controller.kill()
    scenario.cluster.run(1)
    assert asked(scenario, survivor, Metadata(topics=[])).controller is None
