"""All in-sync replicas stop uncleanly, under a topic that is not flushed at once: who leads then, by script."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from simulation.final_checks import find_differences
from simulation.scenario import Scenario

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import AcceptLoss, Metadata, Partition
from zbroker.testing.simulator.clients import SimulatedConsumer
from zbroker.testing.simulator.cluster import Machine
from zbroker.testing.simulator.disk import SimulatedFolder


def dark(scenario: Scenario) -> None:
    """The whole room."""
    for machine in scenario.cluster.machines.values():
        machine.lose_power()


def recovered(scenario: Scenario, after: int = -1) -> dict[str, tuple[int, int]]:
    """Waits until somebody leads again, in an epoch after one: the epoch and end of each log of the last known ISR."""
    place = partition_folder(scenario.topic_id, 0)

    def leads() -> bool:
        return any(each.folder == place and each.epoch > after for each in scenario.invariants.unclean_elections)

    scenario.cluster.run_until(leads, 30, "somebody leads")
    (found,) = [each for each in scenario.invariants.unclean_elections if each.folder == place and each.epoch > after]
    return found.extents


def made_equal(scenario: Scenario) -> None:
    """All are in sync again, take records, and have the same, byte for byte."""
    for machine in scenario.cluster.machines.values():
        scenario.serves(machine)
    scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    scenario.takes()
    # The controller writes something down now and then: no moment is known beforehand at which nothing is on its way.
    scenario.cluster.run_until(lambda: not find_differences(scenario.cluster), 5, "all have the same")
    for machine in scenario.cluster.machines.values():
        partition = machine.broker.replica_manager.find(scenario.topic_id, 0)
        assert partition is None or partition.log.damaged == []


def seen(scenario: Scenario) -> Partition:
    """The partition, as a client is told of it."""
    (topic,) = scenario.admin.call(Metadata(topics=["t"])).topics
    (partition,) = topic.partitions
    return partition


@pytest.mark.long_cases("[23]-*")
@pytest.mark.parametrize("fsync", ["interval", "never"])
@pytest.mark.parametrize("seed", range(4))
def test_all_lose_their_power_and_the_longest_log_is_kept(seed: int, fsync: str) -> None:
    scenario = Scenario(seed, fsync=fsync)
    producer = scenario.producer()
    for _ in range(3):
        scenario.acknowledged(60)
        epoch = scenario.state.epoch
        dark(scenario)
        scenario.cluster.run(0.5)
        scenario.cluster.start()
        said = recovered(scenario, epoch)
        most = max(said.values())
        assert len(said) == 3
        assert said[scenario.state.leader or ""] == most
        assert scenario.state.lost_from == min(end for _, end in said.values())
        scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "every outcome is known")
    made_equal(scenario)
    assert scenario.invariants.checks["longest-log recoveries"] == 3


def keep_names(at: SimulatedFolder) -> None:
    """All files and folders are on the disk, whatever is in them."""
    at.flush()
    for below in at.cached.values():
        if isinstance(below, SimulatedFolder):
            keep_names(below)


def hole(scenario: Scenario, machine: Machine, lost: int) -> None:
    """The next power failure leaves everything that is in the log's file, but for one of the writes."""
    path = f"{partition_folder(scenario.topic_id, 0)}/{0:020d}.log"
    keep_names(machine.disk._root)
    found = machine.disk._file(path)
    del found.changes[lost]
    for change in found.changes:
        position, data = change
        assert data is not None
        found.durable.extend(bytes(position + len(data) - len(found.durable)))
        found.durable[position : position + len(data)] = data
    found.changes.clear()


def with_holes(scenario: Scenario, *lost: int) -> None:
    """Six records, all machines dark, and one record lost on each."""
    for _ in range(6):
        scenario.takes()
    for machine, number in zip(scenario.cluster.machines.values(), lost, strict=False):
        hole(scenario, machine, number)
    dark(scenario)
    scenario.cluster.run(0.5)


@pytest.mark.slow
def test_every_log_has_a_hole_and_the_longest_is_kept() -> None:
    scenario = Scenario(fsync="never")
    with_holes(scenario, 1, 3, 2)
    scenario.cluster.start()
    said = recovered(scenario)
    assert sorted(end for _, end in said.values()) == [1, 2, 3]
    assert (scenario.state.leader, scenario.state.lost_from) == ("n2", 1)
    made_equal(scenario)
    assert scenario.end() == 4


def test_the_only_replica_goes_on_where_its_hole_began() -> None:
    scenario = Scenario(nodes=1, fsync="never", replicas=1, min_insync=1)
    with_holes(scenario, 2)
    scenario.cluster.start()
    recovered(scenario)
    assert scenario.state.lost_from == 2
    made_equal(scenario)
    assert scenario.end() == 3


