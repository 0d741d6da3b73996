"""Idle producers are stored compactly, which changes no answer and no snapshot."""

from __future__ import annotations

import random
import tracemalloc
from collections import Counter

import msgspec
import pytest

from zbroker.core.log import DuplicateBatch, ProducerStates, durable_file, producer_state
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import CONTROL, MAGIC, TRANSACTIONAL, BatchHeader
from zbroker.protocol.outbox_epochs import FIRST_EPOCHS

WEEK = 7 * 86_400_000
RUNS, PAUSE = 4 * ProducerStates.BLOCK_SIZE, 60_000
BLANK = BatchHeader(MAGIC, 1, 0, 1, 1, 1, 0, 1, -1, -1, -1, 0, 0, 0, 0, 7, 0, 0, 0)


def batch(producer=-1, sequence=0, epoch=0, *, offset=0, time=0, flags=0):
    return msgspec.structs.replace(
        BLANK, producer_id=producer, base_sequence=sequence, producer_epoch=epoch, base_offset=offset,
        append_time=time, run_time=time, attributes=flags & CONTROL, stamp_attributes=flags & TRANSACTIONAL,
    )  # fmt: skip


def body_of(snapshot):
    return durable_file.decode(producer_state.MAGIC, snapshot.encode(), "x")


def restarted(table):
    snapshot = table.snapshot(table.written_offset, table.last_run_time)
    again = type(table)(table.expiry)
    again.restore(producer_state.decode(body_of(snapshot)))
    return again


def after_runs(epoch=0):
    """Returns the state after a loop whose runs have each written one batch."""
    table = ProducerStates(WEEK)
    for run in range(RUNS):
        table.replay(batch(2**62 + run, epoch=epoch, offset=run, time=run * PAUSE))
    return table


def held_by(make):
    """Returns the bytes that the result of a function holds."""
    tracemalloc.start()
    try:
        _result = make()
        return tracemalloc.get_traced_memory()[0]
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("prepare", [lambda table: table, restarted], ids=["running", "restarted"])
def test_the_oldest_run_is_known_until_its_seven_days_end(prepare):
    def repeat_at(time):
        table = after_runs()
        table.replay(batch(offset=RUNS, time=time))
        table.snapshot(RUNS + 1, time)
        return prepare(table).check(batch(2**62))

    assert repeat_at(WEEK) == DuplicateBatch(0, 0, 7)
    assert repeat_at(WEEK + 1) is None


@pytest.mark.slow
@pytest.mark.parametrize("epoch", [0, FIRST_EPOCHS[0]], ids=["plain", "outbox"])
def test_idle_producers_take_little_memory_and_a_snapshot_shares_it(epoch, monkeypatch):
    monkeypatch.setattr(ProducerStates, "BLOCK_SIZE", 64)
    table = after_runs(epoch)
    assert held_by(lambda: after_runs(epoch)) < 120 * RUNS
    assert held_by(lambda: restarted(table)) < 120 * RUNS
    assert held_by(lambda: table.snapshot(RUNS, table.last_run_time)) < 10 * RUNS


class Plain(ProducerStates):
    """Never stores a producer compactly."""

    BLOCK_SIZE = 10**9
    OUTBOXES_KEPT, TRANSACTIONS_KEPT, ENDED_MS, ROLLBACK_MAX = 2, 2, 20, 8


class Compact(Plain):
    IDLE_MS, BLOCK_SIZE = 5, 2
    OUTBOX_EXPIRY = Plain.OUTBOX_EXPIRY = 900


def answer(table, header):
    try:
        return table.check(header)
    except ZBrokerError as error:
        return type(error), str(error)


