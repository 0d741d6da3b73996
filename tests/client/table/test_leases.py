"""The decisions of locks in the simulated cluster, with clients whose clocks disagree."""

from __future__ import annotations

import itertools
import random
from unittest.mock import Mock

import pytest
from client.table.simulated_table import SimulatedTable
from client.table.test_simulated import log_of, one_node
from simulation.scenario import Scenario

from zbroker.client.table.lease import Lease
from zbroker.client.table.writer import TableWriter
from zbroker.errors import Conflict, ZBrokerError

TTL = 10.0


class Program:
    """A client whose clocks are off by `skew` seconds."""

    def __init__(self, cluster, skew=0.0):
        self.table = SimulatedTable(cluster)
        self.table.writer = TableWriter(self.table.reader, lambda: 1_790_000_000 + self.clock())
        self.skew = skew
        self.tokens = itertools.count()
        self.new_lease()

    def clock(self):
        return self.table.now + self.skew

    def new_lease(self):
        table = self.table
        token = f"{table.name}-{next(self.tokens)}"
        self.lease = Lease(table.reader, table.writer, b"k", ttl=TTL, holder=table.name, token=token, clock=self.clock)

    def acquire(self):
        return self.table.call(self.lease.try_acquire())

    def renew(self):
        return self.table.call(self.lease.renew())

    def release(self):
        return self.table.call(self.lease.release())


@pytest.mark.slow
def test_a_lock_is_kept_by_renewals_and_then_expires_even_for_a_newcomer():
    cluster, _ = one_node()
    holder, waiter = Program(cluster, -1e9), Program(cluster, 1e9)
    assert holder.acquire()
    for _ in range(3):
        cluster.run(TTL * 0.8)
        assert not waiter.acquire()
        assert holder.renew()
    assert waiter.lease.rival == holder.table.name
    cluster.run(TTL * 0.95)
    assert holder.clock() > holder.lease.expires_at
    assert not Program(cluster).acquire()
    cluster.run(TTL * 0.1)
    newcomer = Program(cluster)
    assert newcomer.acquire()
    assert newcomer.lease.fencing_number > holder.lease.fencing_number
    assert not holder.renew()
    assert not holder.release()
    assert newcomer.renew()


@pytest.mark.slow
def test_a_restart_of_the_node_neither_shortens_a_lock_nor_keeps_it_for_ever():
    cluster, _ = one_node()
    assert Program(cluster).acquire()
    cluster.machines["n1"].kill()
    cluster.machines["n1"].start()
    assert not Program(cluster).acquire()
    cluster.run(TTL)
    assert Program(cluster).acquire()


@pytest.mark.slow
def test_a_waiter_measures_the_ttl_itself_if_the_leader_cannot(monkeypatch):
    cluster, _ = one_node()
    monkeypatch.setattr("zbroker.core.broker.partitions.watermark_history.WatermarkHistory.covers", lambda *_: False)
    waiter = Program(cluster, 1e9)
    assert Program(cluster).acquire()
    cluster.run(TTL * 2)
    assert not waiter.acquire()
    cluster.run(TTL * 0.95)
    assert not waiter.acquire()
    cluster.run(TTL * 0.1)
    assert waiter.acquire()


@pytest.mark.slow
def test_the_number_rises_after_compaction_though_the_leaders_clock_is_behind():
    cluster, _ = one_node(tombstone_grace="1s")
    first = Program(cluster)
    first.lease.fencing_number = 2**60  # as from a leader whose clock was far ahead
    assert first.acquire()
    assert first.release()
    for _ in range(30):
        first.table.put(b"filler", bytes(10_000))
    cluster.run(10)
    assert log_of(cluster).cleaner.state.first_dirty_offset > 3
    second = Program(cluster)
    assert second.acquire()
    assert second.lease.fencing_number == first.lease.fencing_number + 1


def test_a_late_copy_of_a_holders_request_lowers_no_number():
    cluster, _ = one_node()
    first, second = Program(cluster), Program(cluster)
    first.lease.fencing_number = 2**60  # as from a leader whose clock was far ahead
    assert first.acquire()
    given, first.lease.fencing_number = first.lease.fencing_number, 5
    assert first.renew()
    assert first.release()
    assert second.acquire()
    assert second.lease.fencing_number > given


