"""Upgrades in simulated time. Some of today's requests, records and fields stand in for those of the next level."""

from functools import partial

import msgspec
import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.cluster import node_registration, peer_connections
from zbroker.core.log import durable_file
from zbroker.core.metadata import quorum
from zbroker.core.metadata.controller import feature_levels
from zbroker.core.metadata.raft import snapshot_file
from zbroker.core.metadata.records import FeatureLevelRaised, NodeDrained, TopicCreated
from zbroker.errors import UnsupportedVersion
from zbroker.protocol import features, messages
from zbroker.shared.topics import TopicSettings
from zbroker.testing.simulator.cluster import SimulatedCluster

DRAIN = messages.DrainNode(node="n3")
OLD, NEW = features.MIN_LEVEL, features.FEATURE_LEVEL


@pytest.fixture(autouse=True)
def next_level(monkeypatch):
    for name in ("DrainNode", "NodeDrained", "CommitOffsets", "OffsetRecord", "SnapshotState.users_version"):
        monkeypatch.setitem(features.ADDED, name, NEW)
    monkeypatch.setattr("simulation.scenario.SimulatedCluster", partial(SimulatedCluster, feature_level=OLD))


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
        restart(scenario, name, NEW)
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
    assert levels(scenario) == {OLD}
    for name in ("n1", "n2", "n3"):
        restart(scenario, name, OLD)
    scenario.admin.delete_topic("more")


@pytest.mark.slow
@pytest.mark.parametrize("request_of", [lambda _: DRAIN, commit], ids=["for the controller", "for a group"])
def test_a_new_request_is_refused_until_the_upgrade_is_finished(request_of):
    scenario = upgraded("n1", "n2", "n3")
    with pytest.raises(UnsupportedVersion, match=f"needs feature level {NEW}.*zbroker cluster finish-upgrade"):
        scenario.admin.call(request_of(scenario))
    assert levels(scenario) == {OLD}
    assert scenario.admin.call(messages.FinishUpgrade()).feature_level == NEW
    assert levels(scenario) == {NEW}
    scenario.admin.call(request_of(scenario))
    status = scenario.admin.call(messages.Status())
    assert (status.feature_level, status.cluster_feature_level) == (NEW, NEW)


@pytest.mark.slow
def test_a_copy_commits_its_offsets_before_the_cluster_can_store_what_it_has_followed(monkeypatch):
    for name in "CommitOffsets", "OffsetRecord":
        monkeypatch.delitem(features.ADDED, name)
    scenario = upgraded("n1", "n2", "n3")
    request = commit(scenario)
    request.offsets[0].followed = messages.Followed("table")
    assert not scenario.admin.call(request).refused


@pytest.mark.slow
def test_an_upgrade_is_not_finished_while_a_node_is_old():
    scenario = Scenario()
    restart(scenario, "n1", NEW)
    restart(scenario, "n2", NEW)
    if scenario.controller.name == "n3":
        restart(scenario, "n3", OLD)
    assert scenario.controller.name != "n3"
    with pytest.raises(UnsupportedVersion, match=f"level {NEW} on every node; n3 knows only level {OLD}"):
        scenario.admin.call(messages.FinishUpgrade(), node="n1")
    assert levels(scenario) == {OLD}


@pytest.mark.slow
def test_a_node_that_is_down_may_come_back_old_and_holds_the_level():
    scenario = upgraded("n1", "n2", "n3")
    scenario.cluster.machines["n2"].kill()
    scenario.cluster.run(4)
    with pytest.raises(UnsupportedVersion, match="n2 does not answer: start it"):
        scenario.admin.call(messages.FinishUpgrade(), node="n1")
    assert levels(scenario) == {OLD}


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
    state.apply(FeatureLevelRaised(NEW))
    assert fields()["users_version"] == 5


@pytest.mark.slow
def test_a_higher_level_keeps_the_last_known_isr():
    state = Scenario().controller.broker.metadata.copy()
    (partition,) = state.topic_by_name("t").partitions
    partition.isr = ["n1"]
    state.apply(FeatureLevelRaised(NEW))
    assert sorted(partition.last_known_isr) == ["n1", "n2", "n3"]


