"""Data folders that are put back from copies: what they lack is neither cut off elsewhere nor forgotten."""

from __future__ import annotations

from collections import defaultdict
from typing import Any

import pytest
from simulation.invariants import Invariants
from simulation.scenario import Scenario

from zbroker.core.metadata.controller.quorum_loss import EPOCHS_SKIPPED
from zbroker.core.metadata.rollback_protection import RENEWAL_INTERVAL_MS
from zbroker.errors import DataFolderError, Diverged, InvalidRequest
from zbroker.protocol.messages import AlterTopic, ChangeVoters, ForgetNode, InitProducerId, RecoverQuorum
from zbroker.testing.simulator.clients import SimulatedConsumer
from zbroker.testing.simulator.cluster import Machine, Process


def is_refused(scenario: Scenario, machine: Machine) -> None:
    """A node stops, however often it is started, and says that its folder is a copy."""
    for _ in range(5):
        machine.start()
        scenario.cluster.run_until(lambda: not machine.is_up, 20, f"{machine.name} is refused")
        assert isinstance(machine.error, DataFolderError)
        assert "older copy" in str(machine.error) or "accept-loss" in str(machine.error)


def stopped(scenario: Scenario, *machines: Machine) -> None:
    for machine in machines:
        machine.stop()
    scenario.cluster.run_until(lambda: not any(each.is_up for each in machines), 20, "stopped in order")


@pytest.mark.slow
@pytest.mark.parametrize("how", ["stopped", "killed"])
@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_copy_from_before_the_last_start_is_refused(role: str, how: str) -> None:
    scenario = Scenario()
    victim = scenario.leader if role == "leader" else scenario.followers[0]
    scenario.takes()
    stopped(scenario, victim)
    copied = victim.copy_folder()
    victim.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    for _ in range(5):
        scenario.takes()
    if how == "stopped":
        stopped(scenario, victim)
    else:
        victim.kill()
    victim.restore_folder(copied)
    is_refused(scenario, victim)
    victim.replace_disk()
    scenario.takes()


def test_a_snapshot_of_a_running_node_is_refused_after_an_orderly_stop() -> None:
    scenario = Scenario()
    victim = scenario.followers[0]
    copied = victim.copy_folder()
    scenario.takes()
    stopped(scenario, victim)
    victim.restore_folder(copied)
    is_refused(scenario, victim)


@pytest.mark.slow
def test_a_snapshot_of_a_running_node_is_refused_after_a_crash_once_it_is_old_enough() -> None:
    scenario = Scenario()
    victim = scenario.followers[0]
    copied = victim.copy_folder()
    scenario.cluster.run(RENEWAL_INTERVAL_MS / 1000 + 1)
    scenario.takes()
    victim.lose_power()
    victim.restore_folder(copied)
    is_refused(scenario, victim)


@pytest.mark.slow
def test_a_copy_of_what_was_stopped_last_is_the_original() -> None:
    scenario = Scenario()
    victim = scenario.followers[0]
    stopped(scenario, victim)
    copied = victim.copy_folder()
    scenario.takes()
    victim.restore_folder(copied)
    victim.start()
    scenario.heal()


@pytest.mark.slow
def test_all_nodes_stop_and_the_copy_of_the_last_in_sync_replica_is_an_old_one() -> None:
    """The others have everything: they go on without it."""
    scenario = Scenario()
    victim = scenario.leader
    stopped(scenario, victim)
    copied = victim.copy_folder()
    victim.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    others = [each for each in scenario.cluster.machines.values() if each is not victim]
    for _ in range(5):
        scenario.takes()
    stopped(scenario, *others)
    stopped(scenario, victim)
    victim.restore_folder(copied)
    for machine in others:
        machine.start()
    is_refused(scenario, victim)
    scenario.takes(20)  # the eligible replica first waits for a second log
    assert len(scenario.values()) == 6


