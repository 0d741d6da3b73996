"""One disk has lost writes that it had confirmed, and the whole site has lost its power."""

from __future__ import annotations

import json
import os
import shutil
from itertools import permutations

import pytest
from click.testing import CliRunner
from simulation.invariants import Invariants
from simulation.scenario import Scenario
from support.segments import fill_up, used_bytes, used_size, used_size_of_file

from zbroker import Consumer, Producer
from zbroker.cli.commands.log import show
from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.core.log import file_names, set_aside
from zbroker.core.metadata.controller import log_comparison
from zbroker.core.metadata.quorum import FOLDER as METADATA
from zbroker.core.metadata.raft import restart_check
from zbroker.protocol.messages import AcceptLoss, InitProducerId
from zbroker.testing.nodes import ClusterProcesses, wait_for
from zbroker.testing.simulator.cluster import Observer

RECORDS = 6


class LossIsExpected(Invariants):
    """Follows the metadata, and checks nothing."""

    on_write = Observer.on_write
    on_reply = Observer.on_reply
    on_push = Observer.on_push

    def _check_leader(self, *_):
        pass


def lose_power(scenario):
    for machine in scenario.cluster.machines.values():
        machine.lose_power()


def shorten(machine, folder, size):
    """Cuts a log's only segment, as a repair of the file system does."""
    machine.disk.cut(file_names.path(folder, 0, file_names.LOG), size)
    machine.disk_logs.lose_flushed_writes()


def size_of(machine, folder):
    return used_size(machine.disk, file_names.path(folder, 0, file_names.LOG))


def kept_by(machine):
    """Returns the bytes that a node has set aside."""
    disk = machine.disk
    folders = [f"{set_aside.FOLDER}/{name}" for name in disk.list(set_aside.FOLDER)]
    return b"".join(disk.after_power_loss(f"{folder}/{name}") for folder in folders for name in disk.list(folder))


