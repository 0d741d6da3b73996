"""If no replica has a partition's records any more, operators and consumers are told, whatever restarts follow."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario
from system.test_first_writes import losses, move
from system.test_lying_disks import LossIsExpected, lose_power

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import flushed_ends, lost_offsets
from zbroker.errors import Diverged
from zbroker.protocol.messages import ChangeVoters, DeleteRecords
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember

RECORDS = 5


def with_records(nodes=3, **topic):
    scenario = Scenario(nodes=nodes, invariants=LossIsExpected(), **topic)
    for _ in range(RECORDS):
        scenario.takes()
    return scenario


def stop_all(scenario):
    cluster = scenario.cluster
    for machine in cluster.up:
        machine.stop()
    cluster.run_until(lambda: not cluster.up, 60, "all have stopped")


def start_all(scenario):
    scenario.cluster.start()
    scenario.cluster.run(10)
    scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")


def lose_folders(scenario):
    folder = partition_folder(scenario.topic_id, 0)
    for machine in scenario.cluster.machines.values():
        if machine.disk.list(folder):
            machine.disk.lose_file(folder)
            machine.disk.lose_file(flushed_ends.NAME)  # else it may know the end, and no offset is used again


def lose_everywhere(scenario):
    stop_all(scenario)
    lose_folders(scenario)
    start_all(scenario)


def move_away(scenario):
    move(scenario, [next(name for name in scenario.cluster.names if name != scenario.leader.name)])
    scenario.cluster.run(2)


def findings(scenario):
    """Returns the codes of the partition's findings, on which all nodes have to agree."""
    (codes,) = {
        tuple(each.code for each in machine.broker.health.findings() if each.subject == "t/0")
        for machine in scenario.cluster.up
    }
    return [code for code in codes if code.startswith("records_")]


@pytest.mark.slow
@pytest.mark.parametrize(("nodes", "code"), [(1, "records_damaged"), (3, "records_lost")])
def test_the_finding_outlasts_restarts(nodes, code):
    scenario = with_records(nodes)
    lose_everywhere(scenario)
    assert findings(scenario) == [code]
    for end_all in (stop_all, lose_power):
        end_all(scenario)
        start_all(scenario)
        assert findings(scenario) == [code]
        scenario.takes()


@pytest.mark.slow
def test_the_finding_ends_by_the_run_time_since_the_loss(monkeypatch):
    monkeypatch.setattr(lost_offsets, "LOSS_SHOWN_MS", 30_000)
    scenario = with_records()
    lose_everywhere(scenario)
    stop_all(scenario)
    scenario.cluster.run(60)  # longer than the finding lasts
    start_all(scenario)
    assert losses(scenario) == ["t/0"]
    scenario.cluster.run(25)
    assert losses(scenario) == []
    stop_all(scenario)
    start_all(scenario)
    assert losses(scenario) == []


@pytest.mark.slow
def test_a_new_replica_reports_what_its_leader_has_lost():
    scenario = with_records(replicas=1)
    lose_everywhere(scenario)
    assert findings(scenario) == ["records_damaged"]
    scenario.takes()
    move_away(scenario)
    assert findings(scenario) == ["records_lost"]
    stop_all(scenario)
    start_all(scenario)
    assert findings(scenario) == ["records_lost"]


@pytest.mark.slow
def test_a_new_replica_reports_segments_that_its_leader_has_lost():
    scenario = with_records(replicas=1)
    disk = scenario.leader.disk
    stop_all(scenario)
    folder = partition_folder(scenario.topic_id, 0)
    for name in disk.list(folder):
        if name.endswith(".log"):
            disk.lose_file(f"{folder}/{name}")
    start_all(scenario)
    assert findings(scenario) == ["records_damaged"]
    scenario.takes()
    move_away(scenario)
    assert findings(scenario) == ["records_lost"]


@pytest.mark.slow
def test_a_follower_with_a_new_disk_reports_what_its_leader_has_lost():
    scenario = with_records(replicas=2)
    (follower,) = scenario.followers
    follower.kill()
    scenario.cluster.run_until(lambda: scenario.in_sync(scenario.leader.name), 20, "the leader is alone")
    stop_all(scenario)
    lose_folders(scenario)
    follower.replace_disk()
    scenario.cluster.start()
    scenario.cluster.run(10)
    scenario.admin.call(ChangeVoters(node=follower.name, action="replace", request_id="replace"))
    scenario.cluster.run(10)
    assert scenario.in_sync()
    assert findings(scenario) == ["records_lost"]


@pytest.mark.slow
def test_a_new_replica_does_not_take_deleted_records_for_lost():
    scenario = with_records(replicas=1)
    lose_everywhere(scenario)
    first = scenario.takes().offset
    request = DeleteRecords(topic="t", topic_id=scenario.topic_id, before_offset=first)
    scenario.admin.call(request, node=scenario.leader.name)
    move_away(scenario)
    assert findings(scenario) == []


def read_as_group(scenario, name):
    member = SimulatedMember(name, scenario.cluster, GroupDeliveries(), ("t",), commits=0.0)
    scenario.cluster.run(5)
    return member


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "new_records", "is_running"), [(1, 1, False), (1, 2 * RECORDS, True), (3, 2 * RECORDS, False)]
)
def test_a_group_is_told_of_reused_offsets_and_gets_the_new_records(nodes, new_records, is_running):
    scenario = with_records(nodes)
    member = read_as_group(scenario, "first")
    assert member.deliveries.not_delivered(scenario.topic_id, 0, 0, RECORDS) == ""
    if is_running:
        member.freeze()
    else:
        member.leave()
        scenario.cluster.run_until(lambda: member.stopped, 5, "it has left")
    lose_everywhere(scenario)
    offsets = [scenario.takes().offset for _ in range(new_records)]
    assert offsets[0] < RECORDS
    stop_all(scenario)
    start_all(scenario)
    if is_running:
        member.deliveries.handed.clear()
        member.thaw()
        scenario.cluster.run(5)
    else:
        member = read_as_group(scenario, "second")
    (diverged,) = [error for error in member.errors if isinstance(error, Diverged)]
    assert diverged.details["first"] == offsets[0]
    (handed,) = member.deliveries.handed[scenario.topic_id, 0]
    assert handed.first == offsets[0]
    assert handed.next == offsets[-1] + 1


@pytest.mark.slow
@pytest.mark.parametrize("nodes", [1, 3])
def test_the_finding_warns_of_groups_whose_offset_has_no_epoch(nodes):
    """Such an offset is valid in any log that reaches it, so the consumer cannot be told."""
    scenario = with_records(nodes)
    lose_everywhere(scenario)
    first = scenario.takes().offset
    (sentence,) = [each.sentence for each in scenario.leader.broker.health.findings() if "records_" in each.code]
    assert f"Offsets from {first} on may be lost too, and be used again" in sentence
