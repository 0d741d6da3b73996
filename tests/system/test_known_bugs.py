"""Bugs that systems like this one have had, each as a cluster by script.

Who had them is said at each: K is Kafka, RP Redpanda, NS NATS. What needs one log or two replicas alone is in
`tests/core/log` and `tests/core/replication`.
"""

from __future__ import annotations

import pytest
from simulation.scenario import Scenario, cut_off_with_a_record
from support.segments import used_bytes, used_size

from zbroker.core.log import file_names
from zbroker.protocol.batch import iter_batches
from zbroker.protocol.messages import DeleteRecords, Metadata, MetadataReply, ProduceReply
from zbroker.testing.simulator.history import check


@pytest.mark.slow
def test_no_other_replica_leads_after_the_last_in_sync_one_dies() -> None:
    """Jepsen on Kafka 2013, KIP-966: the ISR shrinks to one, which acknowledges and dies; nobody else may lead."""
    scenario = Scenario(nodes=5, voters=5, replicas=3, min_insync=1)
    last, others = scenario.leader, scenario.followers
    for other in others:
        other.freeze()
    scenario.cluster.run_until(lambda: scenario.in_sync(last.name), 10, "the ISR is one")
    alone = scenario.takes()
    last.kill()
    for other in others:
        other.thaw()
    scenario.cluster.run(5)
    assert scenario.state.leader is None
    assert scenario.state.isr == [last.name]
    last.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert alone.value in scenario.values()
    scenario.heal()


@pytest.mark.slow
def test_fast_fail_overs_do_not_part_the_logs() -> None:
    """KIP-101 and KIP-279: leaders change again and again, with records that nobody committed."""
    scenario = Scenario(seed=7)
    producer = scenario.producer()
    for turn in range(6):
        scenario.cluster.run(0.3)
        leader = scenario.leader
        if turn % 2:
            leader.lose_power()
        else:
            leader.kill()
        scenario.another_leads(leader)
        leader.start()
        scenario.serves(leader)
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "every outcome is known")
    scenario.heal()


@pytest.mark.slow
def test_a_follower_of_an_older_epoch_does_not_move_the_high_watermark() -> None:
    """KIP-320: a deposed leader hears nobody, and whatever it was acknowledged before commits nothing now."""
    scenario = Scenario()
    old, followers = scenario.leader, scenario.followers
    scenario.cut(*((old, other) for other in followers))
    sent = scenario.prober.produce(old.name, scenario.place)
    scenario.prober.wake_soon()
    scenario.another_leads(old)
    taken = scenario.takes()
    scenario.cluster.run(3)
    assert sent.outcome != "ok"
    scenario.heal()
    found = scenario.values()
    assert taken.value in found
    assert sent.value not in found


@pytest.mark.slow
def test_a_topic_made_again_while_a_replica_was_away() -> None:
    """KIP-516: nothing of the old topic shows under its name, and its lower epoch is not ignored."""
    scenario = Scenario()
    old = scenario.takes()
    away = scenario.followers[0]
    away.kill()
    scenario.admin.delete_topic("t")
    scenario.topic_id = scenario.admin.create_topic("t", partitions=1, replicas=2)
    scenario.place = ("t", scenario.topic_id, 0)
    new = scenario.takes()
    away.start()
    scenario.serves(away)
    scenario.cluster.run(2)
    found = scenario.values()
    assert found == [new.value]
    assert old.value not in found
    assert list(away.broker.partitions) in ([], [scenario.topic_id])
    assert not [folder for folder in away.disk.list("topics") if folder != scenario.topic_id]


@pytest.mark.slow
def test_a_retry_after_a_leader_was_killed_does_not_double() -> None:
    """RP#3039: the batch is in the followers' logs when its leader dies, and the producer sends it again."""
    scenario = Scenario(seed=3)
    producer = scenario.producer()
    for _ in range(5):
        scenario.cluster.run(0.2)
        leader = scenario.leader
        leader.kill()
        scenario.another_leads(leader)
        leader.start()
        scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "every outcome is known")
    found = scenario.values()
    assert len(found) == len(set(found))
    scenario.heal()


@pytest.mark.slow
def test_sequences_are_forgotten_with_the_records_that_were_cut() -> None:
    """A batch that was truncated is no duplicate when it comes again."""
    scenario = Scenario()
    again = cut_off_with_a_record(scenario)
    assert isinstance(again, ProduceReply)
    assert not again.duplicate
    assert scenario.values().count(b"once") == 1


@pytest.mark.slow
def test_a_deposed_leader_names_no_end() -> None:
    """RP#2954: clients still reach it, and it does not know that another leads."""
    scenario = Scenario()
    old = scenario.leader
    scenario.takes()
    scenario.cut(*((old, other) for other in scenario.followers))
    scenario.another_leads(old)
    taken = scenario.takes()
    for _ in range(20):
        scenario.prober.query_end(old.name, scenario.place)
        scenario.prober.wake_soon()
        scenario.cluster.run(0.2)
    assert all(asked.offset > taken.offset for asked in scenario.history.reported_ends)
    scenario.heal()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_what_was_acknowledged_outlives_a_power_failure_of_all(seed: int) -> None:
    """NS#7564: every machine loses its power at the moment of an acknowledgement."""
    scenario = Scenario(seed)
    producer = scenario.producer()
    for _ in range(3):
        scenario.acknowledged(20)
        for machine in scenario.cluster.machines.values():
            machine.lose_power()
        scenario.cluster.start()
        scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "every outcome is known")
    scenario.heal()