def dark_with_a_short_leader(scenario):
    """Returns the leader, whose log has lost its second half, and the bytes that it has lost."""
    for _ in range(RECORDS):
        scenario.takes()
    folder = partition_folder(scenario.topic_id, 0)
    harmed = scenario.leader
    lose_power(scenario)
    whole = used_bytes(harmed.disk, file_names.path(folder, 0, file_names.LOG))
    shorten(harmed, folder, len(whole) // 2)
    return harmed, whole[len(whole) // 2 :]


@pytest.mark.slow
@pytest.mark.parametrize("order", list(permutations(["n1", "n2", "n3"])), ids=" ".join)
def test_no_record_is_lost_in_any_order_of_starts(order):
    scenario = Scenario()
    dark_with_a_short_leader(scenario)
    for name in order:
        scenario.cluster.machines[name].start()
        scenario.cluster.run(3)
    scenario.heal()
    assert len(scenario.values()) == RECORDS
    assert not any(map(kept_by, scenario.cluster.up))


@pytest.mark.slow
def test_no_record_is_lost_with_a_whole_log_after_an_orderly_stop():
    scenario = Scenario()
    for _ in range(RECORDS):
        scenario.takes()
    harmed = scenario.leader
    for machine in [*scenario.followers, harmed]:
        machine.stop()
        scenario.cluster.run_until(lambda machine=machine: not machine.is_up, 20, "it has stopped")
    assert scenario.state.isr == [harmed.name]
    harmed.disk.remove_folder(partition_folder(scenario.topic_id, 0))
    harmed.disk_logs.lose_flushed_writes()
    scenario.cluster.start()
    scenario.cluster.run(5)
    scenario.heal()
    assert len(scenario.values()) == RECORDS


@pytest.mark.slow
def test_a_log_whose_compaction_state_is_damaged_does_not_make_others_discard_their_logs():
    scenario = Scenario()
    for _ in range(RECORDS):
        scenario.takes()
    harmed = scenario.leader
    for follower in scenario.followers:
        follower.lose_power()
    scenario.prober.produce(harmed.name, scenario.place, "all")
    scenario.prober.wake_soon()
    scenario.cluster.run(0.1)  # the leader's log is now the longest
    harmed.lose_power()
    path = f"{partition_folder(scenario.topic_id, 0)}/{file_names.CLEANER_STATE}"
    harmed.disk.write(path, 0, [bytes(40)])
    scenario.cluster.start()
    scenario.cluster.run_until(lambda: scenario.state.leader is None, 30, "the logs are compared")
    scenario.cluster.run_until(lambda: scenario.state.leader is not None, 30, "a replica leads")
    assert scenario.leader is not harmed
    scenario.heal()
    assert len(scenario.values()) == RECORDS


@pytest.mark.slow
def test_a_replica_that_returns_too_late_keeps_what_it_has_to_truncate():
    scenario = Scenario(invariants=LossIsExpected(), replicas=2, min_insync=1)
    (healthy,) = scenario.followers
    harmed, lost = dark_with_a_short_leader(scenario)
    cluster = scenario.cluster
    for machine in cluster.machines.values():
        if machine is not healthy:
            machine.start()
    cluster.run_until(lambda: scenario.state.leader is None, 30, "the partition waits")
    cluster.run(log_comparison.WAIT_MS / 2000)
    assert scenario.state.leader is None
    scenario.takes(log_comparison.WAIT_MS / 1000)
    assert scenario.leader is harmed

    fill_up(healthy.disk)
    healthy.start()
    cluster.run(5)
    assert used_bytes(healthy.disk, file_names.path(partition_folder(scenario.topic_id, 0), 0, ".log")).endswith(lost)

    healthy.disk.free_bytes = None
    cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert kept_by(healthy) == lost
    assert len(scenario.values()) == RECORDS // 2 + 1


@pytest.mark.slow
@pytest.mark.parametrize("late", ["n1", "n2", "n3"])
def test_a_late_replica_keeps_what_both_others_have_lost(late):
    scenario = Scenario(invariants=LossIsExpected())
    for _ in range(RECORDS):
        scenario.takes()
    cluster = scenario.cluster
    folder = partition_folder(scenario.topic_id, 0)
    healthy = cluster.machines[late]
    lose_power(scenario)
    whole = used_bytes(healthy.disk, file_names.path(folder, 0, file_names.LOG))
    for machine in cluster.machines.values():
        if machine is not healthy:
            shorten(machine, folder, len(whole) // 2)
            machine.start()
    cluster.run(30)
    scenario.takes()
    healthy.start()
    cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert kept_by(healthy) == whole[len(whole) // 2 :]


@pytest.mark.slow
def test_a_disk_that_returns_after_an_accepted_loss_keeps_its_records():
    scenario = Scenario(invariants=LossIsExpected(), replicas=2, min_insync=1)
    cluster = scenario.cluster
    last = scenario.leader
    (behind,) = scenario.followers
    behind.kill()
    cluster.run_until(lambda: scenario.in_sync(last.name), 20, "the leader is alone")
    scenario.takes()
    last.kill()
    lost = used_bytes(last.disk, file_names.path(partition_folder(scenario.topic_id, 0), 0, file_names.LOG))
    behind.start()
    cluster.run_until(lambda: behind.name in scenario.state.log_ends, 40, "the partition waits")
    scenario.admin.call(AcceptLoss(topic="t", partition=0), node=behind.name)
    last.start()
    cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert kept_by(last) == lost != b""


def dark_with_a_topic_on_one_disk(scenario):
    """Creates a topic while one voter is down, and takes it from a second. Returns these two voters, and the third."""
    healthy = scenario.controller
    behind, harmed = (machine for machine in scenario.cluster.up if machine is not healthy)
    behind.kill()
    scenario.cluster.run(2)
    size = size_of(harmed, METADATA)
    scenario.admin.create_topic("new", replicas=1)
    lose_power(scenario)
    shorten(harmed, METADATA, size)
    return behind, harmed, healthy


@pytest.mark.slow
def test_two_voters_without_a_committed_change_wait_for_the_third():
    scenario = Scenario()
    behind, harmed, healthy = dark_with_a_topic_on_one_disk(scenario)
    behind.start()
    harmed.start()
    scenario.cluster.run(restart_check.WAIT_MS / 1000 - 2)
    assert scenario.controller is None
    assert "waits up to 10 s for all voters" in harmed.broker.health.facts.waiting_for
    healthy.start()
    for machine in (behind, harmed, healthy):
        scenario.serves(machine)
        assert machine.broker.metadata.topic_by_name("new") is not None
        assert not kept_by(machine)


@pytest.mark.slow
def test_a_voter_that_returns_too_late_keeps_the_changes_that_it_has_to_truncate():
    scenario = Scenario(invariants=LossIsExpected())
    behind, harmed, healthy = dark_with_a_topic_on_one_disk(scenario)
    behind.start()
    harmed.start()
    scenario.serves(harmed, restart_check.WAIT_MS / 1000 + 5)
    healthy.start()
    scenario.serves(healthy)
    assert healthy.broker.metadata.topic_by_name("new") is None
    assert b"topic_created" in kept_by(healthy)


@pytest.mark.slow
@pytest.mark.parametrize("leader_changes", [0, 3])
def test_records_are_set_aside_if_the_metadata_have_lost_a_change_of_the_isr(leader_changes):
    scenario = Scenario(invariants=LossIsExpected())
    cluster = scenario.cluster
    folder = partition_folder(scenario.topic_id, 0)
    scenario.takes()
    healthy = scenario.controller
    behind, harmed = (machine for machine in cluster.up if machine is not healthy)
    metadata_size = size_of(harmed, METADATA)
    size = size_of(harmed, folder)
    behind.kill()
    cluster.run(2)
    for _ in range(leader_changes):
        scenario.leader.broker.replica_manager.find(scenario.topic_id, 0).replica.has_resigned = True
        scenario.leader.broker.replica_manager.find(scenario.topic_id, 0).resume_ticks()
        scenario.another_leads(scenario.leader)
        scenario.takes()
    scenario.takes()
    lose_power(scenario)
    lost = used_bytes(healthy.disk, file_names.path(folder, 0, file_names.LOG))[size:]
    shorten(harmed, METADATA, metadata_size)
    shorten(harmed, folder, size)
    cluster.observer = Observer()  # the metadata go back in time
    behind.start()
    harmed.start()
    cluster.run(restart_check.WAIT_MS / 1000 + 5)
    healthy.start()
    cluster.run_until(lambda: size_of(healthy, folder) == size, 20, "it has truncated its log")
    assert kept_by(healthy) == lost != b""


@pytest.mark.slow
def test_producer_ids_that_the_metadata_have_lost_are_not_given_out_again():
    scenario = Scenario(invariants=LossIsExpected())
    healthy = scenario.controller
    behind, harmed = (machine for machine in scenario.cluster.up if machine is not healthy)
    behind.kill()
    scenario.cluster.run(2)
    size = size_of(harmed, METADATA)
    before = scenario.admin.call(InitProducerId(), node=harmed.name).producer_id
    lose_power(scenario)
    shorten(harmed, METADATA, size)
    behind.start()
    harmed.start()
    scenario.serves(harmed, restart_check.WAIT_MS / 1000 + 5)
    assert scenario.admin.call(InitProducerId(), node=harmed.name).producer_id > before


def test_a_voter_that_has_caught_up_since_its_restart_votes_at_once():
    scenario = Scenario()
    controller = scenario.controller
    restarted = next(machine for machine in scenario.cluster.up if machine is not controller)
    restarted.kill()
    restarted.start()
    scenario.serves(restarted)
    controller.kill()
    scenario.cluster.run_until(lambda: scenario.controller is not None, 0.5, "another controller")


@pytest.mark.slow
@pytest.mark.long
def test_real_nodes_report_a_loss_until_its_records_are_removed(tmp_path):
    with ClusterProcesses(tmp_path, session_timeout="3s") as cluster:
        cluster.admin.create_topic("sales", partitions=1, replicas=2, min_insync=1)
        cluster.wait_until_healed()
        with Producer(cluster.servers) as producer:
            for number in range(RECORDS):
                producer.send("sales", b"%d" % number).result(30)
        topic = cluster.admin.describe_topic("sales")
        harmed, healthy = (cluster.nodes[name] for name in topic.partitions[0].replicas)
        healthy.kill()
        with Producer(cluster.servers) as producer:
            producer.send("sales", b"alone").result(30)
        epoch = cluster.admin.describe_topic("sales").partitions[0].epoch
        harmed.kill()
        segment = harmed.data / file_names.path(partition_folder(topic.id, 0), 0, file_names.LOG)
        os.truncate(segment, used_size_of_file(segment) // 2)
        (segment.parent / file_names.CHECKPOINT).unlink(missing_ok=True)
        harmed.start(60)

        def leads_again():
            (partition,) = cluster.admin.describe_topic("sales").partitions
            return partition.leader == harmed.name and partition.epoch > epoch

        wait_for(leads_again, 60)
        healthy.start(60)

        def findings():
            return [each for each in cluster.admin.cluster().findings if each.code == "records_set_aside"]

        (finding,) = wait_for(findings, 60)
        assert finding.unhealthy
        assert "acknowledged records of sales may be lost" in finding.sentence
        with Consumer(cluster.servers, "sales", start="earliest", until_end=True) as consumer:
            left = [record.value.decode() for record in consumer]
        shown = CliRunner().invoke(show, [str(healthy.data / set_aside.FOLDER), "--records", "--json"])
        kept = [record["value"] for line in shown.output.splitlines() for record in json.loads(line)["records"]]
        assert left + kept == [str(number) for number in range(RECORDS)]
        shutil.rmtree(healthy.data / set_aside.FOLDER)
        wait_for(lambda: not findings(), 60)
