"""Compaction of logs with committed, aborted and open transactions, against a model of what is committed."""

from __future__ import annotations

import itertools
import json
import random
import re

import pytest
from click.testing import CliRunner
from core.log.cleaner.keyed_log import COMPACT, Keyed, keyed_batch, records_in
from core.log.world import FOLDER, World
from msgspec.structs import replace
from support.seeds import seeds

from zbroker.cli.root import cli
from zbroker.core.log import DuplicateBatch
from zbroker.core.log.cleaner.state import segment_paths
from zbroker.core.log.comparison import LogCopy, compare_copies
from zbroker.core.log.verifier import scan_segment, verify_folder
from zbroker.errors import DataDamaged, ProducerFenced
from zbroker.protocol import batch as batches
from zbroker.protocol.batch import TRANSACTIONAL
from zbroker.testing.simulator.disk import PowerLost

SETTINGS = replace(COMPACT, fsync="always", producer_expiry=10**6)


class Transacted(Keyed):
    """A log with transactions. `records` has only what is committed; `open` the rest, by producer."""

    def __init__(self, seed=0, settings=SETTINGS):
        super().__init__(World(None, seed=seed), settings)
        self.open, self.epochs, self.sequences = {}, {}, {}
        self.decisions = itertools.count()
        self.time = 0

    def append(self, batch):
        """Waits only for the write: a compaction stays under way."""
        self.log.append(batch, batches.read_header(batch))
        while self.log.written_offset < self.log.end_offset:
            assert self.world.storage.step()

    def send(self, producer, *pairs, **options):
        """A batch in the producer's transaction; a plain one for None."""
        if producer is not None:
            sequence = self.sequences.get(producer, 0)
            self.sequences[producer] = sequence + len(pairs)
            options |= {"producer": (producer, self.epochs.get(producer, 0), sequence)}
            options |= {"stamp_attributes": TRANSACTIONAL}
        batch, header = keyed_batch(pairs, offset=self.log.end_offset, time=self.time, **options)
        rows = self.records if producer is None else self.open.setdefault(producer, {})
        rows.update(enumerate(pairs, header.base_offset))
        self.append(batch)
        return header

    def end(self, producer, *, commit, keep_epoch=False):
        if not keep_epoch:
            self.epochs[producer], self.sequences[producer] = self.epochs.get(producer, 0) + 1, 0
        log, rows = self.log, self.open.pop(producer, {})
        marker = log.producers.make_marker(producer, self.epochs.get(producer, 0), next(self.decisions), commit=commit)
        batches.stamp(
            marker, base_offset=log.end_offset, append_time=self.time, run_time=self.time, leader_epoch=0,
            stamp_attributes=TRANSACTIONAL,
        )  # fmt: skip
        self.records.update(rows if commit else {})
        self.append(marker)

    @property
    def stable(self):
        return self.log.last_stable_offset(self.log.written_offset)

    def clean(self, run_time):
        self.roll()
        self.compact(run_time=run_time, committed=self.stable)

    def read(self):
        """What a committed reader gets, by offset; None at offsets that it is told are damaged."""
        found, offset, limit = {}, self.log.start_offset, self.stable
        while offset < limit:
            self.log.reader.read("token", offset, 700, limit, "committed")
            done = self.world.run()
            (done,) = [event for event in done if getattr(event, "token", None) == "token"]
            if isinstance(done.error, DataDamaged):
                found[offset], offset = None, done.error.details["next"]
                continue
            assert done.error is None, done.error
            assert done.next_offset > offset
            found.update(records_in(done.chunk, offset))
            offset = done.next_offset
        return found

    def check(self, model=None):
        """A committed reader stops at the first open transaction, and has the model's last values there."""
        model, start = model or self, self.log.start_offset
        held = [offset for rows in model.open.values() for offset in rows if offset >= start]
        assert self.stable == min(held, default=self.log.end_offset)
        found = self.read()
        assert found.items() <= model.records.items()
        newest = {key: value for key, (offset, value) in model.newest(self.stable).items() if offset >= start}
        assert _table(dict(found.values())) == _table(newest)

    def headers(self):
        files = self.world.files
        return [found.header for _, path in segment_paths(files, FOLDER) for found in scan_segment(files, path)]

    def as_copy(self):
        paths = [path for _, path in segment_paths(self.world.files, FOLDER)]
        return LogCopy(self.world.files, paths, self.log.start_offset, self.log.end_offset)

    def copy_from(self, leader, max_bytes):
        """One step of a follower."""
        leader.log.reader.read_for_replica("copy", self.log.end_offset, max_bytes)
        (done,) = [event for event in leader.world.run() if getattr(event, "token", None) == "copy"]
        for at, header in batches.iter_batches(done.chunk):
            self.append(bytearray(done.chunk[at : at + header.size]))