class Twins:
    """Two states that go through the same random history."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.plain, self.compact = Plain(200), Compact(200)
        self.log = []
        self.unsaved = []
        self.seen = Counter()

    def same(self, ask):
        expected = ask(self.plain)
        assert ask(self.compact) == expected
        return expected

    def time_below(self, offset):
        return self.log[offset - 1].run_time if offset else -1

    def append(self, producer, sequence, epoch, flags=0):
        pause = self.random.choices([0, 3, 150], [20, 30, 1])[0]
        time = max(self.time_below(len(self.log)), 0) + pause
        header = batch(producer, sequence, epoch, offset=len(self.log), time=time, flags=flags)
        is_marker = flags & CONTROL
        if is_marker or self.same(lambda table: answer(table, header)) is None:
            self.log.append(header)
            self.same(lambda table: table.append(header))

    def earlier(self):
        return self.random.choice(self.log[-self.random.choice([3, 30, 300]) :] or [batch(1)])

    def begin(self):
        epoch = self.random.choice([0, 0, 0, *FIRST_EPOCHS[:3000:1000]])
        is_transactional = not epoch and self.random.random() < 0.1
        self.append(self.random.getrandbits(63), 0, epoch, TRANSACTIONAL if is_transactional else 0)

    def go_on(self):
        old = self.earlier()
        for _ in range(self.random.choice([1, 1, 7])):
            epoch, last = self.plain.last_written(old.producer_id) or (old.producer_epoch, -1)
            if self.random.random() < 0.1:
                epoch, last = epoch + 1, -1
            self.append(old.producer_id, last + 1, epoch, old.stamp_attributes & TRANSACTIONAL)

    def repeat(self):
        old = self.earlier()
        self.seen["idle repeats"] += self.compact._idle.block_of(old.producer_id) is not None
        self.append(old.producer_id, old.base_sequence, old.producer_epoch)

    def end_transaction(self):
        old = self.earlier()
        if old.producer_epoch not in FIRST_EPOCHS:
            self.append(old.producer_id, 0, old.producer_epoch, TRANSACTIONAL | CONTROL)

    def write(self):
        offset = self.random.randint(self.plain.written_offset, len(self.log))
        self.plain.written_offset = self.compact.written_offset = offset

    def truncate(self):
        offset = max(self.plain.rollback_limit, len(self.log) - self.random.choice([1, 5, 40]))
        self.same(lambda table: table.rollback(offset, self.time_below(offset)))
        del self.log[offset:]

    def take_snapshot(self):
        offset = max(self.plain.rollback_limit, self.plain.written_offset - self.random.choice([0, 0, 10]))
        self.unsaved.append([table.snapshot(offset, self.time_below(offset)) for table in (self.plain, self.compact)])

    def save_snapshots(self):
        """The state has changed since they were taken."""
        for plain, compact in self.unsaved:
            assert compact == plain
            assert msgspec.msgpack.decode(body_of(compact)) == msgspec.msgpack.decode(body_of(plain))
        self.unsaved.clear()

    def restart(self):
        self.plain.written_offset = self.compact.written_offset = len(self.log)
        self.plain, self.compact = restarted(self.plain), restarted(self.compact)

    def ask(self):
        producer = self.earlier().producer_id
        self.same(ProducerStates.last_batches)
        question = self.random.choice([lambda t: t.last_written(producer), lambda t: t.first_remembered(producer, 0)])
        self.same(question)

    def run(self, steps):
        weights = {
            self.begin: 30, self.go_on: 8, self.repeat: 8, self.end_transaction: 4, self.write: 25, self.truncate: 2,
            self.take_snapshot: 4, self.save_snapshots: 1, self.restart: 0.5, self.ask: 3,
        }  # fmt: skip
        for step in self.random.choices(list(weights), list(weights.values()), k=steps):
            step()
            self.same(lambda table: (len(table), table.rollback_limit, table.changes, table.transactions))
        self.save_snapshots()


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_a_random_history_gets_the_same_answers_and_snapshots_as_without_compact_storage(seed):
    twins = Twins(seed)
    twins.run(2500)
    assert twins.seen["idle repeats"] > 10
