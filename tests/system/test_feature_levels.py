"""Rolling upgrades in simulated time. Some of today's requests, records and fields stand in for those of a level 3."""

from functools import partial

import msgspec
import pytest
from simulation.scenario import Scenario

from zbroker.core.log import durable_file
from zbroker.core.metadata import state as state_module
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import FeatureLevelRaised, NodeDrained, TopicCreated
from zbroker.errors import UnsupportedVersion
from zbroker.protocol import features, messages
from zbroker.shared.topics import TopicSettings
from zbroker.testing.simulator.cluster import SimulatedCluster

DRAIN = messages.DrainNode(node="n3")


@pytest.fixture(autouse=True)
def level_3(monkeypatch):
    for name in ("DrainNode", "NodeDrained", "CommitOffsets", "OffsetRecord", "SnapshotState.users_version"):
        monkeypatch.setitem(features.ADDED, name, 3)
    for module in (state_module, snapshot_file):
        monkeypatch.setattr(module, "FEATURE_LEVEL", 3)
    monkeypatch.setattr("simulation.scenario.SimulatedCluster", partial(SimulatedCluster, feature_level=2))


def restart(scenario, name, level):
    cluster = scenario.cluster
    machine = cluster.machines[name]
    machine.kill()
    cluster.settings = {**cluster.settings, "feature_level": level}
    machine.start()
    scenario.serves(machine)
    cluster.run_until(lambda: scenario.in_sync() and scenario.controller, 20, "all in sync")
    cluster.run(1)


def upgraded(*names):
    scenario = Scenario()
    for name in names:
        restart(scenario, name, 3)
    return scenario


def levels(scenario):
    scenario.cluster.run(1)
    return {machine.broker.metadata.feature_level for machine in scenario.cluster.up}


def commit(scenario):
    offset = messages.GroupOffset(topic_id=scenario.topic_id, partition=0, offset=1)
    return messages.CommitOffsets(group="g", offsets=[offset])


@pytest.mark.slow
def test_an_upgrade_alone_can_be_undone():
    scenario = upgraded("n1", "n2", "n3")
    scenario.admin.create_topic("more")
    assert levels(scenario) == {2}
    for name in ("n1", "n2", "n3"):
        restart(scenario, name, 2)
    scenario.admin.delete_topic("more")


@pytest.mark.slow
@pytest.mark.parametrize("request_of", [lambda _: DRAIN, commit], ids=["for the controller", "for a group"])
def test_the_first_use_raises_the_level_once_every_node_knows_it(request_of):
    scenario = upgraded("n1", "n2")
    with pytest.raises(UnsupportedVersion, match="needs feature level 3 on every node; n3 knows only level 2"):
        scenario.admin.call(request_of(scenario), node="n1")
    assert levels(scenario) == {2}
    restart(scenario, "n3", 3)
    scenario.admin.call(request_of(scenario))
    assert levels(scenario) == {3}
    status = scenario.admin.call(messages.Status())
    assert (status.feature_level, status.cluster_feature_level) == (3, 3)


def test_an_old_controller_is_named_and_not_waited_for():
    scenario = Scenario()
    new = next(name for name in scenario.cluster.names if name != scenario.controller.name)
    restart(scenario, new, 3)
    with pytest.raises(UnsupportedVersion, match=f"{scenario.controller.name} knows only level 2"):
        scenario.admin.call(DRAIN, node=new)


@pytest.mark.slow
def test_a_node_that_is_down_may_come_back_old_and_holds_the_level():
    scenario = upgraded("n1", "n2", "n3")
    scenario.cluster.machines["n2"].kill()
    scenario.cluster.run(4)
    with pytest.raises(UnsupportedVersion, match="n2 does not answer: start it"):
        scenario.admin.call(DRAIN, node="n1")
    assert levels(scenario) == {2}


@pytest.mark.slow
def test_a_record_above_the_clusters_level_is_never_written():
    quorum = upgraded("n1", "n2", "n3").controller.broker.quorum
    end = quorum.replica.log.end_offset
    with pytest.raises(AssertionError, match="an older node could not read this"):
        quorum.propose([NodeDrained("n1", True)], lambda _: None, 0)
    assert quorum.replica.log.end_offset == end


@pytest.mark.slow
def test_a_snapshot_has_a_new_field_only_from_its_level_on():
    state = Scenario().controller.broker.metadata.copy()
    state.users_version = 5

    def fields():
        body = durable_file.decode(snapshot_file.MAGIC, snapshot_file.encode(state, 9, 1), "snapshot")
        return msgspec.msgpack.decode(body)["state"]

    assert "users_version" not in fields()
    state.apply(FeatureLevelRaised(3))
    assert fields()["users_version"] == 5


@pytest.mark.slow
def test_a_higher_level_keeps_the_last_known_isr():
    state = Scenario().controller.broker.metadata.copy()
    (partition,) = state.topic_by_name("t").partitions
    partition.isr = ["n1"]
    state.apply(FeatureLevelRaised(3))
    assert sorted(partition.last_known_isr) == ["n1", "n2", "n3"]


def test_a_new_field_counts_at_any_depth_unless_it_has_its_default(monkeypatch):
    monkeypatch.setitem(features.ADDED, "TopicSettings.min_dirty", 4)
    assert features.level_of([TopicCreated("id", "t", TopicSettings(), [])]) == 0
    assert features.level_of([TopicCreated("id", "t", TopicSettings(min_dirty=1), [])]) == 4


def test_a_message_that_can_hold_nothing_new_is_not_looked_into(monkeypatch):
    assert features.level_of(messages.AlterUsers(users=[messages.User(name="a", rate=2048)])) == 3
    monkeypatch.setattr(msgspec.structs, "astuple", None)
    assert features.level_of(messages.ListOffsets()) == features.level_of(messages.Fetch()) == 0


def new_cluster(nodes, *, old=(), late=()):
    """Creates a cluster in which the `old` nodes know only level 2, and the `late` ones are not started."""
    cluster = SimulatedCluster(1, nodes)
    for name in cluster.names:
        if name not in late:
            start(cluster, name, 2 if name in old else 3)
    cluster.run(5)
    return cluster


def start(cluster, name, level):
    cluster.settings = {**cluster.settings, "feature_level": level}
    cluster.machines[name].start()


def levels_of(cluster):
    cluster.run(5)
    return {machine.broker.metadata.feature_level for machine in cluster.up}


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3, 4])
def test_a_new_cluster_starts_at_the_level_that_all_its_nodes_know(nodes):
    assert levels_of(new_cluster(nodes)) == {3}


@pytest.mark.slow
@pytest.mark.parametrize("old", ["n1", "n2", "n3", "n4"])
def test_an_older_node_holds_the_level_of_a_new_cluster_even_after_its_upgrade(old):
    cluster = new_cluster(4, old=[old])
    assert sorted(cluster.machines[old].broker.metadata.nodes) == cluster.names
    cluster.machines[old].kill()
    start(cluster, old, 3)
    assert levels_of(cluster) == {2}


@pytest.mark.slow
@pytest.mark.parametrize("level", [2, 3])
def test_a_new_cluster_waits_with_its_level_for_a_node_that_starts_late(level):
    cluster = new_cluster(4, late=["n4"])
    assert levels_of(cluster) == {2}
    start(cluster, "n4", level)
    assert levels_of(cluster) == {level}
    assert "n4" in cluster.machines["n1"].broker.metadata.nodes
