"""Transactions in one log, case by case: producers' state, the last stable offset, damage, and what reading costs."""

from __future__ import annotations

import msgspec
import pytest
from core.log.world import FOLDER, SMALL, World
from support.segments import fill_up, used_bytes

from zbroker.core.log import DuplicateBatch, ProducerStates, durable_file, producer_state
from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.derived_state import load_producer_snapshot
from zbroker.core.log.index import NEAR_OFFSETS
from zbroker.errors import DataDamaged, OutOfOrderSequence, ProducerFenced, UnsupportedAttribute
from zbroker.protocol import batch as batches
from zbroker.protocol import markers

LARGE = msgspec.structs.replace(SMALL, segment_size=1 << 20, index_interval=16384)


def stamped(world, batch, time=None):
    log = world.log
    time = max(log.last_run_time, 0) if time is None else time
    batches.stamp(
        batch, base_offset=log.end_offset, append_time=time, run_time=time, leader_epoch=0,
        stamp_attributes=batches.TRANSACTIONAL,
    )  # fmt: skip
    return batch, batches.read_header(batch)


def send(world, producer, epoch=0, sequence=0, **options):
    batch, header = stamped(world, world.make(producer=(producer, epoch, sequence), **options)[0])
    world.log.append(batch, header)
    return header


def end(world, producer, *, commit, epoch=0, decision=1):
    batch, header = stamped(world, world.log.producers.make_marker(producer, epoch, decision, commit=commit))
    world.log.append(batch, header)
    return header


def stable(world):
    world.run()
    return world.log.last_stable_offset(world.log.written_offset)


def read(world, offset, max_bytes=1 << 20):
    world.log.reader.read("token", offset, max_bytes, stable(world), "committed")
    (event,) = world.run()
    return event


def view(world):
    """What a committed reader gets at each offset: `r` a record, `-` none, `!` an error for damage."""
    seen, offset = "", world.log.start_offset
    while offset < stable(world):
        done = read(world, offset)
        if isinstance(done.error, DataDamaged):
            seen += "!" * (done.error.details["next"] - offset)
        else:
            assert done.error is None
            for at, header in batches.iter_batches(done.chunk):
                seen += "".join("r" if row else "-" for row in batches.decode_records(done.chunk, at, header))
        offset = world.log.start_offset + len(seen)
    return seen


def damage_header(world, header):
    """Flips a bit in the header of a batch."""
    for name in world.names(".log"):
        content = used_bytes(world.files, world.path(name))
        for at, found in batches.iter_batches(content):
            if found.base_offset == header.base_offset:
                return world.flip(world.path(name), at + 40)
    raise AssertionError(header)


def lose_derived_files(world):
    for name in world.names():
        if name.endswith((".index", ".producers", "checkpoint")):
            world.remove(world.path(name))


def test_interleaved_transactions_show_once_their_markers_are_below_the_high_watermark(world):
    world.append()
    send(world, 1, records=2)
    send(world, 2)
    world.append()
    end(world, 2, commit=True)
    assert view(world) == "r"
    end(world, 1, commit=False)
    assert view(world) == "r--rr--"
    assert [world.log.last_stable_offset(offset) for offset in (0, 1, 3, 6, 7)] == [0, 1, 1, 1, 7]
    raw = [header for _, header in batches.iter_batches(world.read(0).chunk)]
    assert [header.is_transactional for header in raw] == [False, True, True, False, True, True]


def test_a_marker_fences_and_is_none_of_the_remembered_batches(simulated):
    world, producers = simulated, simulated.log.producers
    first = send(world, 1)
    for decision in range(10):
        end(world, 1, commit=True, decision=decision)
        world.run()
    assert producers.check(first) == DuplicateBatch(0, 0, 0)
    assert producers.check(world.make(producer=(1, 0, 1))[1]) is None
    end(world, 1, commit=False, epoch=1, decision=10)
    end(world, 2, commit=False, epoch=4, decision=11)  # it never wrote here
    world.close()
    world.open()
    for producer in ((1, 0, 1), (2, 3, 0)):
        with pytest.raises(ProducerFenced):
            world.log.producers.check(world.make(producer=producer)[1])
    with pytest.raises(OutOfOrderSequence):
        world.log.producers.check(world.make(producer=(1, 1, 1))[1])
    assert world.log.producers.check(world.make(producer=(1, 1, 0))[1]) is None


