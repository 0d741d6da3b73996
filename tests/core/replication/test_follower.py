"""A follower alone, by script, over a real log on a simulated disk: what it takes, discards, and says when."""

from __future__ import annotations

import random
from typing import Any

import pytest
from simulation.kept_bytes_invariants import batches_below
from support.segments import fill_up, used_bytes

from zbroker.core.log import file_names, set_aside
from zbroker.core.log.events import EpochBegun, LogEvent, LogTruncated
from zbroker.core.log.log import Log
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import Completion
from zbroker.core.replication.follower import Follower
from zbroker.protocol.batch import FLUSH_MARK_AT, encode_batch, iter_batches, read_header, stamp
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply
from zbroker.testing.simulator.disk import SimulatedDisk, SimulatedStorage


class FollowerHarness:
    """A follower of a leader of epoch 5."""

    def __init__(self, *, epoch: int = 5, known: int = 0, unclean: bool = False) -> None:
        self.disk = SimulatedDisk(random.Random(0))
        self.storage = SimulatedStorage(self.disk, None, self.deliver)
        self.log = Log("p", LogSettings(retention=None), self.storage)
        self.said: list[AppendEntriesReply] = []
        self.follower: Follower | None = None
        self.log.open()
        self.run()
        self.follow(epoch=epoch, known=known, unclean=unclean)

    def follow(self, *, epoch: int = 5, known: int = 0, unclean: bool = False) -> None:
        self.follower = Follower(
            self.log, topic_id="t", partition=0, epoch=epoch, send=self.said.append,
            known_high_watermark=known, unclean=unclean
        )  # fmt: skip
        self.epoch = epoch

    def deliver(self, completion: Completion) -> None:
        event: LogEvent | None = self.log.on_event(completion, 0)
        follower = self.follower
        if follower is not None:
            if isinstance(event, LogTruncated):
                follower.on_truncated(event)
            elif isinstance(event, EpochBegun):
                follower.on_epoch_begun(event)
            follower.advance()

    def run(self) -> list[AppendEntriesReply]:
        """Everything that is under way; what was said."""
        self.storage.run_all()
        said = self.said.copy()
        self.said.clear()
        return said

    def hear(self, session: int, base: int, *batches: bytes, **fields: Any) -> None:
        assert self.follower is not None
        self.follower.on_append_entries(
            AppendEntries(topic_id="t", epoch=self.epoch, session=session, base_offset=base, **fields), list(batches)
        )

    def fill(self, count: int, epoch: int = 1) -> None:
        """Batches of an older epoch, as an earlier leader left them."""
        for _ in range(count):
            at = self.log.end_offset
            data = batch(at, epoch)
            self.log.append(data, read_header(data))
        self.run()


def batch(base: int, epoch: int = 5, value: bytes = b"x") -> bytearray:
    made = encode_batch([(0, None, value, ())], base_timestamp=1, max_timestamp=1)
    stamp(made, base_offset=base, append_time=1, run_time=1, leader_epoch=epoch)
    return made


def test_what_it_takes_and_says() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)], high_watermark=0)
    first, *later = bench.run()
    assert (first.status, first.log_end) == ("ok", 0)
    assert later[-1].durable_epoch == 5
    bench.hear(1, 0, bytes(batch(0)), bytes(batch(1)), high_watermark=2)
    assert bench.said == [], "nothing is acknowledged before it is written"
    acknowledged = [(said.written, said.flushed) for said in bench.run()]
    assert acknowledged[-1] == (2, 2)
    assert acknowledged == sorted(acknowledged)
    assert bench.follower is not None
    assert bench.follower.high_watermark == 2
    bench.hear(1, 2, high_watermark=9)
    assert bench.follower.high_watermark == 2, "no more than it has"


