"""What readers, repairs and the offline tools get from packed segments, with and without damage."""

import json
import random
from unittest.mock import patch

import pytest
from click.testing import CliRunner
from core.log.packs.packed_log import (
    BATCH_BYTES,
    RECORDS,
    REPLICATED,
    SETTINGS,
    assert_whole,
    blocks_of,
    copy_of,
    fill,
    pack,
    packed_path,
    plain_path,
    sensor_log,
    write_packed,
)
from core.log.test_transactions import end, send
from core.log.world import FOLDER, World
from hypothesis import given
from hypothesis import strategies as st
from support.untidy_logs import damaged, untidy_batches

from zbroker.cli.root import cli
from zbroker.core.log import durable_file, file_names, inventory
from zbroker.core.log.kept_tails import ALL_EPOCHS
from zbroker.core.log.packs import encoder, file
from zbroker.core.log.packs.forms import exchange, unpack
from zbroker.core.log.packs.view import PackedFiles
from zbroker.core.log.recovery import recover
from zbroker.core.log.segment import Segment
from zbroker.core.log.segment_copies import copy_part, whole_segment
from zbroker.core.log.torn_writes import without_flush_mark
from zbroker.errors import UnsupportedVersion
from zbroker.protocol.batch import iter_batches, read_header
from zbroker.protocol.markers import is_blank
from zbroker.protocol.packs import without_packs
from zbroker.testing.simulator.disk import SimulatedDisk


@pytest.fixture(scope="module")
def start():
    return sensor_log(settings=REPLICATED)


@pytest.fixture
def packed(start):
    return copy_of(start, 0)


@pytest.mark.slow
@given(seed=st.integers(0, 1 << 32), pack_bytes=st.integers(1500, 20_000), slice_bytes=st.integers(2000, 30_000))
def test_an_untidy_log_is_rebuilt_byte_for_byte(seed, pack_bytes, slice_bytes):
    batches = untidy_batches(seed)
    content = b"".join(batches)
    rng = random.Random(seed)
    disk = SimulatedDisk(rng)
    inventory.create_folder(disk, FOLDER)
    disk.write(plain_path(0), 0, batches)
    with patch.object(encoder, "CHUNK", slice_bytes):
        write_packed(disk, Segment(0, len(content), read_header(batches[-1]).next_offset), FOLDER, pack_bytes)
    exchange(disk, FOLDER, 0)
    view = PackedFiles(disk)
    assert (disk.size(plain_path(0)), view.size(plain_path(0))) == (-1, len(content))
    for _ in range(10):
        at, length = rng.randrange(len(content) + 10), rng.randrange(5000)
        assert view.read(plain_path(0), at, length) == content[at : at + length]
    unpack(view, FOLDER, 0, rng.randrange(len(content)))
    assert disk.after_power_loss(plain_path(0)) == content
    assert disk.after_power_loss(packed_path(0)) is None


def test_damage_and_missing_batches_are_not_encoded(start):
    batches = start.kept()
    border = file.first_border(0)
    assert encoder.encode_slice(b"".join(batches), border).end.offset == RECORDS
    for chunk in (damaged(b"".join(batches), 0), b"".join(batches[:9] + batches[10:]), batches[1], batches[0][:-1]):
        assert encoder.encode_slice(chunk, border) is None


# Readers of packs ---


def read_packs(world, offset, max_bytes=1 << 20, limit=RECORDS):
    world.log.reader.read(None, offset, max_bytes, limit, "committed", packs=True)
    return world.run()[-1]


def spans(done):
    return [header.span for _, header in iter_batches(done.chunk)]


def test_a_pack_is_sent_only_from_its_first_offset_and_as_a_whole(packed):
    assert spans(read_packs(packed, 10)) == [10, 10, 10]
    assert spans(read_packs(packed, 7)) == [1, 1, 1]
    assert spans(read_packs(packed, 0, limit=29)) == [10, 10]
    assert spans(read_packs(packed, 0, limit=9)) == [1] * 9
    assert spans(read_packs(packed, 0, max_bytes=29 * BATCH_BYTES)) == [10, 10]
    assert spans(read_packs(packed, 0, max_bytes=1)) == [1]
    assert spans(packed.read(0)) == [1] * 40


def test_a_reader_gets_each_batch_once_from_packs_and_the_batches_between_them():
    world = World(None)
    world.open(SETTINGS)
    for epoch, run in enumerate([10, 3, 17, 2, 9]):
        fill(world, run, epoch=epoch)
    world.checkpoint()
    pack(world, 0)
    assert spans(read_packs(world, 0)) == [10, *[1] * 10, 10, 1, 1, 8]
    for offset in [*range(40)] * 3:
        limit = world.rng.randint(offset + 1, 41)
        done = read_packs(world, offset, world.rng.randint(1, 6000), limit)
        chunk = b"".join(piece for piece, _ in without_packs(done.chunk, 0, 1 << 20))
        batches = [without_flush_mark(chunk[at : at + header.size]) for at, header in iter_batches(chunk)]
        assert offset < done.next_offset <= limit
        assert batches == world.kept(offset, done.next_offset)