def test_in_a_recreated_topic_the_number_rises_and_the_old_holder_has_lost():
    cluster, admin = one_node()
    old, new = Program(cluster, 1e9), Program(cluster, -1e9)
    assert old.acquire()
    admin.delete_topic("t")
    admin.create_topic("t", partitions=1, cleanup="compact")
    assert new.acquire()  # at the same offsets
    assert new.lease.fencing_number > old.lease.fencing_number
    assert not old.renew()
    assert new.renew()


def test_taking_a_lock_again_and_releasing_it_sends_only_the_writes(monkeypatch):
    program = Program(one_node()[0])
    assert program.acquire()
    assert program.release()
    program.new_lease()
    submit = Mock(wraps=program.table.requests.submit)
    monkeypatch.setattr(program.table.requests, "submit", submit)
    assert program.acquire()
    assert program.release()
    assert submit.call_count == 3


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_lock_that_was_free_at_the_last_look_is_not_taken_from_its_holder(is_recreated):
    cluster, admin = one_node()
    old, new = Program(cluster), Program(cluster)
    assert old.acquire()
    assert old.release()
    old.new_lease()
    if is_recreated:
        admin.delete_topic("t")
        admin.create_topic("t", partitions=1, cleanup="compact")
    assert new.acquire()
    assert new.renew()  # in the new topic, at the offset of the release
    assert not old.acquire()
    assert new.release()
    assert old.acquire()


@pytest.mark.slow
def test_a_lock_that_was_free_in_a_lost_end_of_the_log_is_not_taken_from_its_holder():
    cluster, _ = one_node()
    machine, old, new = cluster.machines["n1"], Program(cluster), Program(cluster)
    old.table.put(b"other", b"1")
    image = machine.copy_folder()
    assert old.acquire()
    assert old.release()
    old.new_lease()
    machine.kill()
    machine.restore_folder(image)
    machine.start()
    assert new.acquire()
    assert new.renew()  # at the offset of the release
    assert not old.acquire()
    assert new.renew()


@pytest.mark.parametrize("value", [b"", b"line-1", b"{}", b"\xff", b'{"holder": "\xff"}', b"[" * 100_000])
def test_a_value_that_is_no_lock_is_never_overwritten(value):
    program = Program(one_node()[0])
    program.table.put(b"k", value)
    with pytest.raises(Conflict, match="not a lock's"):
        program.acquire()
    assert program.table.items() == {b"k": value}


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.slow) for seed in (2, 3, 4))])
@pytest.mark.long_cases("[2-4]")
def test_holders_never_overlap_and_numbers_rise_through_faults(seed):
    scenario = Scenario(seed, cleanup="compact")
    cluster = scenario.cluster
    chance = random.Random(seed)
    programs = [Program(cluster, chance.uniform(-1e9, 1e9)) for _ in range(3)]
    numbers = []
    holders = {}
    """Until when each lease counts on the lock, in the cluster's time."""

    async def step(program):
        lease = program.lease
        if program.clock() < lease.expires_at:
            if chance.random() < 0.5:
                del holders[lease]
                program.new_lease()
                await lease.release()
                return
            assert (await lease.renew()) or program.clock() >= lease.expires_at
        elif lease in holders:
            program.new_lease()
            return
        elif await lease.try_acquire():
            assert all(until <= program.table.now for until in holders.values())
            numbers.append(lease.fencing_number)
        else:
            return
        holders[lease] = lease.expires_at - program.skew

    for program in programs:
        program.table.reply_loss = 0.2
    for fault in (lambda node: node.kill(), lambda node: node.freeze(), scenario.cut_off):
        for turn in range(12):
            ends = [program.table.start(step(program)) for program in programs]
            if turn == 4:
                cluster.run(chance.random() / 50)
                fault(scenario.leader)
            cluster.run_until(lambda ends=ends: all(ends), 120)
            assert all(end is None or (isinstance(end, ZBrokerError) and end.retriable) for (end,) in ends)
            cluster.run(chance.choice([0, 0, 0, 0, TTL * 0.85, TTL]))  # as if all were frozen
        cluster.heal()
        cluster.run_until(scenario.in_sync, 30)
    assert len(numbers) >= 5
    assert numbers == sorted(set(numbers))