def test_only_a_producer_without_an_open_transaction_expires(simulated):
    world = simulated
    first = send(world, 1)
    send(world, 2)
    end(world, 2, commit=True)
    world.append(time=SMALL.producer_expiry + 1)
    world.close()
    world.open()
    assert list(world.log.producers.transactions) == list(world.log.producers.last_batches()) == [1]
    send(world, 1, sequence=1)
    assert isinstance(world.log.producers.check(first), DuplicateBatch)


@pytest.mark.parametrize(("pause", "kept"), [(100_000, 4), (1_000_000, 3), (1, 19)])
def test_producers_of_one_transaction_each_do_not_pile_up(simulated, monkeypatch, pause, kept):
    monkeypatch.setattr(ProducerStates, "TRANSACTIONS_KEPT", 3)
    first, marker = send(simulated, 0), end(simulated, 0, commit=True)
    often, once = ProducerStates(1 << 40), ProducerStates(1 << 40)
    for producer in range(20):
        time = producer * pause
        for header in (first, marker)[: 2 if producer else 1]:
            for table in often, once:
                fields = {"producer_id": producer, "base_offset": table.written_offset, "run_time": time}
                table.replay(msgspec.structs.replace(header, **fields))
        snapshot = often.snapshot(often.written_offset, time)
    assert snapshot == once.snapshot(once.written_offset, time)
    assert list(once.transactions) == list(once.last_batches()) == [0, *range(20 - kept, 20)]


def test_a_truncation_opens_a_transaction_again_however_long_ago_it_ended(simulated):
    world = simulated
    world.open(LARGE)
    send(world, 1)
    send(world, 1, sequence=1, records=NEAR_OFFSETS, size=0)
    marker = end(world, 1, commit=True)
    for decision in range(ProducerStates.TRANSACTION_CHANGES_MAX + 2):
        end(world, 2, commit=True, decision=decision)
        world.run()
    assert view(world).count("r") == NEAR_OFFSETS + 1
    world.checkpoint()
    world.log.truncate("token", marker.base_offset)
    assert stable(world) == 0
    end(world, 1, commit=False)
    assert set(view(world)) == {"-"}


def test_a_read_does_not_learn_a_marker_that_a_full_disk_takes_back(simulated):
    world = simulated
    send(world, 1)
    send(world, 2)
    world.fill(10)
    end(world, 1, commit=True)
    world.log.reader.read("token", 0, 1, stable(world), "committed")
    fill_up(world.disk)
    end(world, 2, commit=True)
    assert stable(world) == 1
    world.disk.free_bytes = None
    world.tick(2000)
    end(world, 2, commit=False)
    assert view(world)[:2] == "r-"


def test_a_transactional_batch_is_flushed_with_its_write_whatever_the_settings(simulated):
    world = simulated
    world.open(msgspec.structs.replace(LARGE, fsync="never"))
    world.storage.write_now = lambda *_: True
    world.fill(2)
    assert world.log.write_ahead(*world.make())
    assert not world.log.write_ahead(*stamped(world, world.make(producer=(1, 0, 0))[0]))
    send(world, 1)
    world.run()
    world.fill(1)
    assert (world.log.flushed_offset, world.log.written_offset) == (3, 4)


def test_a_transaction_holds_from_its_first_batch_that_is_left(simulated):
    world = simulated
    send(world, 1)
    send(world, 2)
    world.fill(20)
    for sequence in range(1, 9):
        send(world, 1, sequence=sequence)
    world.run()
    world.log.retention.delete_before("token", 5)
    assert stable(world) == 22
    world.crash()
    assert stable(world) == 22
    end(world, 1, commit=True)
    world.run()
    assert [world.log.last_stable_offset(offset) for offset in (30, 31)] == [22, 31]
    send(world, 2, sequence=1)
    assert stable(world) == 31


@pytest.mark.parametrize("is_rebuilt", [False, True])
def test_a_batch_whose_marker_is_damaged_is_not_decided_by_the_next_marker(simulated, is_rebuilt):
    world = simulated
    world.append()
    send(world, 1, records=2)
    world.append()
    lost = end(world, 1, commit=False)
    send(world, 1, sequence=2)
    world.fill(2)
    world.close()
    damage_header(world, lost)
    if is_rebuilt:
        lose_derived_files(world)
    world.open()
    end(world, 1, commit=True, decision=2)
    assert isinstance(read(world, 1).error, DataDamaged)
    assert world.log.damaged == [(4, 5)]  # so the leader resigns, if another replica has the marker
    assert view(world) == "r!!r!rrr-"


