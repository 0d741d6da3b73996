"""A leader that was deposed and does not know it: it says nothing that only the present leader may say.

It is cut off, or stands still; clients reach it all the same. Whatever it has not got may have been committed since.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from simulation.scenario import Scenario, numbered
from support.segments import used_size

from zbroker.core.broker.linearizable_reads import CONFIRM_TIMEOUT_MS
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import (
    DeleteRecords,
    Fetch,
    FetchReply,
    ListOffsets,
    Produce,
    ProduceReply,
    Request,
    Stats,
)
from zbroker.testing.simulator.cluster import Machine

# How it is deposed ---


def does_not_pass(scenario: Scenario, leader: Machine) -> None:
    scenario.cut_off(leader)


def hears_nobody(scenario: Scenario, leader: Machine) -> None:
    scenario.cut_off(leader, is_heard=True)


def reaches_nobody(scenario: Scenario, leader: Machine) -> None:
    scenario.cut_off(leader, hears=True)


def stands_still(_mesh: Scenario, leader: Machine) -> None:
    leader.freeze()


WAYS = [does_not_pass, hears_nobody, reaches_nobody, stands_still]


@pytest.mark.slow
@pytest.mark.parametrize("what", WAYS)
def test_a_deposed_leader_names_no_end_that_others_have_passed(
    what: Callable[[Scenario, Machine], None],
) -> None:
    """It takes itself for the leader still; whoever asks it waits, or is told to ask somebody else."""
    scenario = Scenario()
    scenario.takes()
    old = scenario.leader
    scenario.prober.query_end(old.name, scenario.place)
    scenario.prober.wake_soon()
    scenario.cluster.run(0.2)
    assert [asked.offset for asked in scenario.history.reported_ends] == [1], "a leader that leads does answer"
    what(scenario, old)
    scenario.another_leads(old)
    (partition,) = old.broker.partitions[scenario.topic_id].values()
    if what is not reaches_nobody:
        assert partition.serves, "it knows of nothing"
    for _ in range(10):
        scenario.takes()
        scenario.prober.query_end(old.name, scenario.place)
        scenario.prober.wake_soon()
        scenario.cluster.run(0.1)
    scenario.cluster.heal()
    scenario.cluster.run(CONFIRM_TIMEOUT_MS / 1000 + 1)
    assert [asked.offset for asked in scenario.history.reported_ends if asked.node == old.name] == [1]
    scenario.heal()


# What it is asked: an offset, a sequence, that another leader has and it has not ---

QUESTIONS: dict[str, tuple[Callable[[], Request], bytearray | None]] = {
    "offset_out_of_range": (lambda: Fetch(topic="t", offset=3), None),
    "before 3 cannot be deleted": (lambda: DeleteRecords(topic="t", before_offset=3), None),
    "out_of_order_sequence": (lambda: Produce(topic="t"), numbered(b"d", (77, 0, 3))),
    "unknown_producer": (lambda: Produce(topic="t"), numbered(b"b", (78, 0, 1))),
    "a time": (lambda: ListOffsets(topic="t", at="time", timestamp=1), None),
}


@pytest.mark.slow
@pytest.mark.parametrize("question", QUESTIONS)
@pytest.mark.parametrize("what", WAYS)
def test_a_deposed_leader_refuses_nothing_for_good(what: Callable[[Scenario, Machine], None], question: str) -> None:
    scenario = Scenario()
    scenario.cluster.run_until(lambda: scenario.end() >= 0, 5, "it serves")
    old = scenario.leader
    takes(scenario, b"a", (77, 0, 0))
    what(scenario, old)
    scenario.another_leads(old)
    make, body = question_of(question)
    scenario.cluster.run_until(lambda: scenario.end() >= 0, 5, "it serves")
    takes(scenario, b"b", (77, 0, 1))
    takes(scenario, b"c", (77, 0, 2))
    takes(scenario, b"a", (78, 0, 0))
    answers = scenario.ask(old.name, make(), body)
    scenario.cluster.run(1)
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: answers, CONFIRM_TIMEOUT_MS / 1000 + 2, "an answer")
    (answer,) = answers
    assert isinstance(answer, ZBrokerError), answer
    assert answer.retriable, answer
    assert not answer.outcome_unknown, "it has done nothing"
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert scenario.values() == [b"a", b"b", b"c", b"a"]


def takes(scenario: Scenario, value: bytes, producer: tuple[int, int, int]) -> None:
    """The leader takes a batch of an idempotent producer."""
    reply = scenario.produce(scenario.leader.name, value, producer)
    assert isinstance(reply, ProduceReply), reply


def question_of(name: str) -> tuple[Callable[[], Request], Any]:
    make, body = QUESTIONS[name]
    return make, None if body is None else bytearray(body)


@pytest.mark.slow
def test_a_deposed_leader_does_not_say_that_records_are_deleted() -> None:
    """Its successor has them still; whether they go is not known."""
    scenario = Scenario()
    scenario.takes()
    old = scenario.leader
    scenario.cut_off(old)
    scenario.another_leads(old)
    answers = scenario.ask(old.name, DeleteRecords(topic="t", before_offset=1))
    scenario.cluster.run(1)
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: answers, CONFIRM_TIMEOUT_MS / 1000 + 2, "an answer")
    assert isinstance(answers[0], ZBrokerError)
    assert answers[0].retriable
    assert answers[0].outcome_unknown
    assert len(scenario.values()) == 1


def test_a_leader_refuses_for_good_once_its_replicas_confirm_it() -> None:
    scenario = Scenario()
    scenario.takes()
    for make, code in (
        (lambda: Fetch(topic="t", offset=9), "offset_out_of_range"),
        (lambda: DeleteRecords(topic="t", before_offset=9), "offset_out_of_range"),
    ):
        answers = scenario.ask(scenario.leader.name, make())
        scenario.cluster.run_until(lambda: answers, 1, "an answer")  # noqa: B023
        assert answers[0].code == code
        assert answers[0].details["end"] == 1
    scenario.heal()


@pytest.mark.slow
@pytest.mark.parametrize("what", [does_not_pass, hears_nobody, reaches_nobody])
def test_a_deposed_leader_leaves_out_of_its_stats_what_it_may_not_lead(
    what: Callable[[Scenario, Machine], None],
) -> None:
    scenario = Scenario(partitions=3)
    scenario.cluster.run_until(lambda: scenario.end() >= 0, 5, "it serves")
    old = scenario.leader
    answers = scenario.ask(old.name, Stats(topic="t"))
    scenario.cluster.run_until(lambda: answers, 1, "an answer")
    led = [each.partition for each in answers[0].partitions]
    assert 0 in led
    what(scenario, old)
    answers = scenario.ask(old.name, Stats(topic="t"))
    scenario.cluster.run_until(lambda: answers, 1, "an answer")
    assert answers[0].partitions == []


def test_a_fetch_within_the_log_asks_nobody() -> None:
    """What was committed is true for ever: it is served by a leader that hears nobody, and at once."""
    scenario = Scenario()
    scenario.takes()
    leader = scenario.leader
    scenario.cut_off(leader)
    answers = scenario.ask(leader.name, Fetch(topic="t", offset=0))
    scenario.cluster.run_until(lambda: answers, 0.1, "an answer")
    assert isinstance(answers[0], FetchReply)
    assert answers[0].next_offset == 1
    scenario.heal()


def test_damage_is_told_by_a_leader_that_nobody_can_replace_alone() -> None:
    """Another in-sync replica has the records: who reads is to try again, and not to step over them."""
    scenario = Scenario()
    sent = scenario.takes()
    leader = scenario.leader
    (partition,) = leader.broker.partitions[scenario.topic_id].values()
    leader.disk_logs.of(partition.log.folder).is_damaged_on_purpose = True
    path = f"{partition.log.folder}/{0:020}.log"
    leader.disk.flip_bits(path, used_size(leader.disk, path) - 1, 0xFF)
    answers = scenario.ask(leader.name, Fetch(topic="t", offset=0))
    scenario.cluster.run_until(lambda: answers, 1, "an answer")
    assert answers[0].code == "not_ready"
    assert scenario.values() == [sent.value]
    assert scenario.leader is not leader


# A leader that is alone in its ISR ---


def left_alone() -> tuple[Scenario, Machine, Machine]:
    """A leader, and its only follower, which was killed and is eligible to lead."""
    scenario = Scenario(nodes=5, replicas=2, min_insync=2)
    scenario.takes()
    leader, (follower,) = scenario.leader, scenario.followers
    follower.kill()
    scenario.cluster.run_until(lambda: follower.name in scenario.state.elr, 10, "an eligible replica")
    scenario.cluster.run(0.5)
    return scenario, leader, follower


@pytest.mark.slow
def test_a_leader_alone_in_its_isr_asks_the_controller_whether_an_eligible_replica_leads() -> None:
    scenario, old, follower = left_alone()
    old.freeze()
    follower.start()
    scenario.another_leads(old, 30)  # the voters wait for the frozen node, and then the partition does
    answers = scenario.ask(old.name, ListOffsets(topic_id=scenario.topic_id))
    scenario.cut_off(old)
    old.thaw()
    scenario.cluster.run(0.2)
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: answers, 10, "an answer")
    assert answers[0].code == "not_leader"


@pytest.mark.slow
def test_the_last_node_that_is_left_still_says_where_its_log_ends() -> None:
    scenario, leader, _ = left_alone()
    for machine in scenario.cluster.up:
        if machine is not leader:
            machine.kill()
    answers = scenario.ask(leader.name, ListOffsets(topic_id=scenario.topic_id, at="latest"))
    scenario.cluster.run_until(lambda: answers, 3, "an answer")
    assert answers[0].offset == 1
