"""What keeps an erasure safe on cards that lose confirmed writes."""

from itertools import pairwise

import pytest
from core.broker.test_erased_bytes import SWAP_DELAY_MS, Disks
from core.broker.test_erasures import erased_batches_keep_their_identity  # noqa: F401

from zbroker.core.log.reader import LogReader
from zbroker.protocol import messages
from zbroker.protocol.batch import encode_batch, read_header
from zbroker.protocol.compression import LZ4
from zbroker.protocol.erasures import erase_in_batch, make_erasure, rules_for


def batch_that_keeps_its_size():
    """Returns a compressed batch that is just as long without its latest records."""
    rules = rules_for([make_erasure("e", [(100, 0)], since=100)], 0)
    for length in range(1, 30):
        rows = [(delta, b"bob", b"x" * length, ()) for delta in (0, 0, 50)]
        for count in range(2, 10):
            batch = encode_batch(rows * count, base_timestamp=70, max_timestamp=120, codec=LZ4)
            if len(erase_in_batch(batch, read_header(batch), rules)) == len(batch):
                return batch, 2 * count
    raise AssertionError("each batch has changed its size")


@pytest.mark.parametrize("keeps_size", [False, True])
def test_a_segment_whose_swap_a_card_has_lost_is_searched_by_its_true_times(keeps_size):
    disks = Disks(nodes=1, swap_delay_ms=SWAP_DELAY_MS, segment_size="1MiB")
    if keeps_size:
        batch, kept = batch_that_keeps_its_size()
        disks.answer(messages.Produce(topic="t", topic_id=disks.topic_id, timeout=2000), batch)
    else:
        disks.write((b"bob", 70), (b"eve", 900))
        kept = 1
    machine = disks.leader
    disk, path, old = machine.disk, f"{disks.folder}/{0:020d}.log", []

    def keep_old_file(kind, renamed):
        if kind == "rename" and renamed.endswith(".erased.tmp"):
            old.append(disk._file(path).copy())

    disk.hook = keep_old_file
    disks.erase(since=100)
    disks.cluster.run_until(lambda: old, 10)
    disks.cluster.run(0.5)
    machine.lose_power()
    folder, name = disk._place(path)
    folder.change((name, old[0]))
    folder.flush()
    disks.restart()
    disks.finishes()
    assert len(disks.values()) == len(disks.rows) + kept
    assert disks.files_with(b"eve") == []
    later = disks.write((b"bob", 110))
    assert disks.answer(messages.ListOffsets(topic="t", at="time", timestamp=100)).offset == later


def test_reads_stay_filtered_until_a_card_has_stored_the_last_swap():
    disks = Disks(nodes=1, swap_delay_ms=SWAP_DELAY_MS)
    times = {}

    def note(kind, path):
        times[kind, path.rpartition("/")[2].lstrip("0123456789")] = disks.cluster.now

    disks.leader.disk.hook = note
    disks.erase(keys=[b"ann"])
    disks.finishes()
    assert times["write", "erased.tmp"] - times["rename", ".erased.tmp"] >= SWAP_DELAY_MS / 1000


def swaps_of(disks):
    """Returns a list that gets the time and the node whenever a segment is replaced by compaction or an erasure."""
    swaps = []
    for machine in disks.cluster.up:

        def note(kind, path, name=machine.name):
            if kind == "rename" and path.startswith(disks.folder) and path.endswith((".log.tmp", ".erased.tmp")):
                swaps.append((disks.cluster.now, name))

        machine.disk.hook = note
    return swaps


def assert_in_turn(swaps):
    assert {name for _, name in swaps} == {"n1", "n2", "n3"}
    gaps = [later - at for (at, one), (later, other) in pairwise(swaps) if one != other]
    assert min(gaps) >= SWAP_DELAY_MS / 2000, swaps  # a slot's end is noticed up to a second late


@pytest.mark.slow
def test_replicas_of_a_compacted_topic_take_turns_although_the_roll_makes_a_compaction_due():
    disks = Disks(swap_delay_ms=SWAP_DELAY_MS, cleanup="compact", segment_size="1MiB")
    swaps = swaps_of(disks)
    disks.erase(keys=[b"ann"])
    disks.finishes()
    assert_in_turn(swaps)
    assert (disks.files_with(b"ann"), disks.values()) == ([], [b"bob at 59"])


@pytest.mark.slow
@pytest.mark.parametrize("cleanup", ["delete", "compact"])
def test_a_swap_that_misses_its_turn_waits_for_the_next(monkeypatch, cleanup):
    disks = Disks(swap_delay_ms=SWAP_DELAY_MS, cleanup=cleanup, segment_size="1MiB")
    swaps, stalled, block_range = swaps_of(disks), set(), LogReader.block_range

    def end_with_the_others(reader, first, behind):
        """Lets a read last until all replicas wait for one."""
        stalled.add(reader)
        return block_range(reader, first, behind) and len(stalled) == 3

    monkeypatch.setattr(LogReader, "block_range", end_with_the_others)
    disks.erase(keys=[b"ann"])
    disks.finishes(60)
    assert_in_turn(swaps)
    assert disks.files_with(b"ann") == []