def test_what_was_committed_without_it_is_flushed_later_and_acknowledged_as_what_it_is() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)], high_watermark=0)
    bench.run()
    flushes = bench.disk.flushes + 2  # the checkpoint says once that the log is in use
    bench.hear(1, 0, bytes(batch(0)), bytes(batch(1)), high_watermark=4)
    said = bench.run()[-1]
    assert (said.written, said.flushed) == (2, 0)
    assert bench.disk.flushes == flushes
    bench.hear(1, 2, bytes(batch(2)), bytes(batch(3)), high_watermark=4)
    said = bench.run()[-1]
    assert (said.written, said.flushed) == (4, 4), "it has all that is committed: this may be waited for"


def test_an_epoch_counts_as_begun_only_once_that_is_on_disk() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    assert [said.durable_epoch for said in bench.said] == [-1]
    assert bench.run()[-1].durable_epoch == 5


def test_a_lost_acceptance_and_a_lost_gap_are_repeated_in_the_same_session() -> None:
    bench = FollowerHarness()
    bench.fill(2)
    for _ in range(2):
        bench.hear(1, 2, probe=True, prev_epoch=1, epoch_starts=[(5, 2)])
        answer = bench.run()[0]
        assert (answer.status, answer.log_end) == ("ok", 2)
    for _ in range(2):
        bench.hear(1, 3)
        assert [(answer.status, answer.log_end) for answer in bench.run()] == [("gap", 2)]


def test_what_it_has_is_acknowledged_again_and_a_hole_is_told() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    bench.hear(1, 0, bytes(batch(0)))
    bench.run()
    bench.hear(1, 0, bytes(batch(0)))
    assert bench.run()[-1].written == 1
    bench.hear(1, 5, bytes(batch(5)))
    assert [(said.status, said.log_end) for said in bench.run()] == [("gap", 1)]
    bench.hear(1, 1, bytes(batch(1)))
    assert bench.run() == [], "the session is over"


def test_damage_on_the_way_is_a_hole() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    bench.run()
    bench.hear(1, 0, bytes(batch(0)[:-1] + b"\xff"))
    assert [(said.status, said.log_end) for said in bench.run()] == [("gap", 0)]