@pytest.mark.slow
def test_the_leader_that_was_chosen_stops_before_it_leads() -> None:
    scenario = Scenario(fsync="never")
    with_holes(scenario, 1, 3, 2)
    scenario.cluster.start()
    leader = scenario.cluster.machines["n2"]
    scenario.cluster.run_until(lambda: scenario.state.unclean, 30, "somebody is to lead")
    leader.disk_slowness = 1000.0
    leader.lose_power()
    epoch = scenario.state.epoch
    scenario.cluster.run(3)
    leader.disk_slowness = 1.0
    leader.start()
    scenario.cluster.run_until(
        lambda: scenario.state.unclean and scenario.state.epoch > epoch, 30, "it leads after all"
    )
    assert scenario.state.leader == "n2"
    made_equal(scenario)
    assert scenario.end() == 4


@pytest.mark.slow
def test_a_consumer_that_had_read_lost_records_is_told() -> None:
    scenario = Scenario(fsync="never")
    for _ in range(6):
        scenario.takes()
    reader = SimulatedConsumer("reader", scenario.cluster, scenario.history, ("t",))
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [6], 10, "all is read")
    for machine in scenario.cluster.machines.values():
        hole(scenario, machine, 4)
    dark(scenario)
    scenario.cluster.run(0.5)
    scenario.cluster.start()
    recovered(scenario)
    scenario.cluster.run_until(lambda: reader.diverged, 20, "the reader is told")
    details = reader.diverged[0].details
    assert (details["first"], details["next"]) == (4, 6)


@pytest.mark.slow
def test_kills_lose_nothing_that_was_written() -> None:
    """Nobody can tell a kill from a power failure; what the system had is all there."""
    scenario = Scenario(fsync="never")
    producer = scenario.producer()
    for _ in range(3):
        scenario.acknowledged(30)
        for machine in scenario.cluster.machines.values():
            machine.kill()
        epoch = scenario.state.epoch
        scenario.cluster.start()
        recovered(scenario, epoch)
        scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "every outcome is known")
    scenario.heal()


# Who is waited for ---


@pytest.mark.slow
def test_recovery_waits_for_a_replica_until_a_person_gives_it_up() -> None:
    scenario = Scenario(fsync="never", min_insync=1)
    for _ in range(3):
        scenario.takes()
    dark(scenario)
    scenario.cluster.run(0.5)
    scenario.cluster.start("n1", "n2")
    scenario.cluster.run_until(lambda: scenario.state.leader is None, 20, "nobody leads")
    scenario.cluster.run_until(lambda: len(scenario.state.log_ends) == 2, 20, "both say what they have")
    scenario.cluster.run(5)
    partition = seen(scenario)
    assert (partition.leader, partition.waiting_for) == (None, ["n3"])
    scenario.invariants.committed_log(partition_folder(scenario.topic_id, 0)).given_up = True
    said = {node: (each.last_epoch, each.log_end) for node, each in scenario.state.log_ends.items()}
    (found,) = scenario.admin.call(
        AcceptLoss(topic_id=scenario.topic_id, leader_epoch=partition.leader_epoch, request_id="1")
    ).topic.partitions
    assert found.unclean
    assert said[found.leader or ""] == max(said.values())
    assert found.lost_from == max(said.values())[1]
    with pytest.raises(InvalidRequest, match="has a leader"):
        scenario.admin.call(AcceptLoss(topic_id=scenario.topic_id, request_id="2"))
    scenario.cluster.start("n3")
    made_equal(scenario)


@pytest.mark.slow
def test_a_disk_that_is_lost_in_the_power_failure_is_not_waited_for() -> None:
    scenario = Scenario(nodes=4, voters=1, replicas=3, fsync="never", min_insync=1)
    others = [machine for machine in scenario.followers if machine.name != "n1"]
    for _ in range(3):
        scenario.takes()
    dark(scenario)
    others[0].replace_disk()
    scenario.cluster.run(0.5)
    scenario.cluster.start()
    said = recovered(scenario)
    assert said[scenario.state.leader or ""] == max(said.values())
    made_equal(scenario)


@pytest.mark.slow
def test_a_last_replica_that_was_only_cut_off_leads_again() -> None:
    """The last in-sync replica did not stop: it comes back and leads, and nothing is missing."""
    scenario = Scenario(nodes=3, voters=["n3"], replicas=2, min_insync=1, fsync="never")
    scenario.takes()
    leader, (follower,) = scenario.leader, scenario.followers
    follower.lose_power()
    scenario.cluster.run_until(lambda: scenario.in_sync(leader.name), 10, "it is alone")
    scenario.takes()
    scenario.cluster.isolate(leader.name)
    scenario.cluster.run_until(lambda: scenario.state.leader is None, 20, "it is taken for dead")
    scenario.cluster.start(follower.name)
    scenario.cluster.run(3)
    assert (scenario.state.leader, scenario.state.in_unclean_recovery) == (None, False)
    assert seen(scenario).waiting_for == [leader.name]
    assert seen(scenario).lost_disks == [], "it is on the disk that it had"
    scenario.heal()
    assert (scenario.end(), scenario.state.unclean) == (2, False)