def test_transactions_between_packs_keep_their_outcomes():
    world = World(None)
    world.open(SETTINGS)
    fill(world, 10)
    for producer in (1, 2):
        send(world, producer, size=4)
    fill(world, 18)
    for producer in (1, 2):
        end(world, producer, commit=producer == 1)
    fill(world, 10)
    world.checkpoint()
    pack(world, 0)
    done = read_packs(world, 0, max_bytes=30 * BATCH_BYTES)
    assert spans(done) == [10, 1, 1, 8, 10]
    assert [header.base_offset for _, header in iter_batches(done.chunk) if is_blank(header)] == [11]
    assert world.log.reader._positions == {30: (0, 30 * BATCH_BYTES)}


# Damage ---


def assert_loses_only(world, ranges):
    kept = [batch for offset, batch in enumerate(world.kept()) if not any(offset in range(*one) for one in ranges)]
    assert world.read_all() == (kept, ranges)


@pytest.mark.slow
@pytest.mark.parametrize("has_table", [True, False])
def test_a_flipped_bit_costs_at_most_its_own_pack(start, has_table):
    blocks = blocks_of(start, 40)
    for at in range(0, start.disk.size(packed_path(40)), 19):
        world = copy_of(start, 0)
        world.flip(packed_path(40), at)
        if not has_table:
            world.disk.flip_bits(packed_path(40), blocks[-1].end.at)
        assert_loses_only(
            world, [(one.start.offset, one.end.offset) for one in blocks if one.start.at <= at < one.end.at]
        )


@pytest.mark.slow
def test_a_bad_block_hides_only_its_own_pack_and_proves_no_damage(start):
    blocks = blocks_of(start, 40)
    for at in (0, *(block.start.at for block in blocks), blocks[-1].end.at, start.disk.size(packed_path(40)) - 1):
        world = copy_of(start, 0)
        world.disk.make_unreadable(packed_path(40), at, 1)
        world.crash(SETTINGS)
        for block in blocks:
            error = read_packs(world, block.start.offset).error
            assert (error is not None) == (block.start.at == at)
            assert error is None or packed_path(40) in str(error)
        assert not world.log.damaged


def test_a_reader_of_packs_gets_no_damaged_pack(packed):
    packed.flip(packed_path(0), blocks_of(packed, 0)[2].end.at - 1)
    assert spans(read_packs(packed, 0)) == [10, 10]
    assert read_packs(packed, 20).error.details == {"first": 20, "next": 30}
    assert spans(read_packs(packed, 30)) == [10]


def test_both_heads_may_be_damaged(packed):
    packed.flip(packed_path(40), 0)
    packed.flip(packed_path(40), packed.disk.size(packed_path(40)) - 1)
    packed.crash()
    assert_whole(packed)


@pytest.mark.parametrize("settings", [SETTINGS, REPLICATED])
def test_a_file_that_is_unreadable_at_a_start_is_whole_later(packed, settings):
    packed.disk.fails_read = packed_path(40).__eq__
    packed.crash(settings)
    packed.close()
    packed.disk.fails_read = None
    packed.open()
    assert_whole(packed)


@pytest.mark.parametrize("blocks_left", range(5))
def test_a_start_reports_what_a_cut_file_has_lost(packed, blocks_left):
    packed.close()
    packed.cut(packed_path(40), blocks_left and blocks_of(packed, 40)[blocks_left - 1].end.at + 5)
    packed.open()
    lost = [(40 + 10 * blocks_left, 80)] if blocks_left < 4 else []
    assert packed.log.damaged == lost
    assert_loses_only(packed, lost)


@pytest.mark.parametrize("fault", [World.cut, World.flip])
def test_no_offset_of_a_packed_segment_is_used_again(packed, fault):
    fault(packed, packed_path(80), blocks_of(packed, 80)[-1].start.at)
    packed.remove(plain_path(120))
    packed.remove(packed.path(file_names.CHECKPOINT))
    packed.crash()
    assert (packed.log.end_offset, packed.log.damaged) == (120, [(110, 120)])


def test_a_hole_before_a_packed_segment_is_no_torn_write():
    world = World(None)
    world.open(SETTINGS)
    fill(world, 1)
    world.checkpoint()
    early = world.content(world.path(file_names.CHECKPOINT))
    fill(world, 80)
    world.checkpoint()
    pack(world, 1)
    world.remove(plain_path(80))  # as a truncation leaves it
    world.write(world.path(file_names.CHECKPOINT), early)
    world.files.write(plain_path(0), 3584, [bytes(512)])
    world.crash()
    assert (world.log.end_offset, world.log.damaged) == (80, [(32, 37)])


def test_a_file_of_a_newer_version_is_refused(packed):
    head = durable_file.encode(b"ZBPK", bytes(24), version=2)
    packed.files.write(packed_path(0), 0, [head])
    assert isinstance(packed.read(0).error, UnsupportedVersion)
    packed.files.write(packed.path(packed.names(".pack")[-1]), 0, [head])
    with pytest.raises(UnsupportedVersion):
        recover(PackedFiles(packed.disk), FOLDER, SETTINGS)


