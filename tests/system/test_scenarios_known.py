"""What other brokers have lost, doubled or made up, several faults at a time, by script.

Each scenario ends with every node up again and everything that was acknowledged read by a new reader.
"""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario
from support.segments import fill_up, used_bytes

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.errors import InvalidRequest
from zbroker.protocol.messages import (
    AcceptLoss,
    ChangeVoters,
    ChangeVotersReply,
    CreateTopic,
    DeleteTopic,
)
from zbroker.testing.simulator.clients import SimulatedConsumer
from zbroker.testing.simulator.cluster import Machine

# A topic is deleted and made again while a replica is away (KIP-516) ---


@pytest.mark.slow
def test_a_topic_made_again_while_a_replica_was_away_has_nothing_of_the_old_one() -> None:
    """Longer, and of a higher epoch, is what the replica has: it goes, and the lower epoch is followed."""
    scenario = Scenario(session_timeout=4000)
    for _ in range(3):  # epochs that the new topic will not reach
        leader = scenario.leader
        leader.kill()
        scenario.cluster.run_until(lambda: scenario.state.leader not in (None, leader.name), 10, "a leader")  # noqa: B023
        leader.start()
        scenario.cluster.run_until(scenario.in_sync, 10, "all in sync")
    for _ in range(10):
        scenario.takes()
    reader = SimulatedConsumer("reader", scenario.cluster, scenario.history, ("t",))
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [10], 10, "all is read")
    old_id, old_epoch, leader = scenario.topic_id, scenario.state.epoch, scenario.leader
    away = next(each for each in scenario.followers if each is not scenario.controller)
    away.lose_power()  # without a word: for a session it is taken for up, and gets its share of what is made
    scenario.admin.call(DeleteTopic(name="t", request_id="1"), node=leader.name)
    scenario.history.deleted[f"{old_id}/0"] = 10
    request = CreateTopic(name="t", settings={"partitions": 1}, request_id="2")
    scenario.topic_id = scenario.admin.call(request, node=leader.name).topic.topic_id
    scenario.place = ("t", scenario.topic_id, 0)
    assert away.name in scenario.state.replicas
    scenario.cluster.run_until(lambda: scenario.state.leader not in (None, away.name), 10, "a leader")
    for _ in range(2):
        scenario.takes()
    assert away.disk.list(partition_folder(old_id, 0)), "the old log is there still"
    away.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert scenario.state.epoch < old_epoch
    scenario.cluster.run_until(lambda: not away.disk.list(partition_folder(old_id, 0)), 5, "the old log goes")

    # It leads now, and has three records to give: to the reader of the old topic, and to a new one.
    scenario.takes()
    for machine in [each for each in scenario.cluster.machines.values() if each is not away]:
        machine.kill()
    scenario.cluster.start()
    scenario.cluster.run_until(lambda: scenario.state.leader == away.name, 20, "it leads")
    scenario.takes()
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [4], 20, "all is read")
    scenario.heal()


# A cut, a kill and a voter that goes, all at once ---


@pytest.mark.parametrize("action", ["remove", "replace"])
@pytest.mark.parametrize("who", ["the one cut off", "the one killed", "one that is well"])
@pytest.mark.slow
def test_a_cut_a_kill_and_a_voter_that_goes_lose_nothing(who: str, action: str) -> None:
    """Of five voters one is cut off and one is dead when a third change is asked for: whoever is left agrees."""
    scenario = Scenario(nodes=5, voters=["n1", "n2", "n3", "n4", "n5"], replicas=3, min_insync=2)
    producer = scenario.producer()
    scenario.cluster.run(1)
    cut, killed = scenario.leader, scenario.followers[0]
    well = next(each for each in scenario.cluster.machines.values() if each not in (cut, killed))
    chosen = {"the one cut off": cut, "the one killed": killed}.get(who, well)
    scenario.cut_off(cut)
    killed.kill()
    if action == "replace" and chosen is not cut:
        chosen.kill()
        chosen.replace_disk()
    answers: list[object] = []
    request = ChangeVoters(node=chosen.name, action=action, request_id="1")  # type: ignore[arg-type]
    scenario.admin.request(request, answers.append)
    scenario.cluster.run(3)
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: answers, 60, "an answer")
    scenario.cluster.run_until(lambda: scenario.controller is not None, 20, "a controller")
    scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "every outcome is known")
    assert {send.outcome for send in scenario.history.sends} == {"ok"}
    scenario.heal()


@pytest.mark.slow
def test_a_replacement_may_be_asked_for_before_the_new_disk_is_there() -> None:
    """What is remembered of a link to a node that is gone does not say that its old disk is up."""
    scenario = Scenario()
    lost = next(each for each in scenario.followers if each is not scenario.controller)
    old = lost.disk_id
    lost.kill()
    scenario.cluster.run(3)
    answers: list[object] = []
    scenario.admin.request(ChangeVoters(node=lost.name, action="replace", request_id="1"), answers.append)
    scenario.cluster.run_until(lambda: answers, 20, "an answer")
    assert isinstance(answers[0], ChangeVotersReply), answers[0]
    assert lost.name not in answers[0].voters
    lost.replace_disk()
    lost.start()
    scenario.cluster.run_until(
        lambda: scenario.invariants.metadata.voters.get(lost.name) == lost.disk_id != old,
        30,
        "its vote",
    )
    scenario.heal()


# A disk that is full while its node starts ---