@pytest.mark.slow
def test_recovery_does_not_wait_for_a_replica_that_left_the_isr() -> None:
    """A leader whose in-sync replicas became fewer says that it lives: the others are behind, and do not matter."""
    scenario = Scenario(nodes=4, voters=1, replicas=3, min_insync=1, fsync="never")
    gone = next(each for each in scenario.followers if each.name != "n1")
    scenario.takes()
    gone.lose_power()
    rest = [each for each in scenario.state.replicas if each != gone.name]
    scenario.cluster.run_until(lambda: sorted(scenario.state.last_known_isr) == sorted(rest), 10, "it is known to")
    scenario.takes()
    for name in {"n1", *rest}:
        scenario.cluster.machines[name].kill()
    scenario.cluster.run(0.5)
    scenario.cluster.start(*sorted({"n1", *rest}))
    said = recovered(scenario)
    assert sorted(said) == sorted(rest)
    scenario.cluster.run_until(lambda: scenario.end() >= 0, 5, "it serves")
    assert scenario.end() == 2


@pytest.mark.slow
@pytest.mark.parametrize("thawed", [False, True])
def test_a_leader_that_was_replaced_by_one_that_lived_is_not_waited_for(*, thawed: bool) -> None:
    """Nothing was committed after it; nor does it count again that it hears late of what was copied under it."""
    # With this seed it hears of the copy before it hears that another leads.
    scenario = Scenario(seed=2, nodes=3, voters=["n3"], replicas=2, min_insync=2, fsync="never")
    scenario.takes()
    leader, (follower,) = scenario.leader, scenario.followers
    ledger = scenario.invariants.committed_log(partition_folder(scenario.topic_id, 0))
    scenario.cluster.network.delays[follower.name, leader.name] = 60_000
    scenario.prober.produce(leader.name, scenario.place)
    scenario.prober.wake_soon()
    copies = [each.disk_logs.of(ledger.folder) for each in (leader, follower)]
    scenario.cluster.run_until(lambda: [each.written for each in copies] == [2, 2], 5, "it is copied")
    leader.freeze()
    scenario.cluster.run_until(lambda: list(scenario.state.last_known_isr) == [follower.name], 20, "another lives")
    assert ledger.end == 1
    if thawed:
        leader.thaw()
        assert ledger.end == 2
    leader.lose_power()
    follower.lose_power()
    scenario.cluster.run(0.5)
    scenario.cluster.start(follower.name)
    assert list(recovered(scenario)) == [follower.name]


@pytest.mark.slow
def test_a_start_that_was_stopped_before_it_was_known_does_not_count_as_a_stop_in_order() -> None:
    """What its machine had lost before, nobody has heard of yet: its next start is to say so."""
    scenario = Scenario(fsync="never", min_insync=1)
    for _ in range(3):
        scenario.takes()
    dark(scenario)
    for machine in scenario.cluster.machines.values():
        for _ in range(2):
            machine.start()
            scenario.cluster.run(0.02)
            machine.stop()
            scenario.cluster.run_until(lambda machine=machine: not machine.is_up, 10, "it has stopped")
    scenario.cluster.start()
    recovered(scenario)
    made_equal(scenario)


# The controller changes ---


def began(scenario: Scenario) -> bool:
    return scenario.state.in_unclean_recovery


def one_has_said(scenario: Scenario) -> bool:
    return scenario.state.in_unclean_recovery and len(scenario.state.log_ends) == 1


def decided(scenario: Scenario) -> bool:
    return scenario.state.unclean


@pytest.mark.slow
@pytest.mark.parametrize("step", [began, one_has_said, decided])
@pytest.mark.parametrize("apart", [True, False])
def test_recovery_goes_on_when_the_controller_dies_at_any_step(step: Callable[[Scenario], bool], apart: bool) -> None:
    """What is waited for and what was said is in the metadata: the next controller goes on with it."""
    scenario = Scenario(3, nodes=5, voters=["n3", "n4", "n5"], replicas=2, fsync="never")
    assert scenario.state.replicas == ["n1", "n2"]
    for _ in range(6):
        scenario.takes()
    dark(scenario)
    scenario.cluster.run(0.5)
    scenario.cluster.start()
    scenario.cluster.machines["n2"].disk_slowness = 100.0
    scenario.cluster.run_until(lambda: step(scenario), 30, "it came so far")
    controller = scenario.controller
    assert controller is not None
    if apart:
        scenario.cluster.isolate(controller.name)
    else:
        controller.kill()
    scenario.cluster.run_until(lambda: scenario.controller not in (None, controller), 20, "another controller")
    recovered(scenario)
    scenario.cluster.heal()
    made_equal(scenario)
