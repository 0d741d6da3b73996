"""A follower with every committed record is elected, although the ISR had shrunk to the leader alone."""

import pytest
from simulation.scenario import Scenario

from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import ListOffsets, ReassignPartitions

pytestmark = pytest.mark.slow


def on_observers(seed=1, **options):
    """Returns a scenario whose replicas do not vote, so that they reach the controller while they miss each other."""
    scenario = Scenario(seed, nodes=4, voters=1, replicas=3, min_insync=2, **options)
    scenario.admin.call(ReassignPartitions(name="t", topic_id=scenario.topic_id, partition=0, nodes=["n2", "n3", "n4"]))
    scenario.cluster.run_until(
        lambda: scenario.in_sync("n2", "n3", "n4") and scenario.state.leader == "n2", 20, "moved"
    )
    scenario.takes()
    return scenario


def drop(scenario, *followers, why="lag"):
    for follower in followers:
        if why == "lag":
            scenario.cut((scenario.leader, follower))
        else:
            scenario.cut_off(follower)
    scenario.send()
    names = {follower.name for follower in followers}
    scenario.cluster.run_until(lambda: names.isdisjoint(scenario.state.isr), 10, "they are out of sync")
    scenario.cluster.run(1)


def stays_without_leader(scenario):
    scenario.cluster.run(15)
    return scenario.state.leader is None


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("why", ["lag", "silence"])
def test_a_dropped_follower_replaces_a_leader_that_is_cut_off_and_still_runs(why, seed):
    scenario = on_observers(seed)
    old = scenario.leader
    producer = scenario.producer()
    scenario.acknowledged(10)
    drop(scenario, *scenario.followers, why=why)
    scenario.cluster.network.mend()
    scenario.cut_off(old)
    scenario.another_leads(old)
    scenario.takes()
    assert old.broker.replica_manager.find(scenario.topic_id, 0).leads
    assert scenario.send(old.name).outcome != "ok"
    assert not scenario.state.unclean
    producer.sending = False
    scenario.cluster.heal()
    scenario.cluster.run_until(lambda: producer.is_idle, 30, "all records are answered")
    scenario.heal()


@pytest.mark.parametrize("seed", range(20))
def test_no_acknowledged_record_is_lost_while_replicas_miss_each_other_and_fail(seed):
    scenario = on_observers(seed)
    cluster, chance = scenario.cluster, scenario.cluster.new_random("faults")
    replicas = [scenario.leader, *scenario.followers]
    producer = scenario.producer()
    producer.interval = (100_000, 400_000)
    loses_disk_at = chance.randrange(6)
    for step in range(6):
        leader = cluster.machines[scenario.state.leader or "n2"]
        for follower in chance.sample([each for each in replicas if each is not leader], 2):
            scenario.cut((follower, chance.choice([leader, leader, cluster.machines["n1"]])))
            cluster.run(chance.uniform(0, 2.5))
        victim = chance.choice([leader, leader, *replicas])
        cluster.network.mend()
        if step == loses_disk_at:
            victim.lose_power()
            victim.replace_disk()
        elif chance.random() < 0.3:
            victim.lose_power()
        else:
            scenario.cut_off(victim, is_heard=chance.random() < 0.3)
        cluster.run(chance.uniform(0.5, 3))
        cluster.heal()
        cluster.run(chance.uniform(0, 1))
    producer.sending = False
    scenario.takes(30)
    cluster.run_until(lambda: producer.is_idle, 30, "all records are answered")
    scenario.heal()


def test_a_leader_that_never_learns_of_the_smaller_isr_commits_nothing():
    scenario = on_observers()
    old = scenario.leader
    scenario.cut(*((old, follower) for follower in scenario.followers))
    scenario.prober.produce(old.name, scenario.place, "all")
    scenario.prober.wake_soon()
    leader = old.broker.replica_manager.find(scenario.topic_id, 0).leader
    scenario.cluster.run_until(lambda: leader.proposed, 5, "a proposal")
    scenario.cluster.network.cut("n1", old.name)
    scenario.cluster.run_until(lambda: scenario.state.isr == [old.name], 5, "the ISR has shrunk")
    scenario.another_leads(old)
    scenario.cluster.network.mend()
    scenario.cluster.network.cut("n1", old.name)
    scenario.takes()
    assert len(leader.isr) == 3
    assert scenario.send(old.name).outcome != "ok"
    scenario.heal()


def test_a_leader_that_is_cut_off_does_not_say_where_the_log_ends():
    scenario = on_observers()
    old = scenario.leader
    drop(scenario, *scenario.followers)
    scenario.cut_off(old)
    scenario.another_leads(old)
    scenario.takes()
    answers = scenario.ask(old.name, ListOffsets(topic_id=scenario.topic_id, at="latest"))
    scenario.cluster.run_until(lambda: answers, 10, "an answer")
    assert isinstance(answers[0], ZBrokerError)
    assert answers[0].retriable


def test_a_dropped_follower_replaces_a_leader_whose_disk_is_lost():
    scenario = on_observers()
    old = scenario.leader
    drop(scenario, *scenario.followers)
    old.lose_power()
    old.replace_disk()
    old.start()
    scenario.another_leads(old)
    scenario.takes()
    scenario.heal()


@pytest.mark.parametrize("has_new_disk", [False, True])
def test_neither_a_follower_that_missed_records_nor_a_new_disk_is_elected(has_new_disk):
    scenario = on_observers()
    first, second = scenario.followers
    drop(scenario, first)
    scenario.takes()
    drop(scenario, second)
    assert list(scenario.state.elr) == [second.name]
    second.lose_power()
    scenario.leader.lose_power()
    if has_new_disk:
        second.replace_disk()
        second.start()
    assert stays_without_leader(scenario)
    scenario.heal()


@pytest.mark.parametrize("why", ["lag", "silence"])
def test_eligibility_needs_fsync_always(why):
    scenario = on_observers(fsync="interval")
    drop(scenario, *scenario.followers, why=why)
    scenario.leader.kill()
    scenario.cluster.network.mend()
    assert stays_without_leader(scenario)
    scenario.heal()


def test_an_eligible_follower_with_damage_leaves_the_elr_and_copies_the_log_again():
    scenario = on_observers()
    scenario.takes()
    leader, (damaged, sound) = scenario.leader, scenario.followers
    drop(scenario, damaged, sound)
    folder = damaged.broker.replica_manager.find(scenario.topic_id, 0).log.folder
    damaged.kill()
    segment = next(name for name in damaged.disk.list(folder) if name.endswith(".log"))
    damaged.disk_logs.of(folder).is_damaged_on_purpose = True
    damaged.disk.flip_bits(f"{folder}/{segment}", 70)
    scenario.cluster.network.mend()
    scenario.cut((leader, sound))
    damaged.start()
    scenario.cluster.run_until(lambda: list(scenario.state.elr) == [sound.name], 10, "only the sound one is eligible")
    scenario.cluster.run_until(lambda: scenario.in_sync(leader.name, damaged.name), 10, "it is repaired")
    scenario.heal()