def test_damage_between_a_batch_and_its_marker_hides_only_itself(simulated):
    world = simulated
    send(world, 1)
    other = world.append()
    end(world, 1, commit=True)
    world.close()
    damage_header(world, other)
    lose_derived_files(world)
    world.open()
    assert view(world) == "r!-"


def test_a_snapshot_from_before_a_compaction_opens_no_transaction(simulated):
    world = simulated
    send(world, 1)
    world.fill(12)
    world.checkpoint()
    name = world.names(".producers")[0]
    offset = int(name.partition(".")[0])
    for first_dirty, is_open in ((offset, True), (offset + 1, False)):
        world.write(world.path("compaction"), CleanerState(first_dirty_offset=first_dirty).encode())
        assert load_producer_snapshot(world.files, FOLDER, offset).transactions[1].is_open == is_open


def test_files_without_transactions_have_no_new_fields(simulated):
    world = simulated
    world.fill(3, producer=(1, 0, 0))
    world.close()
    body = durable_file.load(world.files, world.path(world.names(".producers")[-1]), producer_state.MAGIC)
    assert len(msgspec.msgpack.decode(body)) == 3
    entries = len(world.log.segments[0].index.offsets)
    assert len(world.content(world.path(world.names(".index")[0]))) == 16 + 36 + 24 * entries


def count_reads(world):
    paths, read_file = [], world.disk.read
    world.disk.read = lambda path, *where: paths.append(path) or read_file(path, *where)
    return paths


@pytest.mark.slow
def test_aborts_take_no_room_beside_the_segments():
    sizes = []
    for aborts in (10, 1000):
        world = World(None)
        world.open(msgspec.structs.replace(LARGE, index_interval=1 << 20))
        for number in range(aborts):
            send(world, 1, sequence=number, size=0)
            end(world, 1, commit=False, decision=number)
            world.run()
        world.close()
        sizes.append(sum(len(world.content(world.path(name))) for name in world.names() if ".log" not in name))
    assert sizes[1] < sizes[0] + 100


def test_a_long_transaction_is_looked_up_once_and_not_scanned(simulated):
    world = simulated
    for sequence in range(200):
        send(world, 1, sequence=sequence)
    end(world, 1, commit=True)
    world.close()
    world.open()
    paths = count_reads(world)
    assert read(world, 0, 1).next_offset == 1
    assert {path for path in paths if path.endswith(".log")} == {world.segment(0)}
    paths.clear()
    assert read(world, 1, 1).next_offset == 2
    assert paths == [world.segment(0)]


def test_neither_a_producer_nor_a_restore_can_bring_a_marker_or_the_bit(simulated):
    with pytest.raises(UnsupportedAttribute):
        batches.validate_batch(markers.encode_marker(1, 0, 5, 0, commit=True), max_length=1000)
    forged, header = stamped(simulated, simulated.make(producer=(1, 0, 0))[0])
    with pytest.raises(UnsupportedAttribute):
        batches.check_attributes(header)
    assert not batches.stamped(forged, 0, 0, 0, 0, 0)[1].is_transactional


def test_a_blank_keeps_the_mark_of_a_gap_and_stays_small():
    batch = batches.encode_batch([(0, None, b"", ())] * 100_000, base_timestamp=5, max_timestamp=5, codec=2)
    stamps = batches.TRANSACTIONAL | batches.APPEND_TIME | batches.COMPACTED
    batches.stamp(batch, base_offset=9, append_time=8, run_time=7, leader_epoch=6, stamp_attributes=stamps)
    blank = markers.blank(batches.read_header(batch))
    ((_, header),) = batches.iter_batches(blank)
    assert (header.base_offset, header.run_time, header.leader_epoch, header.visible_max_timestamp) == (9, 7, 6, 0)
    assert header.stamp_attributes == batches.COMPACTED
    assert batches.decode_records(blank, 0, header) == [None] * 100_000
    assert markers.is_blank(header)
    assert not markers.is_blank(batches.read_header(batch))
    assert len(blank) < 1000
