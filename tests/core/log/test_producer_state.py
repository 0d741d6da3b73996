"""Idempotence: what is new, what is a duplicate, what is out of order, and what a rollback leaves."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zbroker.core.log import DuplicateBatch, ProducerStates
from zbroker.core.log import producer_state as snapshots
from zbroker.core.log.durable_file import decode
from zbroker.errors import OutOfOrderSequence, ProducerFenced, UnknownProducer, ZBrokerError
from zbroker.protocol.batch import MAGIC, BatchHeader
from zbroker.protocol.outbox_epochs import FIRST_EPOCHS


class Past:
    """A producer table and where its log is."""

    def __init__(self, expiry: int = 1000) -> None:
        self.table = ProducerStates(expiry)
        self.offset = 0

    def header(self, sequence: int, count: int = 1, *, pid: int = 1, epoch: int = 0,
               time: int = 0, wall: int | None = None) -> BatchHeader:  # fmt: skip
        return BatchHeader(MAGIC, 1, 0, count, 1, 1, 0, 0, pid, sequence, epoch, 0,
                           self.offset, time if wall is None else wall, time, 7, 0, 0, 0)  # fmt: skip

    def append(self, sequence: int, count: int = 1, **more: int) -> BatchHeader:
        header = self.header(sequence, count, **more)
        assert self.table.check(header) is None
        self.table.append(header)
        self.offset += count
        return header

    def check(self, sequence: int, count: int = 1, **more: int) -> DuplicateBatch | None:
        return self.table.check(self.header(sequence, count, **more))


def test_a_batch_without_a_producer_is_always_new() -> None:
    past = Past()
    past.append(-1, pid=-1, epoch=-1)
    assert past.check(-1, pid=-1, epoch=-1) is None


def test_an_unknown_producer_begins_at_zero() -> None:
    with pytest.raises(UnknownProducer):
        Past().check(1)


def test_a_repeated_batch_is_a_duplicate_with_its_offset() -> None:
    past = Past()
    past.append(0, 3)
    past.append(3, 2, time=5)
    assert past.check(3, 2) == DuplicateBatch(3, 5, 7)
    assert past.check(0, 3) == DuplicateBatch(0, 0, 7)


@pytest.mark.parametrize(("sequence", "count"), [(0, 2), (1, 2), (3, 1), (6, 1), (4, 1)])
def test_what_neither_continues_nor_repeats_is_out_of_order(sequence: int, count: int) -> None:
    past = Past()
    past.append(0, 3)
    past.append(3, 2)
    with pytest.raises(OutOfOrderSequence) as error:
        past.check(sequence, count)
    assert error.value.details == {"expected": 5}


def test_an_older_epoch_is_fenced_and_a_newer_begins_at_zero() -> None:
    past = Past()
    past.append(0, epoch=2)
    with pytest.raises(ProducerFenced):
        past.check(1, epoch=1)
    with pytest.raises(OutOfOrderSequence):
        past.check(1, epoch=3)
    past.append(0, epoch=3)
    with pytest.raises(ProducerFenced):
        past.check(1, epoch=2)


def test_the_window_holds_five_written_batches_and_all_that_are_not() -> None:
    past = Past()
    for sequence in range(20):
        past.append(sequence)
    assert past.check(0) is not None, "nothing is written, so nothing may be forgotten"
    past.table.written_offset = 20
    past.append(20)
    assert past.check(16) == DuplicateBatch(16, 0, 7)
    with pytest.raises(OutOfOrderSequence):
        past.check(14)


def test_a_rollback_knows_what_was_known_before() -> None:
    past = Past()
    for sequence in range(5):
        past.append(sequence)
    past.table.written_offset = 5
    for sequence in range(5, 12):
        past.append(sequence)
    past.append(0, epoch=1)
    past.append(0, pid=2)
    past.table.rollback(5, 0)
    past.offset = 5
    for sequence in range(5):
        assert past.check(sequence) == DuplicateBatch(sequence, 0, 7)
    assert past.check(5) is None
    with pytest.raises(UnknownProducer):
        past.check(1, pid=2)


@given(
    st.lists(st.tuples(st.integers(0, 2), st.integers(0, 15)), min_size=1, max_size=300),
    st.integers(0, 300),
    st.integers(0, 300),
)
def test_a_rollback_as_far_back_as_is_promised_leads_to_what_the_headers_lead_to(
    whose: list[tuple[int, int]], saved: int, cut: int
) -> None:
    past, again = Past(expiry=40), ProducerStates(40)
    headers: list[BatchHeader] = []
    following = dict.fromkeys(range(3), 0)
    for at, (pid, wait) in enumerate(whose):
        time = max(past.table.last_run_time, 0) + (wait if wait > 12 else 0)
        try:
            past.check(following[pid], pid=pid)
        except UnknownProducer:
            following[pid] = 0
        past.table.written_offset = at
        headers.append(past.append(following[pid], pid=pid, time=time))
        following[pid] += 1
        if at == saved:
            past.table.snapshot(at + 1, time)
    end = max(past.table.rollback_limit, len(headers) - cut)
    assert end <= len(headers)
    for header in headers[:end]:
        again.written_offset = header.base_offset
        again.append(header)
    past.table.rollback(end, again.last_run_time)
    assert past.table.snapshot(end, again.last_run_time) == again.snapshot(end, again.last_run_time)


def test_a_producer_expires_by_run_time_along_the_log_only() -> None:
    past = Past(expiry=100)
    past.append(0, time=0)
    past.append(-1, pid=-1, epoch=-1, time=100)
    past.append(1, time=100)
    past.append(-1, pid=-1, epoch=-1, time=201)
    with pytest.raises(UnknownProducer):
        past.check(2)
    past.append(0, time=201)
    with pytest.raises(OutOfOrderSequence):
        past.check(1 - 1, 2)
    assert past.check(0) == DuplicateBatch(4, 201, 7), "what it sent before it expired is forgotten"


def test_a_leader_whose_clock_was_ahead_makes_no_producer_unknown() -> None:
    past = Past(expiry=100)
    past.append(0, time=0, wall=1000)
    past.append(-1, pid=-1, epoch=-1, time=10, wall=10**12)
    past.append(1, time=20, wall=1020)
    assert past.check(1) == DuplicateBatch(2, 1020, 7)


def test_expiry_is_taken_back_with_the_batch_that_showed_it() -> None:
    past = Past(expiry=100)
    past.append(0, time=0)
    past.append(1, time=50)
    past.append(-1, pid=-1, epoch=-1, time=500)
    past.append(0, time=500)
    past.table.rollback(2, 50)
    past.offset = 2
    assert past.check(1) == DuplicateBatch(1, 50, 7)


def test_a_producer_that_a_snapshot_let_go_cannot_be_taken_back() -> None:
    past = Past(expiry=100)
    past.append(0, time=0)
    past.append(-1, pid=-1, epoch=-1, time=500)
    assert past.table.rollback_limit == 0
    past.table.written_offset = 2
    past.table.snapshot(2, 500)
    assert past.table.rollback_limit == 2


def test_whom_a_snapshot_let_go_is_out_of_reach_however_much_is_forgotten_afterwards() -> None:
    past = Past(expiry=100)
    past.append(0, pid=9)
    for sequence in range(20):
        past.table.written_offset = past.offset
        past.append(sequence, time=500)
    past.table.written_offset = past.offset
    past.table.snapshot(past.offset, 500)
    let_go = past.table.rollback_limit
    assert let_go == past.offset
    for sequence in range(20, 20 + ProducerStates.ROLLBACK_MAX):
        past.append(sequence, time=500)
        past.table.written_offset = past.offset
        assert past.table.rollback_limit >= let_go


def test_a_damaged_snapshot_is_none() -> None:
    past = Past()
    past.append(0)
    data = past.table.snapshot(1, 0).encode()
    body = decode(snapshots.MAGIC, data, "x")
    assert body is not None
    assert snapshots.decode(body) == past.table.snapshot(1, 0)
    assert decode(snapshots.MAGIC, data[:-1], "x") is None
    assert decode(snapshots.MAGIC, data[:-1] + b"?", "x") is None


# Outboxes ---

DAY = 86_400_000
VAN, CRON = FIRST_EPOCHS[0], FIRST_EPOCHS[1]


def restart(past: Past, day: int) -> set[int]:
    """Lets time pass, and replaces the table by one from its snapshot. Returns the remembered producers."""
    past.append(-1, pid=-1, epoch=-1, time=day * DAY)
    data = past.table.snapshot(past.offset, day * DAY).encode()
    past.table = ProducerStates(past.table.expiry)
    past.table.restore(snapshots.decode(decode(snapshots.MAGIC, data, "x")))
    return set(past.table.last_batches())


def test_the_last_batch_of_an_outbox_is_known_for_a_year() -> None:
    past = Past(7 * DAY)
    past.append(0, epoch=VAN)
    assert restart(past, 366) == {1}
    assert past.check(0, epoch=VAN) == DuplicateBatch(0, 0, 7)
    past.append(-1, pid=-1, epoch=-1, time=367 * DAY)
    assert past.check(0, epoch=VAN) is None
    assert restart(past, 367) == set()


@pytest.mark.slow
def test_short_lived_producers_neither_stay_nor_push_a_parked_outbox_out(monkeypatch) -> None:
    monkeypatch.setattr(ProducerStates, "OUTBOXES_KEPT", 2)
    past = Past(7 * DAY)
    past.append(0, epoch=VAN)
    for start in range(1000, 3000):
        past.append(0, pid=start * 10, time=DAY)
        for batch in range(1 + start % 7):  # another outbox, whose program starts again and again
            past.append(0, pid=start, epoch=CRON + batch, time=DAY)
    assert len(restart(past, 8)) == 4001
    assert restart(past, 9) == {1, 2999}
    assert past.check(0, epoch=VAN) == DuplicateBatch(0, 0, 7)


def test_of_too_many_outboxes_those_that_are_idle_for_longest_expire(monkeypatch) -> None:
    monkeypatch.setattr(ProducerStates, "OUTBOXES_KEPT", 2)
    past = Past(7 * DAY)
    for pid in (3, 1, 4, 2):
        past.append(0, pid=pid, epoch=FIRST_EPOCHS[1000 * pid])
    assert restart(past, 7) == {1, 2, 3, 4}
    assert restart(past, 8) == {4, 2}


def test_a_batch_that_may_be_rolled_back_does_not_replace_the_earlier_id_of_its_outbox() -> None:
    past = Past(7 * DAY)
    past.append(0, epoch=VAN)
    past.append(-1, pid=-1, epoch=-1, time=30 * DAY)
    past.append(0, pid=2, epoch=VAN, time=30 * DAY)
    assert set(past.table.snapshot(2, 30 * DAY).producers) == {1}
    past.table.rollback(2, 30 * DAY)
    assert past.check(0, epoch=VAN) == DuplicateBatch(0, 0, 7)


def test_an_outbox_in_the_snapshot_of_an_older_version_is_known_for_a_year() -> None:
    past = Past(7 * DAY)
    past.table.restore(snapshots.decode(msgspec.msgpack.encode([1, 0, {1: [[VAN + 3, 0, 0, 0, 0, 0, 7, True]]}])))
    past.offset = 1
    assert restart(past, 300) == {1}
    assert past.check(0, epoch=VAN + 3) == DuplicateBatch(0, 0, 7)


Step = tuple[int, int, int, int]


@pytest.mark.slow
@given(st.lists(st.tuples(st.integers(0, 2), st.integers(1, 3), st.integers(0, 60),
                          st.integers(0, 9)), max_size=60), st.integers(0, 60))  # fmt: skip
def test_snapshot_and_headers_lead_to_the_same_state_as_the_whole_log(steps: list[Step], cut: int) -> None:
    live = ProducerStates(100)
    headers: list[BatchHeader] = []
    sequences: dict[int, tuple[int, int]] = {}
    time = offset = 0
    for pid, count, wait, chance in steps:
        time += wait
        epoch, sequence = sequences.get(pid, (0, 0))
        if chance == 0:
            epoch, sequence = epoch + 1, 0
        header = BatchHeader(MAGIC, 1, 0, count, 1, 1, 0, 0, pid, sequence, epoch, 0,
                             offset, time, 0, 0, 0, 0, 0)  # fmt: skip
        try:
            assert live.check(header) is None
        except ZBrokerError:
            header = msgspec_replace(header, base_sequence=0)
            assert live.check(header) is None
        sequences[pid] = (epoch, header.base_sequence + count)
        live.append(header)
        if chance > 4:
            live.written_offset = offset
        headers.append(header)
        offset += count
    kept = headers[:cut]
    end = kept[-1].next_offset if kept else 0
    at = kept[-1].run_time if kept else -1
    rebuilt = ProducerStates(100)
    middle = ProducerStates(100)
    for header in kept[: cut // 2]:
        middle.written_offset = header.base_offset
        middle.append(header)
    if kept[: cut // 2]:
        last = kept[: cut // 2][-1]
        rebuilt.restore(middle.snapshot(last.next_offset, last.run_time))
    for header in kept[cut // 2 :]:
        rebuilt.written_offset = header.base_offset
        rebuilt.append(header)
    reference = ProducerStates(100)
    for header in kept:
        reference.append(header)
    assert rebuilt.snapshot(end, at) == reference.snapshot(end, at)


def msgspec_replace(header: BatchHeader, **changes: int) -> BatchHeader:
    import msgspec

    return msgspec.structs.replace(header, **changes)
