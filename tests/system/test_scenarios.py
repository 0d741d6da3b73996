"""What has gone wrong in clusters like this one, here and elsewhere, by script."""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario

from zbroker.core.broker.cluster.controller_service import ControllerResult
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import DeleteRecords, Fetch, Metadata, MetadataReply
from zbroker.testing.simulator.clients import SimulatedProducer
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster
from zbroker.testing.simulator.timeline import MS


@pytest.mark.slow
def test_a_replica_that_was_away_while_another_was_appointed_follows_again() -> None:
    """It learns of the appointment while it is not up for the metadata, and then that it is up again."""
    scenario = Scenario()
    leader, away = scenario.leader, scenario.followers[0]
    away.freeze()
    scenario.cluster.run_until(lambda: away.name not in scenario.state.isr, 10, "it leaves the ISR")
    leader.stop()  # hands over before it goes
    scenario.cluster.run_until(lambda: scenario.state.leader not in (None, leader.name), 20, "a leader")
    away.thaw()
    others = [machine.name for machine in (away, scenario.leader)]
    scenario.cluster.run_until(lambda: scenario.in_sync(*others), 10, "it is in sync again")
    scenario.takes()
    scenario.heal()


@pytest.mark.slow
def test_a_node_that_stops_before_it_serves_knows_nothing_and_says_nothing() -> None:
    """It was asked to stop while it had not read its metadata: it must not deny the topics that there are."""
    scenario = Scenario()
    machine = scenario.followers[0]
    machine.kill()
    machine.disk_slowness = 300.0
    machine.start()
    answers: list[object] = []
    scenario.cluster.run_until(lambda: machine.broker.peers.cluster, 10, "its log is being opened")
    machine.stop()
    while machine.is_up:
        scenario.admin.request(Metadata(topics=["t"]), answers.append, patience=0.0, node=machine.name)
        scenario.cluster.run(0.005)
    scenario.cluster.run(5)
    assert answers
    for answer in answers:
        assert isinstance(answer, ZBrokerError) or (
            isinstance(answer, MetadataReply) and answer.topics[0].error is None
        ), answer


@pytest.mark.slow
def test_a_leader_with_too_few_in_sync_does_not_name_an_end_that_others_have_passed() -> None:
    """After its start it knows only a part of what is committed, and waits for the other replica to know the rest."""
    scenario = Scenario(nodes=5, replicas=2, min_insync=2)
    acknowledged = scenario.takes()
    leader, follower = scenario.leader, scenario.followers[0]
    follower.kill()
    scenario.cluster.run_until(lambda: scenario.in_sync(leader.name), 10, "it leaves the ISR")
    leader.kill()
    leader.start()
    scenario.cluster.run_until(lambda: scenario.state.leader == leader.name, 20, "it leads again")
    for _ in range(30):
        scenario.prober.query_end(leader.name, scenario.place)
        scenario.prober.wake_soon()
        scenario.cluster.run(0.1)
    assert not [asked for asked in scenario.history.reported_ends if asked.offset <= acknowledged.offset]
    scenario.heal()
    scenario.prober.query_end(scenario.leader.name, scenario.place)
    scenario.prober.wake_soon()
    scenario.cluster.run(1)
    assert scenario.history.reported_ends[-1].offset > acknowledged.offset


@pytest.mark.slow
def test_a_replica_that_had_nothing_to_do_for_long_stays_in_sync() -> None:
    """A partition at rest is not told the time; its next record must not be taken for one that is long overdue."""
    scenario = Scenario()
    scenario.takes()
    kept = [machine.broker.partitions[scenario.topic_id][0] for machine in scenario.cluster.up]
    scenario.cluster.run_until(lambda: all(each.is_idle for each in kept), 120, "all are at rest")
    scenario.cluster.run(10)
    version = scenario.state.version
    sent = scenario.prober.produce(scenario.leader.name, scenario.place, "all")
    follower = scenario.followers[0]
    follower.freeze()
    scenario.cluster.run(0.4)
    assert sent.outcome == "unknown"
    follower.thaw()
    scenario.cluster.run_until(lambda: sent.outcome == "ok", 1, "it is acknowledged")
    assert scenario.in_sync()
    assert scenario.state.version == version
    scenario.heal()