def _table(values):
    return {key: value for key, value in values.items() if value is not None}


def problems(log):
    return [each for each in verify_folder(log.world.files, FOLDER).problems if "the index of" not in each]


def test_only_what_is_committed_replaces_a_value():
    log = Transacted()
    log.send(None, (b"a", b"1"), (b"b", b"1"), (b"c", b"1"), (b"d", b"1"))
    log.send(1, (b"a", b"aborted"), (b"b", None))
    log.send(2, (b"c", b"2"))
    log.roll()
    log.end(2, commit=True)
    log.end(1, commit=False)
    log.send(3, (b"d", b"open"))
    log.clean(0)
    assert log.read() == {0: (b"a", b"1"), 1: (b"b", b"1"), 3: (b"d", b"1"), 6: (b"c", b"2")}
    assert b"aborted" not in log.world.content(log.world.segment(0))
    assert [header.base_offset for header in log.headers() if header.is_transactional] == [7, 8, 9]


def test_a_segment_is_rewritten_though_it_loses_no_record():
    log = Transacted()
    log.send(1, (b"k", b"v"))
    log.roll()
    log.end(1, commit=True)
    log.compact()
    assert [header.is_transactional for header in log.headers()] == [False, True]


def test_the_deleted_beginning_of_an_open_transaction_holds_nothing_back():
    log = Transacted()
    log.send(1, (b"a", b"deleted"))
    log.send(None, (b"b", b"1"), (b"b", b"2"))
    log.log.retention.delete_before("token", 1)
    log.world.run()
    log.clean(0)
    assert log.read() == {2: (b"b", b"2")}
    log.send(1, (b"c", b"3"))
    log.world.crash()
    log.check()
    log.end(1, commit=True)
    log.check()


def test_markers_wait_for_their_grace_and_for_followers_and_the_last_for_its_producer():
    log = Transacted()
    for number in range(4):
        sent = log.send(1, (b"k", b"%d" % number))
        log.end(1, commit=number < 3)

    def markers():
        return [header.base_offset for header in log.headers() if header.is_marker]

    log.clean(0)
    assert (markers(), log.log.cleaner.state.tombstone_count) == ([1, 3, 5, 7], 4)
    assert log.log.cleaner.cleanable_ratio(8, 999, 8) == 0 < log.log.cleaner.cleanable_ratio(8, 1000, 8)
    log.compact(run_time=1000, below=3)
    assert (markers(), log.log.cleaner.state.tombstones_removed_below) == ([3, 5, 7], 3)
    log.clean(1000)
    assert markers() == [7]
    assert log.log.cleaner.cleanable_ratio(8, 9000, 8) == 0
    for name in ("checkpoint", *log.world.names(".producers")):
        log.world.remove(log.world.path(name))
    log.world.crash()
    log.check()
    assert log.log.producers.transactions[1].decision == 3
    with pytest.raises(ProducerFenced):
        log.log.producers.check(sent)


def test_an_aborted_batch_goes_even_if_it_cannot_be_decoded_and_is_still_known_as_a_duplicate():
    log, other = Transacted(), Transacted()
    malformed = batches.finish_batch(
        bytearray(batches.HEADER_SIZE) + b"\x91\xa7aborted", 1, base_timestamp=0, max_timestamp=0, codec=0,
        producer_id=1, producer_epoch=0, base_sequence=0,
    )  # fmt: skip
    batches.stamp(malformed, base_offset=0, append_time=0, run_time=0, leader_epoch=0, stamp_attributes=TRANSACTIONAL)
    sent = batches.read_header(malformed)
    log.append(malformed)
    log.end(1, commit=False, keep_epoch=True)
    other.copy_from(log, 1000)
    log.clean(0)
    assert b"aborted" not in log.world.content(log.world.segment(0))
    assert compare_copies(log.as_copy(), other.as_copy()).difference is None
    for name in ("checkpoint", *log.world.names(".producers")):
        log.world.remove(log.world.path(name))
    log.world.crash()
    assert isinstance(log.log.producers.check(sent), DuplicateBatch)
    assert log.stable == 2


def test_a_batch_whose_marker_is_lost_is_neither_dropped_nor_made_plain():
    log = Transacted()
    log.send(None, (b"a", b"1"))
    log.send(1, (b"a", b"lost"))
    log.send(2, (b"c", b"3"))
    log.roll()
    log.end(1, commit=True)
    log.roll()
    log.send(1, (b"b", b"2"))
    log.end(1, commit=True)
    log.end(2, commit=True)
    log.roll()
    log.world.close()
    log.world.flip(log.world.segment(1), 30)
    log.world.remove(log.world.segment(1).replace(".log", ".index"))
    log.world.open()
    before = log.world.content(log.world.segment(0))
    for run_time in (0, 5000):
        log.clean(run_time)
    assert log.world.content(log.world.segment(0)) == before
    assert log.read() == {0: (b"a", b"1"), 1: None, 2: (b"c", b"3"), 3: None, 4: (b"b", b"2")}
    assert "marker is lost, the first at offset 1;" in problems(log)[0]


