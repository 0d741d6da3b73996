"""A topic floods nodes whose disks are nearly full, in simulated time."""

import pytest
from simulation.scenario import Scenario, numbered

from zbroker.core.broker.partitions.disk_share import Measurement
from zbroker.errors import DiskFull, NotEnoughReplicas
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch

pytestmark = pytest.mark.slow

SIZE = 400_000
"""Of such a small disk, a quarter is shared."""


def measure(machine, free=SIZE // 4):
    share = machine.broker.replica_manager.disk_share
    share.measure(Measurement(free, SIZE, share.written()))


def send(site, topic="t", size=2000, acks="all", batch=None):
    state = site.invariants.metadata
    leader = state.topics[state.topic_ids[topic]].partitions[0].leader
    batch = batch or encode_batch([(0, None, bytes(size), ())], base_timestamp=1, max_timestamp=1)
    found = site.ask(leader, messages.Produce(topic=topic, acks=acks, timeout=5000), batch)
    site.cluster.run_until(lambda: found, 10, "an answer")
    return found[0]


def is_stored(reply):
    return isinstance(reply, messages.ProduceReply)


def flood(site, **options):
    for _ in range(100):
        if not is_stored(reply := send(site, **options)):
            return reply
    return None


def findings(machine):
    return {one.subject for one in machine.broker.health.findings() if one.code == "disk_full"}


def site_of(nodes):
    site = Scenario(nodes=nodes)
    site.admin.create_topic("sales")
    site.cluster.run(1)
    return site


def test_a_stored_batch_that_is_repeated_is_not_refused_and_a_small_one_does_not_overtake():
    site = site_of(1)
    measure(site.leader)
    first = numbered(bytes(60_000), (7, 0, 0))
    assert is_stored(send(site, batch=first))
    assert isinstance(send(site, batch=numbered(b"", (7, 0, 1))), DiskFull)
    assert send(site, batch=first).duplicate
    site.cluster.run(2)
    assert findings(site.leader) == {"t@n1"}
    assert not site.leader.broker.health.facts.disk_full  # or load balancers would take the node out


def test_a_restart_does_not_renew_the_share():
    site = site_of(1)
    machine = site.leader
    measure(machine)
    assert isinstance(flood(site), DiskFull)
    site.cluster.run(2)
    saved, free = machine.broker.report_saver.saved, machine.broker.replica_manager.disk_share.free
    machine.kill()
    machine.start()
    machine.broker.report_saver.saved = saved
    measure(machine, free)
    site.serves(machine)
    assert isinstance(send(site), DiskFull)
    assert is_stored(send(site, "sales"))


def test_on_equal_disks_the_flood_stops_with_all_replicas_in_sync_and_keeps_its_leader():
    site = site_of(3)
    for machine in site.cluster.up:
        measure(machine)
    assert isinstance(flood(site), DiskFull)
    version = site.state.version
    for machine in site.cluster.up:
        machine.broker.disk_space.record(machine.broker.replica_manager.disk_share.free, 0)
    for _ in range(4):
        site.cluster.run(2)
        assert isinstance(send(site), DiskFull)
    assert site.state.version == version
    assert is_stored(send(site, "sales"))


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_a_node_with_a_small_disk_leaves_only_the_flood_to_the_others(role):
    site = site_of(3)
    small = site.leader if role == "leader" else site.followers[0]
    others = [name for name in site.cluster.names if name != small.name]
    measure(small)
    if role == "leader":
        assert isinstance(flood(site), DiskFull)
        site.another_leads(small)
        site.cluster.run(1)
        assert is_stored(send(site))
        assert site.in_sync(*others)  # or the leadership would come back
    assert flood(site) is None
    assert site.in_sync(*others)
    assert small.broker.replica_manager.disk_share.free > SIZE // 16
    version = site.state.version
    site.cluster.run(5)
    assert site.state.version == version
    assert is_stored(send(site, "sales"))
    metadata = site.invariants.metadata
    assert len(metadata.topics[metadata.topic_ids["sales"]].partitions[0].isr) == 3
    assert findings(site.leader) == {f"t@{small.name}"}
    measure(small, SIZE)
    site.cluster.run_until(site.in_sync, 10, "it catches up")


def test_followers_without_room_stop_the_flood_at_its_leader_and_a_deletion_frees_them():
    site = site_of(3)
    site.admin.call(messages.AlterTopic(name="t", settings={"segment_size": "8KiB"}))
    followers = site.followers
    for machine in followers:
        measure(machine)
    assert isinstance(flood(site), NotEnoughReplicas)
    version = site.state.version
    site.cluster.run(5)
    assert site.state.version == version
    assert "there is no room for it on the disk of n" in str(send(site, acks="leader"))
    assert is_stored(send(site, "sales"))
    site.admin.call(messages.AlterTopic(name="t", settings={"retention_size": "10KiB"}))
    logs = [machine.broker.replica_manager.find(site.topic_id, 0).log for machine in followers]
    site.cluster.run_until(lambda: all(log.size < 20_000 for log in logs), 10, "the deletion")
    for machine, log in zip(followers, logs, strict=True):
        measure(machine, SIZE // 4 - log.size)
    site.cluster.run_until(site.in_sync, 10, "they catch up")
    assert is_stored(send(site))