@pytest.mark.slow
@pytest.mark.parametrize("starts", [0, 1, 2])
@pytest.mark.parametrize("has_clock", [True, False])
def test_a_single_node_goes_on_with_an_older_copy_and_readers_are_told(starts: int, has_clock: bool) -> None:
    """Its epochs must not be those that the lost records had, however often it was started before and after."""
    scenario = Scenario(nodes=1, replicas=1)
    machine = scenario.leader
    if not has_clock:
        machine.wall_offset = 20_000 - machine.wall_clock()
    for _ in range(5):
        scenario.takes()
    stopped(scenario, machine)
    copied = machine.copy_folder()
    for _ in range(starts):
        machine.start()
        scenario.serves(machine)
        stopped(scenario, machine)
    machine.start()
    scenario.serves(machine)
    for _ in range(10):
        scenario.takes()
    reader = SimulatedConsumer("reader", scenario.cluster, scenario.history, ("t",))
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [15], 10, "all is read")
    scenario.cluster.run(5)
    machine.kill()
    scenario.cluster.observer = scenario.invariants = Invariants()
    machine.restore_folder(copied)
    machine.start()
    scenario.serves(machine)
    for _ in range(12):
        scenario.takes()
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [17], 10, "all is read")
    (error,) = reader.errors
    assert isinstance(error, Diverged)


# The last resort ---


def goes_on_alone(scenario: Scenario, left: Machine) -> None:
    """The other nodes are given up by command."""
    lost = sorted(name for name in scenario.cluster.names if name != left.name)
    for accept in (False, True):
        answer = scenario.admin.call(RecoverQuorum(accept=accept), node=left.name)
        assert (answer.voters, answer.lost) == ([left.name], lost)
        scenario.cluster.run(3)
        assert left.broker.quorum.is_controller == accept
    scenario.serves(left)


@pytest.mark.slow
def test_clients_still_take_the_metadata_once_the_lost_nodes_are_forgotten() -> None:
    scenario = Scenario()
    left, *lost = scenario.cluster.machines.values()
    for machine in lost:
        machine.kill()
    scenario.cluster.run(3)
    scenario.cluster.observer = scenario.invariants = Invariants()
    goes_on_alone(scenario, left)
    scenario.admin.call(AlterTopic(name="t", settings={"replicas": 1, "min_insync": 1}, request_id="alter"))
    scenario.cluster.run(5)
    for machine in lost:
        before = left.broker.quorum.version
        scenario.admin.call(ForgetNode(node=machine.name, request_id=machine.name))
        assert left.broker.quorum.version > before


@pytest.mark.slow
def test_two_of_three_nodes_are_lost_and_the_third_goes_on() -> None:
    scenario = Scenario()
    left = scenario.followers[0]
    others = [each for each in scenario.cluster.machines.values() if each is not left]
    reader = SimulatedConsumer("reader", scenario.cluster, scenario.history, ("t",))
    for _ in range(5):
        scenario.takes()
    scenario.cluster.run(1)
    left.kill()  # what the metadata said last, it does not know
    scenario.cluster.run(3)
    scenario.admin.create_topic("later", replicas=2)
    for machine in others:
        machine.kill("lost for good")
        machine.replace_disk()
        machine.start()
    left.start()
    scenario.cluster.run(3)
    scenario.cluster.observer = scenario.invariants = Invariants()
    goes_on_alone(scenario, left)
    scenario.cluster.run_until(scenario.in_sync, 30, "the new disks are filled")
    assert len(scenario.values()) == 5
    scenario.takes()
    assert list(reader.positions.values()) == [6], "it follows the new leader"


@pytest.mark.slow
@pytest.mark.parametrize("how", ["killed", "power-lost"])
@pytest.mark.parametrize("role", ["controller", "voter"])
def test_lost_voters_are_given_up_without_being_started_again(how: str, role: str) -> None:
    """What counts is who answers now: the metadata, and links, know nothing of nodes that have just died."""
    scenario = Scenario()
    machines = list(scenario.cluster.machines.values())
    left = next(each for each in machines if (each is scenario.controller) == (role == "controller"))
    for machine in machines:
        if machine is not left:
            machine.kill() if how == "killed" else machine.lose_power()
    scenario.cluster.run(3)
    scenario.cluster.observer = scenario.invariants = Invariants()
    goes_on_alone(scenario, left)


@pytest.mark.slow
def test_voters_that_answer_are_not_given_up_while_they_elect_a_controller() -> None:
    scenario = Scenario()
    assert scenario.controller is not None
    scenario.controller.lose_power()
    refusals = set()
    for _ in range(2000):
        scenario.cluster.run(0.002)
        for machine in scenario.cluster.up:
            broker = machine.broker
            with pytest.raises(InvalidRequest) as caught:
                broker.quorum.voter.check_quorum_loss(broker.peers.alive())
            refusals.add(str(caught.value).partition(" (")[0])
    assert "a majority of the voters answers" in refusals
    scenario.takes()