@pytest.mark.slow
def test_a_full_disk_at_a_start_wipes_nothing() -> None:
    """The last in-sync replica starts on it, and alone has what was acknowledged: nobody leads without that."""
    scenario = Scenario(replicas=2, min_insync=1)
    last, (behind,) = scenario.leader, scenario.followers
    scenario.takes()
    behind.kill()
    scenario.cluster.run_until(lambda: scenario.in_sync(last.name), 10, "it is the last")
    for _ in range(5):
        scenario.takes()
    place = partition_folder(scenario.topic_id, 0)
    before = log_files(last, place)
    fill_up(last.disk)
    last.disk.free_bytes = 0
    for _ in range(3):
        last.kill()
        scenario.cluster.start()
        scenario.cluster.run(3)
        assert scenario.state.leader in (None, last.name)
        assert log_files(last, place) == before
    scenario.heal()
    assert scenario.end() == 6


def log_files(machine: Machine, place: str) -> dict[str, bytes]:
    """The segments of a log, as they are on a disk."""
    names = [name for name in machine.disk.list(place) if name.endswith(".log")]
    return {name: used_bytes(machine.disk, f"{place}/{name}") for name in names}


# The last in-sync replica never comes back, and a person gives up what it had ---


@pytest.mark.slow
def test_a_loss_is_accepted_and_whoever_had_read_further_is_told() -> None:
    """Another replica leads with what it has; the election counts as unclean, and nobody is left with what is gone."""
    scenario = Scenario(nodes=4, voters=["n1", "n2", "n3", "n4"], replicas=2, min_insync=1)
    last, (behind,) = scenario.leader, scenario.followers
    scenario.takes()
    behind.kill()
    scenario.cluster.run_until(lambda: scenario.in_sync(last.name), 10, "it is the last")
    for _ in range(3):
        scenario.takes()
    reader = SimulatedConsumer("reader", scenario.cluster, scenario.history, ("t",))
    scenario.cluster.run_until(lambda: list(reader.positions.values()) == [4], 10, "all is read")
    last.kill()
    scenario.cluster.start(behind.name)
    scenario.cluster.run_until(lambda: behind in scenario.cluster.serving, 20, "the other is back")
    scenario.cluster.run(1)
    assert scenario.state.leader is None, "it lacks what was acknowledged"

    scenario.history.excused[f"{scenario.topic_id}/0"] = "a person gave it up"
    epoch = scenario.state.epoch
    with pytest.raises(InvalidRequest, match="look again"):
        scenario.admin.call(AcceptLoss(topic_id=scenario.topic_id, leader_epoch=epoch - 1, request_id="0"))
    request = AcceptLoss(topic="t", topic_id=scenario.topic_id, leader_epoch=epoch, request_id="1")
    for _ in range(2):
        (found,) = scenario.admin.call(request).topic.partitions
        assert (found.leader, found.isr, found.unclean) == (behind.name, [behind.name], True)
        assert found.leader_epoch == epoch + 1
    scenario.takes()
    scenario.cluster.run_until(lambda: reader.diverged, 10, "the reader is told")
    told = reader.diverged[0].details
    assert (told["first"], told["next"]) == (1, 4)
    scenario.cluster.start(last.name)  # its disk was not lost after all: it is made equal to the new leader's
    scenario.cluster.run_until(scenario.in_sync, 20, "both in sync")
    place = partition_folder(scenario.topic_id, 0)
    last_copy, copy = (machine.disk_logs.of(place) for machine in (last, behind))
    assert last_copy.batches == copy.batches
    assert len(copy.batches) == 2
    with pytest.raises(InvalidRequest, match="has a leader"):
        scenario.admin.call(AcceptLoss(topic="t", request_id="2"))


# All machines lose their power at once ---


@pytest.mark.parametrize("seed", range(3))
def test_a_power_failure_of_all_machines_loses_nothing_that_was_acknowledged(seed: int) -> None:
    """Again and again, under load: each acknowledgement stands for copies that are flushed."""
    scenario = Scenario(seed)
    producer = scenario.producer()
    for wanted in (20, 40, 60):
        scenario.cluster.run_until(
            lambda wanted=wanted: len(list(scenario.history.acknowledged())) > wanted, 30, "records"
        )
        for machine in scenario.cluster.machines.values():
            machine.lose_power()
        scenario.cluster.run(0.5)
        scenario.cluster.start()
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "every outcome is known")
    scenario.heal()


# A voter's metadata are harmed ---


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["vote", "log"])
def test_a_voter_without_what_it_promised_stops_until_it_is_replaced(lost: str) -> None:
    """It has voted, and acknowledged: with neither on its disk it must not take part as the voter that it was."""
    scenario = Scenario()
    scenario.takes()
    voter = next(each for each in scenario.cluster.up if each is not scenario.controller)
    voter.kill()
    copy = voter.disk_logs.of("metadata")
    copy.is_suspect = copy.is_damaged_on_purpose = True
    if lost == "vote":
        voter.disk.lose_file("metadata/vote-state")
    else:
        (name,) = [each for each in voter.disk.list("metadata") if each.endswith(".log")]
        voter.disk.flip_bits(f"metadata/{name}", 150)
    voter.start()
    scenario.cluster.run_until(lambda: not voter.is_up, 10, "it stops")
    assert "replace the voter" in str(voter.error)
    voter.replace_disk()
    voter.start()
    scenario.cluster.run(1)
    scenario.admin.call(ChangeVoters(node=voter.name, action="replace", request_id="1"))
    scenario.cluster.run_until(
        lambda: scenario.invariants.metadata.voters.get(voter.name) == voter.disk_id, 20, "it votes"
    )
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    scenario.takes()