def test_a_longer_log_is_cut_before_anything_is_acknowledged() -> None:
    bench = FollowerHarness()
    bench.fill(6)
    bench.hear(1, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    assert bench.said == []
    said = bench.run()
    assert (said[0].status, said[0].log_end, said[-1].written, said[-1].durable_epoch) == ("ok", 4, 4, 5)
    assert bench.log.end_offset == 4


def test_a_leader_that_did_not_wait_for_the_cut_is_answered_in_its_newest_session() -> None:
    bench = FollowerHarness()
    bench.fill(6)
    bench.hear(1, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    bench.hear(2, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    bench.hear(3, 3, probe=True, prev_epoch=1, epoch_starts=[(5, 3)])
    bench.hear(2, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    assert bench.said == []
    said = bench.run()
    assert (said[0].session, said[0].status, said[0].log_end) == (3, "ok", 3)
    assert (said[-1].session, said[-1].durable_epoch) == (3, 5)
    assert bench.log.end_offset == 3


def test_where_the_logs_differ_it_says_what_it_knows() -> None:
    bench = FollowerHarness()
    bench.fill(3, epoch=1)
    bench.fill(3, epoch=3)
    bench.hear(1, 9, probe=True, prev_epoch=4)
    assert [(said.status, said.log_epoch, said.log_end) for said in bench.run()] == [("behind", 3, 6)]
    bench.hear(1, 5, probe=True, prev_epoch=2)
    assert [(said.status, said.log_epoch, said.log_end) for said in bench.run()] == [("diverged", 1, 3)]
    bench.hear(1, 3, probe=True, prev_epoch=1)
    assert bench.run()[-1].status == "ok"
    assert bench.log.end_offset == 3


@pytest.mark.parametrize("allowed", ["", "unclean", "full_resync"])
def test_nothing_that_is_committed_is_cut_unless_that_is_allowed(allowed: str) -> None:
    bench = FollowerHarness(known=5, unclean=allowed == "unclean")
    bench.fill(6)
    bench.hear(1, 4, probe=True, prev_epoch=1, full_resync=allowed == "full_resync")
    said = bench.run()
    if allowed:
        assert said[-1].status == "ok"
        assert bench.log.end_offset == 4
        assert bench.follower is not None
        assert bench.follower.high_watermark == 4
    else:
        assert [each.status for each in said] == ["full_resync"]
        assert bench.log.end_offset == 6


def test_once_it_agreed_in_an_epoch_nothing_is_cut_again() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    bench.hear(1, 0, bytes(batch(0)), bytes(batch(1)), bytes(batch(2)))
    bench.run()
    bench.hear(2, 1, probe=True, prev_epoch=5)
    said = bench.run()
    assert (said[0].status, said[0].log_end) == ("ok", 3)
    assert bench.log.end_offset == 3


@pytest.mark.parametrize("impatient", [False, True])
def test_nor_while_it_is_noted_that_the_leader_compacted_what_is_to_come(impatient: bool) -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    bench.hear(1, 0, bytes(batch(0)), bytes(batch(1)), bytes(batch(2)))
    bench.run()
    bench.hear(2, 1, probe=True, prev_epoch=5, compacted_below=10)
    if impatient:
        bench.hear(3, 1, probe=True, prev_epoch=5, compacted_below=10)
    said = bench.run()
    assert (said[0].session, said[0].status, said[0].log_end) == (2 + impatient, "ok", 3)
    assert (bench.log.end_offset, bench.log.cleaner.state.compacted_below) == (3, 10)


def test_a_cut_for_which_there_is_no_room_is_told_in_the_newest_session() -> None:
    bench = FollowerHarness()
    bench.fill(6)
    bench.log.request_checkpoint()
    bench.run()
    fill_up(bench.disk)
    bench.disk.free_bytes = 0
    bench.hear(1, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    bench.hear(3, 3, probe=True, prev_epoch=1, epoch_starts=[(5, 3)])
    bench.hear(2, 5, probe=True, prev_epoch=1, epoch_starts=[(5, 5)])
    assert [(said.session, said.status) for said in bench.run()] == [(3, "full")]
    assert bench.log.end_offset == 6
    bench.disk.free_bytes = None
    bench.hear(1, 4, probe=True, prev_epoch=1, epoch_starts=[(5, 4)])
    assert bench.run() == []
    bench.hear(4, 3, probe=True, prev_epoch=1, epoch_starts=[(5, 3)])
    assert bench.run()[-1].status == "ok"
    assert bench.log.end_offset == 3


def test_a_probe_that_comes_during_a_rebuild_is_answered_once_it_is_done() -> None:
    bench = FollowerHarness(known=6)
    bench.fill(6)
    bench.hear(1, 4, probe=True, prev_epoch=1, full_resync=True)
    bench.hear(2, 4, probe=True, prev_epoch=1, full_resync=True)
    assert {(said.session, said.status) for said in bench.run()} == {(2, "ok")}
    assert bench.log.end_offset == 4


@pytest.mark.parametrize(
    ("follower", "base", "probe", "kept"),
    [
        pytest.param({}, 4, {}, 2, id="the leader's log is shorter"),
        pytest.param({}, 9, {"at_log_start": True, "log_start": 2}, 4, id="the leader has lost segments"),
        pytest.param({"known": 4}, 4, {}, 0, id="not committed"),
        pytest.param({"unclean": True}, 4, {}, 0, id="an unclean election"),
        pytest.param({}, 9, {"at_log_start": True, "log_start": 9}, 0, id="deleted"),
        pytest.param({}, 9, {"at_log_start": True, "compacted_below": 9}, 0, id="compacted"),
    ],
)
def test_committed_records_that_the_leader_lacks_are_set_aside(follower, base, probe, kept):
    bench = FollowerHarness(**{"known": 6, **follower})
    bench.fill(6)
    bench.hear(1, base, probe=True, prev_epoch=1, full_resync=True, **probe)
    bench.run()
    assert bench.log.end_offset == base
    assert len(batches_below(bench.disk, set_aside.FOLDER)) == kept


@pytest.mark.parametrize(("base", "kept"), [(9, 0), (6, 3)], ids=["a longer log", "another log"])
def test_a_repair_sets_aside_only_what_the_leader_is_known_to_lack(base, kept):
    bench = FollowerHarness(known=6)
    bench.fill(6)
    bench.log.damaged = [(3, 4)]
    bench.hear(1, base, probe=True, prev_epoch=5, full_resync=True)
    bench.run()
    assert bench.log.end_offset == 3
    assert len(batches_below(bench.disk, set_aside.FOLDER)) == kept


def test_damage_that_begins_before_the_log_does_is_mended_from_where_the_leaders_begins() -> None:
    """Records were deleted up to within a batch that is damaged: there is nothing whole to cut the log down to."""
    bench = FollowerHarness()
    data = encode_batch([(0, None, b"x", ())] * 100, base_timestamp=1, max_timestamp=1)
    stamp(data, base_offset=0, append_time=1, run_time=1, leader_epoch=1)
    bench.log.append(data, read_header(data))
    bench.fill(20)
    bench.log.retention.delete_before("token", 50)
    bench.run()
    bench.log.damaged = [(0, 100)]
    bench.hear(1, 120, probe=True, prev_epoch=1, epoch_starts=[(1, 0)])
    assert [(said.status, said.log_end) for said in bench.run()] == [("full_resync", 0)]
    bench.hear(2, 120, probe=True, prev_epoch=1, full_resync=True, epoch_starts=[(1, 0)])
    assert [(said.status, said.log_end) for said in bench.run()] == [("behind", 0)]
    assert bench.log.end_offset == 120, "until the leader asks where its own log begins"
    bench.hear(3, 0, probe=True, at_log_start=True, full_resync=True, epoch_starts=[(1, 0)])
    said = bench.run()[-1]
    assert (said.status, said.log_end) == ("ok", 0)
    assert not bench.log.damaged


def test_a_missing_first_segment_is_damage_that_is_mended() -> None:
    bench = FollowerHarness()
    bench.fill(4)
    bench.log.damaged = [(0, 2)]
    first, bench.log.segments[0].base_offset = bench.log.segments[0].base_offset, 2
    assert (first, bench.log.start_offset) == (0, 0)
    bench.hear(1, 4, probe=True, prev_epoch=1, epoch_starts=[(1, 0)])
    assert [(said.status, said.log_end) for said in bench.run()] == [("full_resync", 0)]
    bench.hear(2, 4, probe=True, prev_epoch=1, full_resync=True, epoch_starts=[(1, 0)])
    assert [(said.status, said.log_end) for said in bench.run()] == [("behind", 0)]


def test_a_leader_of_an_older_epoch_than_the_log_knows_is_stale() -> None:
    bench = FollowerHarness()
    bench.fill(3, epoch=7)
    bench.hear(1, 1, probe=True, prev_epoch=7)
    assert [(said.status, said.log_epoch) for said in bench.run()] == [("stale", 7)]
    assert bench.log.end_offset == 3


def test_an_epoch_that_led_to_nothing_is_forgotten() -> None:
    bench = FollowerHarness(epoch=9)
    bench.fill(2, epoch=1)
    bench.log.begin_epoch(6)
    bench.run()
    bench.hear(1, 2, probe=True, prev_epoch=1, epoch_starts=[(4, 2)])
    assert bench.run()[-1].status == "ok"
    bench.hear(1, 2, bytes(batch(2, epoch=4)), epoch_starts=[(4, 2), (9, 3)])
    assert bench.run()[-1].durable_epoch == 9
    assert [bench.log.end_of_epoch(epoch) for epoch in (1, 4, 9)] == [(1, 2), (4, 3), (9, 3)]


def test_a_log_that_ends_before_the_leaders_begins_starts_anew() -> None:
    bench = FollowerHarness()
    bench.fill(3)
    bench.hear(1, 50, probe=True, at_log_start=True, prev_epoch=-1, log_start=52, epoch_starts=[])
    said = bench.run()
    assert (said[-1].status, said[-1].log_end) == ("ok", 50)
    assert (bench.log.first_offset, bench.log.end_offset) == (50, 50)


@pytest.mark.parametrize("own", [4, 6])
def test_what_was_never_committed_does_not_stay_before_the_leaders_beginning(own: int) -> None:
    bench = FollowerHarness(known=2)
    bench.fill(own, epoch=3)  # of which 2 were committed; the others were written anew by epoch 4
    bench.hear(1, 9, probe=True, log_start=4, prev_epoch=4)
    assert bench.run()[-1].status != "ok"
    bench.hear(2, 4, probe=True, at_log_start=True, log_start=4, prev_epoch=4, epoch_starts=[(5, 4)])
    assert (bench.run()[-1].status, bench.log.end_offset) == ("ok", 4)
    assert bench.log.start_offset == bench.log.first_offset == 4


def test_on_a_full_disk_it_deletes_what_its_leader_has_deleted() -> None:
    bench = FollowerHarness(known=3)
    bench.fill(3)
    fill_up(bench.disk)
    bench.log.append(data := batch(3, 1, bytes(5000)), read_header(data))
    bench.run()
    assert bench.log.full
    bench.disk.free_bytes += 1000  # as the reserve has it for small files
    bench.hear(1, 9, probe=True, log_start=2, prev_epoch=1)
    assert bench.run()[-1].status == "full"
    assert bench.log.start_offset == 2


def test_a_full_disk_is_told() -> None:
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)])
    bench.run()
    fill_up(bench.disk)
    bench.hear(1, 0, bytes(batch(0, value=bytes(5000))), epoch_starts=[(5, 0)])
    bench.storage.run_all()
    assert bench.log.full
    bench.hear(2, 0, probe=True, epoch_starts=[(5, 0)])
    assert bench.run()[-1].status == "full"


def following() -> FollowerHarness:
    """A follower that has the first batch of its leader's epoch."""
    bench = FollowerHarness()
    bench.hear(1, 0, probe=True, epoch_starts=[(5, 0)], high_watermark=0)
    bench.run()
    bench.hear(1, 0, bytes(batch(0)))
    bench.run()
    return bench


def test_many_batches_share_one_flush_and_one_answer() -> None:
    bench = following()
    flushes = bench.disk.flushes
    bench.hear(1, 1, b"".join(batch(base) for base in range(1, 201)), high_watermark=1)
    assert [(said.written, said.flushed) for said in bench.run()] == [(201, 201)]
    assert bench.disk.flushes == flushes + 1


def flipped(data: bytearray, at: int) -> bytearray:
    data[at] ^= 1
    return data


@pytest.mark.parametrize(
    ("third", "end"),
    [
        (batch(4), 3),
        (batch(3, epoch=4), 3),
        (batch(3, epoch=6), 3),
        (flipped(batch(3), -2), 1),
        (flipped(batch(3), 70), 1),
    ],
    ids=["gap", "older epoch", "newer epoch", "payload", "header"],
)
def test_one_wrong_batch_among_many_is_not_taken(third: bytearray, end: int) -> None:
    bench = following()
    bench.hear(1, 1, b"".join((batch(1), batch(2), third, batch(4))))
    assert [said.status for said in bench.run()] == ["gap"]
    assert bench.log.end_offset == end


def test_the_flush_mark_of_one_batch_among_many_is_not_copied() -> None:
    bench = following()
    bench.hear(1, 1, b"".join((batch(1), flipped(batch(2), FLUSH_MARK_AT), batch(3))))
    bench.run()
    stored = used_bytes(bench.disk, file_names.path(bench.log.folder, 0, file_names.LOG))
    marks = [header.flush_mark for _, header in iter_batches(stored)]
    assert len(marks) == 4
    assert 1 not in marks