class Reports:
    """What simulated nodes have reported since this was made.

    Attributes:
        events: by node and event, the facts of each time.
    """

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.events: defaultdict[tuple[str, str], list[dict[str, Any]]] = defaultdict(list)

        def report(process: Process, event: str, /, **facts: Any) -> None:
            self.events[process.name, event].append(facts)

        monkeypatch.setattr(Process, "report", report)


@pytest.fixture
def told(monkeypatch: pytest.MonkeyPatch) -> Reports:
    return Reports(monkeypatch)


@pytest.mark.slow
def test_a_node_that_runs_on_says_that_the_majority_is_lost_and_what_to_do(told: Reports) -> None:
    scenario = Scenario()
    left, *others = scenario.cluster.machines.values()
    events = told.events[left.name, "finding"]

    def said() -> list[dict[str, Any]]:
        return [facts for facts in events if facts["code"] == "no_controller"]

    others[0].kill()
    scenario.cluster.run(10)
    assert not said(), "two of three are enough"
    others[1].kill()
    scenario.cluster.run(10)
    (facts,) = said()
    assert f"({others[0].name}, {others[1].name} missing)" in facts["sentence"]
    assert facts["command"].startswith("zbroker cluster accept-loss --servers ")
    others[0].start()
    scenario.cluster.run(20)  # it was killed, so it first waits for the third voter
    over = told.events[left.name, "finding_over"]
    assert "no_controller" in [each["code"] for each in over], "there is a majority again"


@pytest.mark.slow
def test_a_new_disk_that_waits_for_a_controller_says_what_it_knows(told: Reports) -> None:
    scenario = Scenario()
    left, *others = scenario.cluster.machines.values()
    for machine in others:
        machine.kill()
        machine.replace_disk()
        machine.start()
    scenario.cluster.run(15)
    for machine in others:
        waiting = told.events[machine.name, "waiting"][-1]["waiting_for"]
        assert "()" not in waiting
        assert "this node's disk is new" in waiting
        assert left.name in waiting


@pytest.mark.slow
def test_all_nodes_are_put_back_from_copies_made_in_turn_and_the_newest_goes_on() -> None:
    scenario = Scenario()
    copies = {}
    for machine in scenario.cluster.machines.values():
        scenario.takes()
        stopped(scenario, machine)
        copies[machine] = machine.copy_folder()
        machine.start()
        scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    scenario.takes()
    for machine in copies:
        machine.kill()
    scenario.cluster.observer = scenario.invariants = Invariants()  # what no copy has is lost
    for machine, copied in copies.items():
        machine.restore_folder(copied)
        machine.start()
    *older, newest = copies
    scenario.cluster.run_until(lambda: scenario.cluster.up == [newest], 20, "the older ones are refused")
    goes_on_alone(scenario, newest)
    for machine in older:
        is_refused(scenario, machine)
        machine.replace_disk()
        machine.start()
    scenario.cluster.run_until(scenario.in_sync, 30, "the new disks are filled")
    assert len(scenario.values()) == 3, "as many as there were when the newest copy was made"


@pytest.mark.slow
def test_nobody_is_given_up_while_there_is_a_majority() -> None:
    scenario = Scenario()
    victim = scenario.followers[0]
    victim.kill()
    with pytest.raises(InvalidRequest, match="is the controller"):
        scenario.admin.call(RecoverQuorum(accept=True), node=scenario.leader.name)


class Outlived:
    """Three voters and two other nodes. One voter was away when the other two were lost for good, and goes on alone."""

    def __init__(self, away: float = 3.0) -> None:
        self.scenario = scenario = Scenario(nodes=5, voters=3, replicas=5, min_insync=1)
        self.left, *self.lost = (scenario.cluster.machines[name] for name in ("n1", "n2", "n3"))
        self.others = [scenario.cluster.machines[name] for name in ("n4", "n5")]
        scenario.takes()
        scenario.cluster.run(1)
        self.left.kill()
        scenario.cluster.run(away)

    def goes_on(self) -> None:
        for machine in self.lost:
            machine.kill("lost for good")
            machine.replace_disk()
        self.left.start()
        cluster = self.scenario.cluster
        cluster.run(3)
        cluster.observer = self.scenario.invariants = Invariants()
        self.scenario.admin.call(RecoverQuorum(accept=True), node=self.left.name)
        self.scenario.serves(self.left)

    def producer(self, machine: Machine) -> int:
        """A new producer's id, as a node gives it."""
        found = self.scenario.ask(machine.name, InitProducerId())
        self.scenario.cluster.run_until(lambda: found, 20, "an id")
        producer_id: int = found[0].producer_id
        return producer_id