def test_log_show_names_markers_and_outcomes_and_prints_only_committed_records(tmp_path):
    log = Transacted()
    for producer, value in enumerate((b"kept", b"undone", b"unsure")):
        log.send(producer, (b"k", value))
    log.end(0, commit=True)
    log.end(1, commit=False)
    (tmp_path / log.world.names(".log")[0]).write_bytes(log.world.content(log.world.segment(0)))
    text, lines = (
        CliRunner().invoke(cli, ["log", "show", str(tmp_path), "--records", *more]).stdout for more in ([], ["--json"])
    )
    assert re.findall(r"transaction \w+|\w+ marker from offset \d|kept|undone|unsure", text) == [
        "transaction committed", "kept", "transaction aborted", "transaction open",
        "commit marker from offset 0", "abort marker from offset 1",
    ]  # fmt: skip
    shown = [json.loads(line) for line in lines.splitlines()]
    assert [(each.get("transaction") or each["marker"], len(each["records"] or ())) for each in shown] == [
        ("committed", 1), ("aborted", 0), ("open", 0), ("commit", 0), ("abort", 0),
    ]  # fmt: skip


def test_replicas_that_disagree_on_an_outcome_differ():
    logs = [Transacted(), Transacted()]
    for log, commit in zip(logs, (True, False), strict=True):
        log.send(1, (b"k", b"v"))
        log.end(1, commit=commit)
    logs[0].clean(0)
    assert compare_copies(*(log.as_copy() for log in logs)).difference.offset == 1


@pytest.mark.parametrize("seed", seeds(40))
def test_histories(seed):
    """A leader and a follower that lags each compact at random moments, and die in the middle of it."""
    rng = random.Random(seed)
    settings = replace(SETTINGS, segment_size=rng.choice([400, 900, 3000]))
    leader, follower = Transacted(seed, settings), Transacted(seed, settings)
    run_time = 0

    def follow(steps):
        nonlocal follower
        if leader.log.cleaner.state.tombstones_removed_below > follower.log.end_offset:
            follower, steps = Transacted(seed, settings), 10**6
        for _ in range(steps):
            if follower.log.end_offset == leader.log.end_offset:
                follower.check(leader)
                assert compare_copies(leader.as_copy(), follower.as_copy()).difference is None
                return
            follower.copy_from(leader, rng.choice([1, 2000]))

    for number in range(100):
        log, producer = rng.choice([leader, leader, follower]), rng.randrange(3)
        match rng.randrange(13):
            case 0 | 1 | 2 | 3:
                pairs = [(b"k%d" % rng.randrange(5), rng.choice([None, *[b"%d" % number] * 4])) for _ in range(3)]
                leader.send(rng.choice([None, *[producer] * 5]), *pairs[: rng.randint(1, 3)], codec=rng.randrange(3))
            case 4 | 5 | 6:
                leader.end(producer, commit=rng.random() < 0.6, keep_epoch=producer == 0)
            case 7:
                log.roll()
            case 8:
                follow(rng.randint(1, 8))
            case 9:
                leader.check()
            case _:
                run_time += rng.choice([0, 300, 2000])
                _compact_and_perhaps_die(log, rng, run_time)
        assert log.log.damaged == []

    for producer in range(3):
        leader.end(producer, commit=rng.random() < 0.5)
    leader.time = 2 * settings.producer_expiry
    leader.send(None, (b"k0", b"last"))
    follow(10**6)
    for log in (leader, follower):
        log.log.cleaner.dedupe_buffer_bytes = 1 << 20
        for later in (2000, 4000):
            log.clean(run_time + later)
            follow(1)
        log.world.crash()
        log.check(leader)
        assert problems(log) == []
        assert not any(header.is_transactional for header in log.headers()), "every marker has gone"
        assert len(log.read()) == len(_table(dict(log.read().values()))), "one record a key is left"


def _compact_and_perhaps_die(log, rng, run_time):
    world = log.world
    world.checkpoint()
    log.log.cleaner.dedupe_buffer_bytes = rng.choice([300, 1 << 20])
    log.log.cleaner.start(log.stable, run_time)
    match rng.randrange(4):
        case 0:
            world.run()
        case 1:
            for _ in range(rng.randrange(10)):
                world.storage.step()
        case _:
            world.disk.crash_at = world.disk.operations + rng.randint(1, 40)
            try:
                world.run()
                world.close()
            except PowerLost:
                rng.choice([world.disk.lose_power, world.disk.restart])()
            world.disk.crash_at = None
            world.crash()