# Copies ---


def with_kept_tail(world):
    world.log.keep_tail(None, 15, RECORDS)
    world.run()
    world.log.truncate(None, 15)
    world.run()
    return file_names.path(FOLDER, RECORDS, file_names.KEPT_TAIL)


def append_again(world, behind):
    for header, batch in world.appended[world.log.end_offset : behind]:
        world.log.append(batch, header)
    world.run()


def test_a_kept_tail_stays_packed_and_rebuilds_only_what_it_gives_back(packed):
    tail = with_kept_tail(packed)
    assert [name.lstrip("0") for name in packed.disk.list(tail)] == ["15.log", "40.pack", "80.pack", "120.log"]
    append_again(packed, 113)
    with patch.object(file, "_rebuild", wraps=file._rebuild) as rebuild:
        packed.log.read_tails(None, RECORDS)
        packed.run()
        assert [without_flush_mark(batch) for batch, _ in packed.log.kept_tails.batches] == packed.kept(113)
        append_again(packed, RECORDS)
        packed.log.release_tails(ALL_EPOCHS)
        packed.run()
    assert {read_header(*call.args).base_offset for call in rebuild.call_args_list} == {110}
    assert not packed.disk.list(tail)
    assert_whole(packed)


@pytest.mark.parametrize("other_records", [0, 1])
def test_a_kept_tail_is_set_aside_if_the_log_lacks_the_end_of_a_pack(packed, other_records):
    tail = with_kept_tail(packed)
    packed.remove(file_names.path(tail, 120, file_names.LOG))
    append_again(packed, 119)
    fill(packed, other_records, epoch=1)
    packed.log.release_tails(ALL_EPOCHS)
    packed.run()
    assert packed.disk.list("set-aside") == ["t-0-damaged-1"]


def test_a_short_plain_copy_does_not_hide_a_later_packed_copy(packed):
    view = PackedFiles(packed.disk)
    for size in (BATCH_BYTES, SETTINGS.segment_size):
        copy_part(view, whole_segment(FOLDER, 40, size), "copies")
    assert packed.disk.list("copies") == [file_names.name(40, file_names.PACK)]


@pytest.mark.parametrize(("offset", "is_set_aside"), [(50, False), (75, True)])
def test_a_truncation_sets_a_packed_file_aside_if_records_that_stay_are_unreadable(packed, offset, is_set_aside):
    packed.disk.make_unreadable(packed_path(40), blocks_of(packed, 40)[1].start.at, 1)
    packed.log.truncate(None, offset)
    packed.run()
    assert packed.log.end_offset == offset
    assert packed.read_all()[1] == [(50, 60)] * is_set_aside
    assert packed.disk.list("set-aside/t-0-unreadable-1") == [file_names.name(40, file_names.PACK)] * is_set_aside


def test_an_unreadable_file_is_set_aside_as_it_is_and_the_log_keeps_its_other_packs(packed):
    original = packed.content(packed_path(40))
    packed.disk.make_unreadable(packed_path(40), blocks_of(packed, 40)[3].start.at, 1)
    packed.log.set_aside(None, 55, 7)
    packed.run()
    assert packed.disk.durable(file_names.path("set-aside/t-0-unreadable-from-55-1", 40, file_names.PACK)) == original
    assert_loses_only(packed, [(70, 80)])


# Offline tools ---


def log_command(*arguments):
    return CliRunner().invoke(cli, ["log", *map(str, arguments)])


def shown_records(path):
    lines = log_command("show", path, "--records", "--json").stdout.splitlines()
    return [(row["offset"], row["value"]) for line in lines for row in json.loads(line)["records"]]


@pytest.mark.slow
def test_the_tools_read_packed_files_and_the_packs_in_a_backup(tmp_path):
    plain, packed, backup = (tmp_path / name for name in ("plain", "packed", "backup"))
    sensor_log(plain, packed=[]).close()
    world = sensor_log(packed)
    backup.mkdir()
    (backup / file_names.name(0, file_names.LOG)).write_bytes(read_packs(world, 0).chunk)
    world.close()
    records = shown_records(plain)
    assert len(records) == RECORDS
    assert shown_records(packed) == records
    assert shown_records(packed / packed_path(0)) == shown_records(backup) == records[:40]
    verified = log_command("verify", plain, packed, backup)
    assert (verified.exit_code, verified.stdout.count(": equal"), verified.stdout.count("packed into")) == (0, 3, 1)

    blocks = blocks_of(world, 40)
    world.flip(packed_path(40), blocks[1].start.at)
    world.flip(packed_path(40), blocks[-1].end.at)
    verified = log_command("verify", packed / packed_path(40))
    assert verified.exit_code == 1
    assert "40.pack is damaged from byte 1110 to 2220 of its plain form, offsets 50 to 59" in verified.stdout
    assert "the table of" in verified.stdout