@pytest.mark.slow
def test_a_node_that_stops_does_not_spin() -> None:
    """While its metadata log is being closed, no election is due: its loop would not sleep."""
    cluster = SimulatedCluster(1)
    cluster.form()
    machine = cluster.machines["n2"]
    machine.disk_slowness = 300.0
    machine.stop()
    for _ in range(1000):
        cluster.run(0.05)
        if not machine.is_up:
            break
        if machine.broker.state == "closing":
            assert machine.broker.due is None or machine.broker.quorum.state != "closing"
    assert not machine.is_up


@pytest.mark.slow
def test_a_node_that_is_given_a_partition_while_it_closes_its_logs_still_stops() -> None:
    scenario = Scenario()
    cluster, machine = scenario.cluster, next(each for each in scenario.followers if each is not scenario.controller)
    machine.disk_slowness = 1000.0
    machine.stop()
    cluster.run_until(lambda: machine.broker.state == "closing", 20, "it closes its logs")
    topic_id = scenario.admin.create_topic("late", partitions=1, replicas=3)
    cluster.run_until(lambda: topic_id in machine.broker.metadata.topics, 20, "it hears of the topic")
    assert not machine.broker.replica_manager.closed
    cluster.run_until(lambda: not machine.is_up, 60, "it has stopped")


@pytest.mark.slow
def test_a_controller_that_stops_lets_go_of_what_it_has_handed_over() -> None:
    """Its own request is answered before its partitions follow the answer: it must not finish what others lead."""
    scenario = Scenario()
    for number in range(3):
        scenario.admin.create_topic(f"t{number}", partitions=1)
    scenario.cluster.run_until(lambda: scenario.controller is not None, 10, "a controller")
    controller = scenario.controller
    assert controller is not None
    led = next(
        topic.name
        for topic in scenario.invariants.metadata.topics.values()
        if topic.partitions[0].leader == controller.name
    )
    SimulatedProducer("p", scenario.cluster, scenario.history, {led: 1}, interval=(MS, MS))  # one always waits
    scenario.cluster.run(1)
    stopped = scenario.cluster.now
    controller.stop()
    scenario.cluster.run_until(lambda: not controller.is_up, 20, "it has stopped")
    assert scenario.cluster.now - stopped < 1
    scenario.cluster.run(2)
    sends = [send for send in scenario.history.sends if send.began < scenario.cluster.now - 1]
    assert {send.outcome for send in sends} == {"ok"}
    assert max(send.ended - send.began for send in sends) < 0.5


@pytest.mark.slow
@pytest.mark.parametrize("what", ["metadata", "records"])
def test_a_follower_that_waits_for_a_probe_is_probed_although_it_is_sent_heartbeats(
    what: str,
) -> None:
    """It missed something and said so, and that answer was lost: it ignores whatever is not a probe."""
    scenario = Scenario()
    scenario.takes()  # so every follower has opened the partition
    controller = scenario.controller
    assert controller is not None
    machine = next(each for each in scenario.followers if each is not controller)
    (partition,) = machine.broker.partitions[scenario.topic_id].values()
    replica = machine.broker.quorum.replica if what == "metadata" else partition.replica
    assert replica.follower is not None
    replica.follower.state = "idle"
    scenario.takes()
    scenario.admin.create_topic("u")
    scenario.cluster.run(3)
    assert replica.follower is not None
    assert replica.follower.state == "following"
    assert machine.broker.metadata.topic_by_name("u") is not None
    assert machine.broker.metadata.is_up(machine.name)
    scenario.heal()


@pytest.mark.slow
def test_a_replica_that_begins_behind_the_start_of_its_leaders_epoch_is_in_sync_again() -> None:
    """The records with which the epoch began are deleted, and it is never quiet: no new session says it again."""
    scenario = Scenario(segment_size="1KiB", max_batch="1KiB")
    away = scenario.followers[0]
    away.kill()
    scenario.cluster.run_until(lambda: away.name not in scenario.state.isr, 10, "it leaves the ISR")
    for _ in range(40):
        scenario.takes()
    request = DeleteRecords(topic="t", topic_id=scenario.topic_id, before_offset=scenario.end(), request_id="delete")
    scenario.admin.call(request, node=scenario.leader.name)
    (partition,) = scenario.leader.broker.partitions[scenario.topic_id].values()
    scenario.cluster.run_until(lambda: partition.log.first_offset > 1, 20, "segments are removed")
    SimulatedProducer("p", scenario.cluster, scenario.history, {"t": 1}, interval=(5 * MS, 20 * MS))
    away.start()
    scenario.cluster.run_until(scenario.in_sync, 10, "it is in sync again")