@pytest.mark.slow
def test_one_power_failure_and_pauses_do_not_split_the_cluster() -> None:
    """NS#7567: one loses its power while another stands still; two never lead one epoch."""
    scenario = Scenario(seed=5)
    producer = scenario.producer()
    for turn in range(4):
        controller = scenario.controller or scenario.leader
        others = [machine for machine in scenario.cluster.up if machine is not controller]
        controller.freeze()
        others[turn % 2].lose_power()
        scenario.cluster.run(1.5)
        others[turn % 2].start()
        scenario.cluster.run(0.7)
        controller.thaw()
        scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "every outcome is known")
    scenario.heal()


@pytest.mark.slow
def test_cuts_and_a_kill_lose_nothing_that_was_acknowledged() -> None:
    """NS#7545: a minority is cut off, then one of the majority dies."""
    scenario = Scenario(nodes=5, replicas=3, seed=2)
    producer = scenario.producer()
    scenario.cluster.run(0.5)
    scenario.cluster.isolate(scenario.followers[0].name)
    scenario.cluster.run(2)
    scenario.leader.kill()
    scenario.cluster.run(2)
    scenario.cluster.heal()
    scenario.cluster.run_until(scenario.in_sync, 30, "all in sync")
    producer.sending = False
    scenario.cluster.run_until(lambda: producer.is_idle, 20, "every outcome is known")
    scenario.heal()


@pytest.mark.slow
def test_a_partially_connected_voter_does_not_depose_leaders() -> None:
    """Pre-vote and check-quorum: a voter that cannot hear the controller, and can hear the others, changes nothing."""
    scenario = Scenario()
    controller = scenario.controller
    assert controller is not None
    apart = next(each for each in scenario.cluster.up if each is not controller)
    epoch = controller.broker.quorum.replica.epoch
    scenario.cut((controller, apart))
    scenario.cluster.run(15)
    assert scenario.controller is controller
    assert controller.broker.quorum.replica.epoch == epoch
    scenario.heal()


@pytest.mark.slow
def test_metadata_are_the_same_from_every_node_after_a_fail_over() -> None:
    """etcd#15271: nobody is shown an older state than before."""
    scenario = Scenario(seed=9)
    versions: dict[str, int] = {}
    for _ in range(4):
        controller = scenario.controller
        assert controller is not None
        controller.kill()
        scenario.cluster.run_until(lambda: scenario.controller is not None, 20, "a controller")
        controller.start()
        scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
        for name in scenario.cluster.names:
            reply = scenario.admin.call(Metadata(topics=["t"]), node=name)
            assert isinstance(reply, MetadataReply)
            assert reply.metadata_offset >= versions.get(name, -1)
            versions[name] = reply.metadata_offset
            assert reply.topics[0].topic_id == scenario.topic_id
    assert check(scenario.history) == []


@pytest.mark.parametrize("seed", range(3))
def test_bits_flipped_on_a_minority_lose_nothing(seed: int) -> None:
    """NS#7549: who leads finds that its records are damaged; another replica has them, leads, and mends it."""
    scenario = Scenario(seed)
    sent = [scenario.takes() for _ in range(10)]
    leader = scenario.leader
    (partition,) = leader.broker.partitions[scenario.topic_id].values()
    path = file_names.path(partition.log.folder, 0, file_names.LOG)
    for machine in scenario.cluster.up:
        machine.kill()
    for machine in scenario.cluster.machines.values():
        machine.disk_logs.of(partition.log.folder).is_damaged_on_purpose = machine is leader
    leader.disk.flip_bits(path, used_size(leader.disk, path) // 2, 0xFF)
    scenario.cluster.start()
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    scenario.takes()
    assert [value for value in scenario.values() if value in {send.value for send in sent}] == [
        send.value for send in sent
    ]
    scenario.cluster.run(8)  # the preferred leader leads again
    scenario.heal()


@pytest.mark.parametrize("seed", range(3))
def test_damage_in_a_batch_that_is_deleted_in_part_loses_nothing(seed: int) -> None:
    """The replica that is damaged has nothing whole to be cut down to, and must not begin at its leader's end."""
    scenario = Scenario(seed)
    sent = [scenario.takes() for _ in range(3)]
    number = scenario.batch(20)
    sent += [scenario.takes() for _ in range(10)]
    scenario.admin.call(
        DeleteRecords(topic="t", topic_id=scenario.topic_id, before_offset=number + 10, request_id="delete"),
        node=scenario.leader.name,
    )
    machines = scenario.cluster.machines.values()
    logs = [partition.log for each in machines for partition in each.broker.partitions[scenario.topic_id].values()]
    scenario.cluster.run_until(lambda: all(log.start_offset == number + 10 for log in logs), 20, "it moves")
    before = scenario.values()
    assert [value for value in before if value in {send.value for send in sent}] == [send.value for send in sent[3:]]
    leader = scenario.leader
    (partition,) = leader.broker.partitions[scenario.topic_id].values()
    log = partition.log
    leader.disk_logs.of(log.folder).is_damaged_on_purpose = True
    path = file_names.path(log.folder, 0, file_names.LOG)
    at = next(at for at, header in iter_batches(used_bytes(leader.disk, path)) if header.base_offset == number)
    leader.disk.flip_bits(path, at + 200, 0xFF)
    assert scenario.values() == before, "another replica has it"
    assert leader is not scenario.leader
    scenario.cluster.run(8)  # it is mended, and leads again
    scenario.cluster.run_until(scenario.in_sync, 20, "all in sync")
    assert leader is scenario.leader
    assert scenario.values() == before