def test_a_new_field_counts_at_any_depth_unless_it_has_its_default(monkeypatch):
    monkeypatch.setitem(features.ADDED, "TopicSettings.min_dirty", 4)
    assert features.level_of([TopicCreated("id", "t", TopicSettings(), [])]) == 0
    assert features.level_of([TopicCreated("id", "t", TopicSettings(min_dirty=1), [])]) == 4


def test_a_message_that_can_hold_nothing_new_is_not_looked_into(monkeypatch):
    assert features.level_of([DRAIN]) == NEW
    monkeypatch.setattr(msgspec.structs, "astuple", None)
    assert features.level_of(messages.ListOffsets()) == features.level_of(messages.Produce()) == 0


def new_cluster(nodes, *, old=(), late=()):
    """Creates a cluster in which the `old` nodes know only the older level, and the `late` ones are not started."""
    cluster = SimulatedCluster(1, nodes)
    for name in cluster.names:
        if name not in late:
            start(cluster, name, OLD if name in old else NEW)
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
    assert levels_of(new_cluster(nodes)) == {NEW}


@pytest.mark.slow
@pytest.mark.parametrize("old", ["n1", "n2", "n3", "n4"])
def test_an_older_node_holds_the_level_of_a_new_cluster_even_after_its_upgrade(old):
    cluster = new_cluster(4, old=[old])
    assert sorted(cluster.machines[old].broker.metadata.nodes) == cluster.names
    cluster.machines[old].kill()
    start(cluster, old, NEW)
    assert levels_of(cluster) == {OLD}


@pytest.mark.slow
def test_a_new_cluster_has_the_newest_level_while_a_node_is_missing():
    cluster = new_cluster(4, late=["n4"])
    assert levels_of(cluster) == {NEW}
    start(cluster, "n4", OLD)
    cluster.run_until(lambda: not cluster.machines["n4"].is_up, 10, "the old node is refused")
    assert "start a newer version there" in str(cluster.machines["n4"].error)
    start(cluster, "n4", NEW)
    assert levels_of(cluster) == {NEW}
    assert "n4" in cluster.machines["n1"].broker.metadata.nodes


def at_level_2(monkeypatch):
    """Returns a stopped cluster with one record, whose metadata are at the level of the second release."""
    with monkeypatch.context() as patch:
        for module in (feature_levels, node_registration, peer_connections):
            patch.setattr(module, "MIN_LEVEL", 2)
        patch.setattr(quorum, "FEATURE_LEVEL", 2)
        scenario = Scenario(feature_level=2)
        sent = scenario.takes()
        assert levels(scenario) == {2}
        for machine in scenario.cluster.up:
            machine.kill()
    return scenario, sent.value


@pytest.mark.slow
def test_a_controller_first_raises_a_lower_cluster_to_the_minimum_and_waits_for_no_node(monkeypatch):
    scenario, value = at_level_2(monkeypatch)
    proposed, propose = [], quorum.MetadataQuorum.propose

    def note(self, records, *more):
        proposed.extend(records)
        propose(self, records, *more)

    monkeypatch.setattr(quorum.MetadataQuorum, "propose", note)
    for name in ("n1", "n2"):
        start(scenario.cluster, name, NEW)
    scenario.takes(60)
    assert proposed[0] == FeatureLevelRaised(OLD)
    assert levels(scenario) == {OLD}
    assert value in scenario.values()


@pytest.mark.slow
@pytest.mark.parametrize(("software", "level"), [("zbroker", OLD - 1), ("zbroker 0.27.0", 18)])
def test_an_old_peer_is_refused_by_name_until_it_is_upgraded(software, level):
    scenario = Scenario()
    old = next(machine for machine in scenario.followers if machine is not scenario.controller)
    old.kill()
    scenario.cluster.settings = {**scenario.cluster.settings, "software": software}
    start(scenario.cluster, old.name, level)
    scenario.cluster.run(5)
    assert old.broker.state == "starting"
    (finding,) = [each for each in scenario.leader.broker.health.findings() if each.code == "not_upgraded"]
    assert finding.subject == old.name
    sent = scenario.takes()
    scenario.cluster.settings = {**scenario.cluster.settings, "software": "zbroker 0.28.0"}
    restart(scenario, old.name, NEW)
    scenario.cluster.run(10)
    assert scenario.leader.broker.health.findings() == []
    assert sent.value in scenario.values()