@pytest.mark.slow
def test_a_node_that_was_taken_for_dead_while_it_registered_registers_again() -> None:
    """It learns that it is fenced while an older registration waits for its answer, and hears of nothing after that."""
    scenario = Scenario()
    machine = next(each for each in scenario.followers if each is not scenario.controller)
    broker = machine.broker
    broker.registration._is_renewing_token = True  # its answer is on its way
    machine.freeze()
    scenario.cluster.run_until(lambda: not scenario.invariants.metadata.is_up(machine.name), 10, "it is fenced")
    machine.thaw()
    scenario.cluster.run_until(lambda: not broker.metadata.is_up(machine.name), 10, "it knows")
    scenario.cluster.run(1)
    broker.registration._on_registered(ControllerResult(0))
    scenario.cluster.run_until(lambda: scenario.invariants.metadata.is_up(machine.name), 5, "it is up")
    scenario.heal()


@pytest.mark.slow
def test_a_controller_that_is_stopped_while_it_registers_stops() -> None:
    """It is registered after that, and opens nothing any more."""
    scenario = Scenario()
    machines = scenario.cluster.machines.values()
    for machine in machines:
        machine.kill()
    scenario.cluster.start()

    def registering() -> list[Machine]:
        up = [each for each in machines if each.is_up and each.broker.quorum.is_controller]
        return [each for each in up if each.broker.registration._is_renewing_token]

    scenario.cluster.run_until(registering, 10, "it registers")
    (machine,) = registering()
    machine.stop()
    scenario.cluster.run_until(lambda: not machine.is_up, 10, "it has stopped")
    scenario.heal()


@pytest.mark.slow
def test_leaderships_go_back_one_after_the_other() -> None:
    """Whoever reads them all pauses for one at a time."""
    scenario = Scenario(partitions=20)
    victim = scenario.cluster.machines["n1"]

    def led() -> int:
        topic = scenario.invariants.metadata.topics[scenario.topic_id]
        return sum(each.leader == victim.name for each in topic.partitions)

    topic = scenario.invariants.metadata.topics[scenario.topic_id]
    wanted = sum(each.replicas[0] == victim.name for each in topic.partitions)
    assert wanted >= 6
    victim.kill()
    scenario.cluster.run_until(lambda: not led(), 10, "others lead")
    victim.start()
    gained, before = [], 0
    while before < wanted:
        scenario.cluster.run(0.02)
        gained.append(led() - before)
        before = led()
        assert len(gained) < 1000, "twenty seconds"
    assert max(gained) == 1
    assert gained[-1] == 1
    scenario.cluster.run(2.0)
    assert led() == wanted


@pytest.mark.slow
def test_a_stopping_leader_that_is_deposed_does_not_take_its_epoch_for_the_newest(monkeypatch) -> None:
    """It would tell a reader of the next epoch that the cluster has lost its records."""
    scenario = Scenario()
    scenario.takes()
    machine = scenario.leader
    partition = machine.broker.replica_manager.find(scenario.topic_id, 0)
    partition.state = "stopping"  # as while it waits for its last records
    monkeypatch.setattr(type(partition), "_close_when_idle", lambda _: None)
    machine.freeze()
    scenario.another_leads(machine)
    machine.thaw()
    scenario.cluster.run(2)
    doubts = []
    partition.when_epoch_confirmed(doubts.append)
    scenario.cluster.run_until(lambda: doubts, 5, "the controller answers")
    assert doubts[0] is not None


def test_a_reader_is_not_told_the_epoch_of_an_uncommitted_record() -> None:
    scenario = Scenario()
    scenario.takes()
    for follower in scenario.followers:
        follower.freeze()
    behind = scenario.send(acks="leader").offset + 1
    replies = scenario.ask(scenario.leader.name, Fetch(topic="t", topic_id=scenario.topic_id, offset=behind))
    scenario.cluster.run_until(lambda: replies, 1, "the leader answers")
    assert (replies[0].next_offset, replies[0].last_fetched_epoch) == (behind, -1)
