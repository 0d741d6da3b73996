"""Partitions get their files at their first write, and a partition that has lost its files is not taken for empty."""

from __future__ import annotations

import shutil
from functools import partial
from itertools import count

import pytest
from click.testing import CliRunner
from simulation.scenario import Scenario
from system.test_lying_disks import LossIsExpected, lose_power

from zbroker import Consumer, Producer
from zbroker.cli.commands.log import show, verify
from zbroker.core.broker.partitions.partition import TOPICS_FOLDER, partition_folder
from zbroker.core.log import inventory, lost_offsets
from zbroker.errors import DataDamaged
from zbroker.protocol.messages import ReassignPartitions
from zbroker.testing.nodes import ClusterProcesses, wait_for
from zbroker.testing.simulator.timeline import MS


def nodes_with(scenario, folder):
    return sorted(name for name, machine in scenario.cluster.machines.items() if machine.disk.list(folder))


def losses(scenario):
    return [each.subject for each in scenario.leader.broker.health.findings() if each.code == "records_lost"]


def move(scenario, nodes):
    scenario.admin.call(ReassignPartitions(name="t", topic_id=scenario.topic_id, partition=0, nodes=nodes))
    scenario.cluster.run_until(lambda: scenario.state.replicas == nodes and scenario.in_sync(), 30, "it has moved")
    scenario.cluster.run(1)


@pytest.mark.slow
@pytest.mark.parametrize("fsync", ["always", "never"])
def test_a_partition_has_no_files_through_elections_and_power_cuts_until_its_first_record(fsync):
    scenario = Scenario(fsync=fsync)
    cluster = scenario.cluster
    first = scenario.leader
    first.kill()
    scenario.another_leads(first)
    scenario.heal()
    lose_power(scenario)
    cluster.start()
    cluster.run(5)
    scenario.heal()
    assert nodes_with(scenario, TOPICS_FOLDER) == []
    scenario.takes()
    assert nodes_with(scenario, TOPICS_FOLDER) == nodes_with(scenario, inventory.FOLDER) == ["n1", "n2", "n3"]


@pytest.mark.slow
def test_a_partition_that_is_moved_away_and_back_or_deleted_is_not_lost():
    scenario = Scenario(replicas=1)
    home = scenario.leader
    other = next(name for name in scenario.cluster.names if name != home.name)
    move(scenario, [other])
    assert nodes_with(scenario, TOPICS_FOLDER) == []
    scenario.takes()
    for node in (home.name, other):
        move(scenario, [node])
        assert nodes_with(scenario, inventory.FOLDER) == [node]
    assert len(scenario.values()) == 1
    scenario.admin.delete_topic("t")
    scenario.cluster.run(1)
    assert nodes_with(scenario, TOPICS_FOLDER) == nodes_with(scenario, inventory.FOLDER) == []


@pytest.mark.slow
@pytest.mark.parametrize("is_folder_lost", [False, True])
def test_a_topic_that_was_deleted_while_a_node_was_down_leaves_no_entry(is_folder_lost):
    scenario = Scenario()
    scenario.takes()
    away = scenario.followers[0]
    away.kill()
    if is_folder_lost:
        away.disk.lose_file(f"{TOPICS_FOLDER}/{scenario.topic_id}")
    scenario.admin.delete_topic("t")
    away.start()
    scenario.serves(away)
    scenario.cluster.run(1)
    assert nodes_with(scenario, inventory.FOLDER) == []


@pytest.mark.slow
def test_two_replicas_that_have_lost_their_folders_do_not_outvote_the_third():
    scenario = Scenario(invariants=LossIsExpected())
    for _ in range(3):
        scenario.takes()
    lose_power(scenario)
    for machine in (scenario.leader, scenario.followers[0]):
        machine.disk.lose_file(partition_folder(scenario.topic_id, 0))
    scenario.cluster.start()
    scenario.cluster.run(5)
    scenario.heal()
    assert len(scenario.values()) == 3
    assert losses(scenario) == []


@pytest.mark.slow
def test_a_folder_that_all_replicas_have_lost_stays_a_finding_after_a_change_of_leader(monkeypatch):
    scenario = Scenario(invariants=LossIsExpected())
    cluster = scenario.cluster
    scenario.takes()
    for machine in cluster.machines.values():
        machine.stop()
    cluster.run_until(lambda: not cluster.up, 60, "all have stopped")
    for machine in cluster.machines.values():
        machine.disk.lose_file(partition_folder(scenario.topic_id, 0))
    cluster.start()
    cluster.run(10)
    scenario.takes()
    assert losses(scenario) == ["t/0"]
    monkeypatch.setattr(lost_offsets, "LOSS_SHOWN_MS", 20_000)
    cluster.run(3)
    assert losses(scenario) == ["t/0"]
    cluster.run(12)
    assert losses(scenario) == []


def test_a_single_node_and_the_log_commands_report_a_lost_folder(tmp_path):
    cluster = ClusterProcesses(tmp_path, 1)
    with cluster:
        (node,) = cluster.nodes.values()
        sales, unused = cluster.admin.create_topics(["sales", "unused"])
        with Producer(cluster.servers) as producer:
            producer.send("sales", b"first").result(30)
        node.stop()
        assert CliRunner().invoke(verify, [str(node.data)]).exit_code == 0
        shown = CliRunner().invoke(show, [str(node.data / partition_folder(unused.id, 0))])
        assert "gets its folder with its first record" in str(shown.exception)

        shutil.rmtree(node.data / TOPICS_FOLDER / sales.id)
        verified = CliRunner().invoke(verify, [str(node.data)])
        assert isinstance(verified.exception, DataDamaged)
        assert "sales/0: damaged" in verified.output
        node.start()
        wait_for(lambda: any(each.code == "records_damaged" for each in cluster.admin.cluster().findings), 60)
        with (
            Consumer(cluster.servers, "sales", start="earliest", until_end=True) as consumer,
            pytest.raises(DataDamaged),
        ):
            list(consumer)
        with Consumer(cluster.servers, "unused", start="earliest", until_end=True) as consumer:
            assert list(consumer) == []


@pytest.mark.slow
def test_a_follower_that_creates_the_files_of_one_partition_after_the_other_stays_in_sync(monkeypatch):
    scenario = Scenario(partitions=30)
    cluster = scenario.cluster
    cluster.run(1)
    states = scenario.invariants.metadata.topics[scenario.topic_id].partitions
    versions = [state.version for state in states]
    storage = scenario.followers[0].process.storage
    submit = storage.submit
    delays = count(500 * MS, 500 * MS)

    def submit_slowly(request):
        is_first = getattr(request, "creates_folder", False)
        cluster.timeline.after(next(delays) if is_first else 0, partial(submit, request))

    monkeypatch.setattr(storage, "submit", submit_slowly)
    leader = scenario.leader
    led = [partition for partition in leader.broker.replica_manager if partition.leads]
    for partition in led:
        scenario.prober.produce(leader.name, ("t", scenario.topic_id, partition.number), "all")
    scenario.prober.wake_soon()
    cluster.run_until(lambda: all(partition.high_watermark == 1 for partition in led), 20, "all are committed")
    assert [state.version for state in states] == versions