@pytest.mark.slow
def test_new_producers_are_not_taken_for_those_that_the_lost_voters_knew() -> None:
    outlived = Outlived()
    scenario = outlived.scenario
    first = outlived.producer(outlived.others[0])
    assert not scenario.produce(scenario.leader.name, b"old", (first, 0, 0)).duplicate
    outlived.goes_on()
    scenario.takes()
    second = outlived.producer(outlived.left)
    new = scenario.produce(scenario.leader.name, b"new", (second, 0, 0))
    assert not new.duplicate
    assert scenario.values()[-1] == b"new"


@pytest.mark.parametrize("away", [3, 200], ids=["briefly", "for-minutes"])
@pytest.mark.parametrize("how", ["running", "killed"])
@pytest.mark.slow
@pytest.mark.long_cases("running-briefly", "killed-for-minutes")
def test_nodes_that_know_more_than_the_voter_that_is_left_follow_it(how: str, away: float) -> None:
    """What they have applied is not what the cluster goes on with; their records count, though."""
    outlived = Outlived()
    scenario, others = outlived.scenario, outlived.others
    scenario.admin.create_topic("later", replicas=2)
    scenario.cluster.run(away)
    if how == "killed":
        for machine in others:
            machine.kill()
            machine.start()
        scenario.cluster.run_until(lambda: scenario.in_sync("n2", "n3", "n4", "n5"), 20, "in sync")
    scenario.takes()
    outlived.goes_on()
    scenario.admin.create_topic("after", replicas=3)
    scenario.cluster.run_until(lambda: scenario.in_sync("n1", "n4", "n5"), 30, "all that are left are in sync")
    scenario.cluster.run(70)  # tokens are renewed
    for machine in (outlived.left, *others):
        topics = machine.broker.metadata.topics.values()
        assert [topic.name for topic in topics] == ["t", "after"], machine.name
    assert len(scenario.values()) == 2
    for machine in others:
        machine.kill()
        machine.start()
        scenario.cluster.run_until(lambda: scenario.in_sync("n1", "n4", "n5"), 30, "in sync again")


@pytest.mark.parametrize("nodes", [2, 3])
@pytest.mark.parametrize("later", [0, 200])
@pytest.mark.slow
def test_the_only_voter_goes_on_with_an_older_copy_and_takes_the_records_of_the_others(
    nodes: int, later: float
) -> None:
    scenario = Scenario(nodes=nodes, voters=1, replicas=nodes, min_insync=1)
    voter = scenario.cluster.machines["n1"]
    scenario.takes()
    stopped(scenario, voter)
    copied = voter.copy_folder()
    voter.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    for _ in range(3):
        scenario.takes()
    scenario.cluster.run(later)
    voter.kill()
    scenario.cluster.observer = scenario.invariants = Invariants()
    voter.restore_folder(copied)
    voter.start()

    def goes_on() -> bool:
        topic = voter.broker.metadata.topics.get(scenario.topic_id)
        return topic is not None and topic.partitions[0].epoch > EPOCHS_SKIPPED

    scenario.cluster.run_until(goes_on, 30, "it goes on from the copy")
    scenario.cluster.run(3)
    scenario.cluster.observer = scenario.invariants = Invariants()  # those that lie ahead are over
    scenario.cluster.run_until(lambda: scenario.invariants.metadata.topics, 20, "there are metadata")
    scenario.cluster.run_until(scenario.in_sync, 30, "all in sync again")
    assert len(scenario.values()) == 4
    scenario.takes()
    assert scenario.state.epoch < 2 * EPOCHS_SKIPPED, "that was done once"
    assert all(machine.is_up for machine in scenario.cluster.machines.values())


@pytest.mark.slow
def test_a_copy_from_when_its_node_voted_alone_is_refused_by_a_cluster_with_more_voters() -> None:
    scenario = Scenario(nodes=3, voters=1, replicas=3, min_insync=1)
    first = scenario.cluster.machines["n1"]
    scenario.takes()
    stopped(scenario, first)
    copied = first.copy_folder()
    first.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    for name in ("n2", "n3"):
        scenario.admin.call(ChangeVoters(action="add", node=name))
    scenario.takes()
    first.kill()
    first.restore_folder(copied)
    is_refused(scenario, first)
    scenario.takes()
    assert len(scenario.values()) == 3
