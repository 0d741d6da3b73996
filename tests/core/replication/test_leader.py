"""A leader alone, by script: what counts as committed, and what it must not believe."""

from __future__ import annotations

from collections.abc import Sequence
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from zbroker.core.log.cleaner.state import CleanerState
from zbroker.core.log.events import ReadDone
from zbroker.core.log.leader_epochs import LeaderEpochs
from zbroker.core.replication.follower_link import WINDOW_MIN, Append, FollowerLink
from zbroker.core.replication.follower_progress import RESEND_MS
from zbroker.core.replication.leader import RETRY_MS, Leader, LeaderSettings
from zbroker.protocol.batch import Buffer
from zbroker.protocol.peer_messages import AppendEntries, AppendEntriesReply


class StubLog:
    """A leader's log: offsets and epochs, without a disk."""

    def __init__(self, epochs: list[tuple[int, int]], end: int) -> None:
        self.epochs = LeaderEpochs(epochs)
        self.first_offset = self.start_offset = 0
        self.removed_until = None
        self.end_offset = self.written_offset = self.flushed_offset = end
        self.last_epoch = self.epochs.last_epoch
        self.damaged: list[tuple[int, int]] = []
        self.reader = self
        self.reads: list[tuple[Any, int]] = []
        self.cleaner = SimpleNamespace(state=CleanerState())

    def epoch_at(self, offset: int) -> int:
        return self.epochs.epoch_at(offset) if offset < self.end_offset else -1

    def end_of_epoch(self, epoch: int) -> tuple[int, int]:
        return self.epochs.end_of(epoch, self.end_offset)

    def append(self, _batch: Buffer, header: Any, **_: bool) -> None:
        self.end_offset = header.next_offset

    def estimate_bytes_from(self, offset: int) -> int:
        return (self.written_offset - offset) * 100_000

    def read_for_replica(self, token: Any, offset: int, max_bytes: int) -> None:
        self.reads.append((token, offset))


class LeaderHarness:
    """A leader of epoch 5, which began at offset 10, with followers `b` and `c`."""

    def __init__(
        self,
        *,
        quorum: bool = False,
        min_insync: int = 1,
        known: int = 0,
        isr: str = "abc",
        budget: FollowerLink | None = None,
    ) -> None:
        self.log = StubLog([(1, 0), (5, 10)], 10)
        self.sent: list[tuple[str, AppendEntries]] = []
        self.now = 1000
        shared = budget or FollowerLink()
        self.leader = Leader(
            self.log,  # type: ignore[arg-type]
            LeaderSettings(node="a", topic_id="t", by_majority=quorum, min_insync=min_insync, max_lag_ms=1000),
            epoch=5, isr=list(isr), metadata_offset=7, known_high_watermark=known, send=self.send,
            links=lambda _: shared, now=self.now,
        )  # fmt: skip
        self.leader.set_followers({"b": 1, "c": 1}, self.now)

    def send(self, node: str, message: AppendEntries, batches: Sequence[Buffer], is_bulk: bool) -> None:
        self.sent.append((node, message))

    def session(self, node: str) -> int:
        return self.leader.followers[node].session

    def hear(self, node: str, written: int, *, begun: int = 5, status: Any = "ok", **fields: Any) -> int:
        answer = AppendEntriesReply(
            topic_id="t", epoch=5, session=fields.pop("session", self.session(node)),
            status=status, written=written, flushed=fields.pop("flushed", written), durable_epoch=begun,
            send_limit=1 << 30, log_end=fields.pop("log_end", written), **fields,
        )  # fmt: skip
        self.leader.on_append_entries_reply(node, fields.pop("incarnation", 1), answer, self.now)
        self.leader.advance()
        return self.leader.high_watermark

    def append(self, count: int = 1) -> None:
        for _ in range(count):
            self.append_to(self.log.end_offset + 1)

    def append_to(self, end: int) -> None:
        """Appends a batch that ends at an offset."""
        self.leader.append(b"batch", SimpleNamespace(next_offset=end))  # type: ignore[arg-type]

    def flush(self) -> int:
        self.log.written_offset = self.log.flushed_offset = self.log.end_offset
        self.leader.advance()
        return self.leader.high_watermark


def test_nothing_is_exposed_before_every_member_is_in_the_epoch() -> None:
    bench = LeaderHarness()
    assert bench.hear("b", 10) == -1
    assert bench.hear("c", 10, begun=1) == -1
    assert bench.hear("c", 10, begun=5) == 10


def test_the_slowest_member_counts_and_flushed_counts() -> None:
    bench = LeaderHarness()
    for node in "bc":
        bench.hear(node, 10)
    bench.append(3)
    assert bench.flush() == 10
    assert bench.hear("b", 13) == 10
    assert bench.hear("c", 13, flushed=11) == 11
    assert bench.hear("c", 13) == 13
    assert [base for base, _ in bench.leader.take_committed_batches()] == [10, 11, 12]


def test_the_leaders_own_disk_counts() -> None:
    bench = LeaderHarness()
    for node in "bc":
        bench.hear(node, 10)
    bench.append(2)
    for node in "bc":
        assert bench.hear(node, 12) == 10
    assert bench.flush() == 12


def test_an_acknowledgement_beyond_what_was_sent_is_not_believed() -> None:
    bench = LeaderHarness(quorum=True)
    bench.hear("b", 10)
    bench.append()
    bench.flush()
    # A follower with an unmatched tail of its own says that it has more than it was sent.
    bench.leader.followers["b"].next_offset = 10
    assert bench.hear("b", 99) == -1
    bench.leader.followers["b"].next_offset = 11
    assert bench.hear("b", 99) == 11


def test_nor_is_it_where_written_counts() -> None:
    bench = LeaderHarness()
    bench.leader.settings = msgspec.structs.replace(bench.leader.settings, flushed=False)
    for node in "bc":
        bench.hear(node, 10)
    bench.append()
    bench.flush()
    bench.hear("c", 11)
    bench.leader.followers["b"].next_offset = 10
    assert bench.hear("b", 99) == 10


def test_an_older_epoch_is_never_committed_by_counting() -> None:
    bench = LeaderHarness(quorum=True)
    assert bench.hear("b", 10) == -1, "a majority has all of epoch 1, and none of epoch 5"
    assert bench.hear("c", 10) == -1
    bench.append()
    assert bench.hear("b", 10) == -1
    assert bench.flush() == -1
    assert bench.hear("b", 11) == 11


def test_a_majority_commits_without_the_leaders_disk() -> None:
    bench = LeaderHarness(quorum=True)
    for node in "bc":
        bench.hear(node, 10)
    bench.append()
    bench.hear("b", 11)
    assert bench.hear("c", 11) == 11


def test_stale_answers_count_for_nothing() -> None:
    bench = LeaderHarness()
    old = bench.session("b")
    bench.hear("c", 10)
    bench.leader.set_followers({"b": 2, "c": 1}, bench.now)
    assert bench.session("b") > old
    assert bench.hear("b", 10, session=old) == -1
    stale = AppendEntriesReply(
        topic_id="t", epoch=4, session=bench.session("b"), written=10, flushed=10, durable_epoch=5, log_end=10
    )
    bench.leader.on_append_entries_reply("b", 2, stale, bench.now)
    assert bench.leader.advance() is False
    fresh = AppendEntriesReply(
        topic_id="t", epoch=5, session=bench.session("b"), written=10, flushed=10, durable_epoch=5, log_end=10
    )
    bench.leader.on_append_entries_reply("b", 1, fresh, bench.now)
    assert bench.leader.advance() is False, "an earlier start of that node"
    bench.leader.on_append_entries_reply("b", 2, fresh, bench.now)
    assert bench.leader.advance() is True


def test_a_pending_member_counts_at_once() -> None:
    bench = LeaderHarness(isr="ab")
    bench.hear("b", 10)
    assert bench.leader.high_watermark == 10
    bench.hear("c", 10)
    assert bench.leader.isr_to_propose("abc", bench.now) == ["a", "b", "c"]
    bench.append()
    bench.flush()
    # The leader also waits for any follower that keeps up, so c must lag while the proposal is unanswered.
    assert bench.leader.isr_to_propose("abc", bench.now + 5000) is None
    assert not bench.leader.awaited
    assert bench.hear("b", 11) == 10, "c may be in the ISR by now"
    assert bench.hear("c", 11) == 11


def test_a_shrink_counts_only_once_it_is_committed() -> None:
    bench = LeaderHarness()
    for node in "bc":
        bench.hear(node, 10)
    bench.append()
    bench.flush()
    bench.hear("b", 11)
    later = bench.now + 5000
    bench.leader.followers["b"].caught_up_at = later
    assert bench.leader.isr_to_propose("abc", later) == ["a", "b"]
    bench.leader.advance()
    assert bench.leader.high_watermark == 10
    bench.leader.on_isr_committed(["a", "b"])
    bench.leader.advance()
    assert bench.leader.high_watermark == 11


def test_nobody_joins_who_lacks_what_is_committed() -> None:
    bench = LeaderHarness(isr="ab")
    bench.hear("b", 10)
    bench.append(2)
    bench.flush()
    bench.hear("b", 12)
    bench.hear("c", 11)
    assert bench.leader.isr_to_propose("abc", bench.now) is None
    bench.hear("c", 12, begun=1)
    assert bench.leader.followers["c"].durable_epoch == 5
    assert bench.leader.isr_to_propose("abc", bench.now) == ["a", "b", "c"]


def test_nobody_joins_who_was_not_in_this_epoch() -> None:
    bench = LeaderHarness(isr="ab")
    bench.hear("b", 10)
    bench.hear("c", 10, begun=1)
    assert bench.leader.isr_to_propose("abc", bench.now) is None


def test_too_few_in_sync_commit_nothing_new() -> None:
    bench = LeaderHarness(isr="a", min_insync=2, known=6)
    assert bench.leader.advance() is True
    assert bench.leader.high_watermark == 6, "what is known to be committed is served"
    bench.append()
    assert bench.flush() == 6
    bench.hear("b", 11)
    assert bench.leader.isr_to_propose("abc", bench.now) == ["a", "b"]
    bench.leader.on_isr_committed(["a", "b"])
    bench.leader.advance()
    assert bench.leader.high_watermark == 11


def test_it_never_goes_back() -> None:
    bench = LeaderHarness(isr="a")
    bench.leader.advance()
    bench.append(3)
    assert bench.flush() == 13
    bench.leader.on_isr_committed(["a", "b"])
    bench.hear("b", 10)
    assert bench.leader.high_watermark == 13


def test_a_probe_goes_down_to_where_the_epochs_agree() -> None:
    bench = LeaderHarness()
    bench.hear("b", 0, status="behind", log_end=8, log_epoch=3, begun=-1)
    # Epoch 3 is not known here: the newest below it is 1, which ends at 10, beyond the follower's end.
    assert bench.sent[-1][1].base_offset == 8
    bench.hear("b", 0, status="diverged", log_end=4, log_epoch=1, begun=-1)
    message = bench.sent[-1][1]
    assert (message.probe, message.base_offset, message.prev_epoch) == (True, 4, 1)
    bench.hear("b", 0, status="diverged", log_end=2, log_epoch=-1, begun=-1)
    assert bench.sent[-1][1].at_log_start


def test_a_lost_acceptance_does_not_move_the_next_probe_below_what_the_follower_has() -> None:
    bench = LeaderHarness()
    bench.hear("b", 10, log_end=0)  # an answer that follows the acceptance
    bench.hear("b", 0, status="not_ready")
    bench.hear("b", 0, status="ready", session=-1)
    message = bench.sent[-1][1]
    assert (message.probe, message.base_offset) == (True, 10)


@pytest.mark.parametrize("status", ["not_ready", "full", "full_resync"])
def test_one_who_cannot_follow_is_tried_again_later(status: str) -> None:
    bench = LeaderHarness()
    bench.hear("b", 0, status=status)
    sent = len([node for node, _ in bench.sent if node == "b"])
    bench.leader.on_tick(bench.now + RETRY_MS - 1)
    assert len([node for node, _ in bench.sent if node == "b"]) == sent
    if status == "full_resync":
        bench.leader.on_tick(bench.now + 5000)
        assert not [m for node, m in bench.sent if node == "b" and m.full_resync], "not while it is in the ISR"
        bench.leader.on_isr_committed(["a", "c"])
    bench.leader.on_tick(bench.now + 9000)
    probes = [message for node, message in bench.sent if node == "b"][sent:]
    assert probes
    assert probes[-1].probe
    assert probes[-1].full_resync is (status == "full_resync")


def test_a_follower_that_is_ready_is_probed_at_once() -> None:
    """It says so when it takes up the leader epoch, which may be long before the leader would try again."""
    bench = LeaderHarness()
    bench.hear("b", 0, status="not_ready")
    assert bench.leader.followers["b"].state == "waiting"
    bench.sent.clear()
    bench.hear("b", 0, status="ready", session=-1)
    assert [(node, message.probe) for node, message in bench.sent] == [("b", True)]


def test_who_may_lead_next_discards_nothing_although_it_is_out_of_the_isr() -> None:
    bench = LeaderHarness(isr="a", min_insync=2)
    bench.leader.elr = ["b"]
    bench.hear("b", 0, status="full_resync")
    bench.leader.on_tick(bench.now + 5000)
    assert not any(message.full_resync for _, message in bench.sent)
    bench.leader.elr = []
    bench.leader.on_tick(bench.now + 9000)
    assert [message for node, message in bench.sent if node == "b"][-1].full_resync


def test_what_is_not_answered_is_asked_again_and_at_last_in_a_new_session() -> None:
    bench = LeaderHarness()
    bench.hear("b", 10)
    bench.now += 1
    bench.leader.set_time(bench.now)
    bench.append()
    bench.flush()
    session = bench.session("b")
    bench.leader.on_tick(bench.now + RESEND_MS)
    _, message = [item for item in bench.sent if item[0] == "b"][-1]
    assert (message.probe, message.base_offset, message.session) == (False, 11, session)
    bench.leader.on_tick(bench.now + bench.leader.settings.max_lag_ms - RETRY_MS)
    _, message = [item for item in bench.sent if item[0] == "b"][-1]
    assert (message.probe, message.base_offset) == (True, 10)
    assert bench.session("b") == session + 1


def test_a_stale_answer_shows_that_a_voter_is_alive_and_commits_nothing() -> None:
    bench = LeaderHarness(quorum=True)
    bench.append()
    bench.flush()
    bench.now += 500
    assert not bench.leader.heard_majority_since(bench.now)
    assert bench.hear("b", 11, session=bench.session("b") - 1) == -1
    assert bench.leader.heard_majority_since(bench.now)


def test_a_silent_follower_lags_only_once_the_leader_has_flushed() -> None:
    bench = LeaderHarness(isr="ab")
    bench.hear("b", 10)
    bench.append()
    session = bench.session("b")
    bench.leader.on_tick(bench.now + 3000)
    assert (bench.session("b"), bench.leader.isr_to_propose("b", bench.now + 3000)) == (session, None)
    bench.flush()
    bench.leader.on_tick(bench.now + 4100)
    assert (bench.session("b"), bench.leader.isr_to_propose("b", bench.now + 4100)) == (session + 1, ["a"])


def test_who_answers_late_is_asked_again_later_and_not_over_and_over() -> None:
    """With thousands of partitions every answer comes late: each to a session that had been given up would be none."""
    bench = LeaderHarness()
    for _ in range(3):
        bench.now += RESEND_MS
        bench.leader.on_tick(bench.now)
    session = bench.session("b")
    bench.now += 300
    bench.hear("b", 10, session=session - 3)
    bench.leader.on_tick(bench.now)
    asked = bench.session("b")
    bench.now += 1000
    bench.leader.on_tick(bench.now)
    assert bench.session("b") == asked, "the answer to this one is on its way"
    bench.hear("b", 10)
    bench.hear("c", 10)
    bench.append()
    bench.flush()
    bench.now += 5000
    bench.leader.on_tick(bench.now)
    assert bench.session("b") == asked + 1, "and in the end it is given up as well"


def test_who_answers_for_other_partitions_may_take_longer_to_begin_an_epoch() -> None:
    budget = FollowerLink()
    bench = LeaderHarness(budget=budget)
    budget.heard_at = bench.now + 1000
    assert bench.leader.isr_to_propose("bc", bench.now + 1500) is None
    assert bench.leader.isr_to_propose("bc", bench.now + 2500) == ["a"]


def test_a_read_for_an_earlier_session_or_epoch_is_not_sent() -> None:
    bench = LeaderHarness()
    bench.hear("b", 0, status="behind", log_end=4, log_epoch=1, begun=-1)
    bench.hear("b", 4, begun=-1)
    ((token, offset),) = bench.log.reads
    assert (offset, token.epoch) == (4, 5)
    sent = len(bench.sent)
    for stale in (msgspec.structs.replace(token, epoch=4), msgspec.structs.replace(token, session=0)):
        bench.leader.on_catch_up_read(ReadDone(stale, 4, 6, b"chunk"), bench.now)
    assert len(bench.sent) == sent
    bench.leader.on_catch_up_read(ReadDone(token, 4, 6, b"chunk"), bench.now)
    assert (bench.sent[-1][1].base_offset, bench.leader.followers["b"].next_offset) == (4, 6)


def test_a_follower_whose_log_ends_within_a_batch_is_asked_again() -> None:
    """No follower's does: whatever said so, no assertion here depends on it."""
    bench = LeaderHarness()
    bench.append_to(13)
    bench.hear("b", 10, log_end=11)
    follower = bench.leader.followers["b"]
    assert (follower.state, follower.next_offset) == ("waiting", 10)
    bench.leader.on_tick(bench.now + RETRY_MS)
    assert follower.state == "probing"

    bench.leader.uncommitted.clear()
    bench.log.written_offset = 13
    bench.hear("b", 10, log_end=11)
    ((token, offset),) = bench.log.reads
    assert offset == 11
    bench.leader.on_catch_up_read(ReadDone(token, 10, 13, b"chunk"), bench.now)
    assert (follower.state, follower.next_offset) == ("waiting", 10)


def test_a_newer_epoch_at_a_follower_deposes() -> None:
    bench = LeaderHarness()
    bench.hear("b", 0, status="stale", log_epoch=9)
    assert bench.leader.newer_epoch == 9


def test_who_comes_back_in_the_same_start_is_spoken_to_in_later_sessions() -> None:
    bench = LeaderHarness()
    before = bench.leader.followers["b"].session
    bench.leader.set_followers({"c": 1}, bench.now)
    bench.sent.clear()
    bench.leader.set_followers({"b": 1, "c": 1}, bench.now)
    assert [message.session > before for node, message in bench.sent if node == "b"] == [True]


# Whether it leads still ---


def asked(bench: LeaderHarness) -> int:
    """A leader with everyone in its epoch asks whether they still follow: the number that has to be confirmed."""
    for node in "bc":
        bench.hear(node, 10)
    bench.sent.clear()
    return bench.leader.start_read_round(bench.now)


def test_it_is_confirmed_once_every_other_in_sync_replica_has_said_so() -> None:
    bench = LeaderHarness()
    number = asked(bench)
    assert [(node, message.read_round) for node, message in bench.sent] == [("b", number), ("c", number)]
    assert bench.leader.confirmed_read_round < number
    bench.hear("b", 10, read_round=number)
    assert bench.leader.confirmed_read_round < number, "c may have been appointed, and has not answered"
    bench.hear("c", 10, read_round=number - 1)
    assert bench.leader.confirmed_read_round < number, "an answer to an earlier question"
    bench.hear("c", 10, read_round=number)
    assert bench.leader.confirmed_read_round == number
    assert bench.leader.start_read_round(bench.now) > bench.leader.confirmed_read_round, "each question is a new one"


def test_what_confirms_nothing() -> None:
    """Answers out of another session, of an earlier start, or to another epoch's leader."""
    bench = LeaderHarness()
    number = asked(bench)
    bench.hear("b", 10, read_round=number)
    bench.hear("c", 10, read_round=number, session=bench.session("c") - 1)
    assert bench.leader.confirmed_read_round < number
    for incarnation, epoch in ((7, 5), (1, 4), (1, 6)):
        answer = AppendEntriesReply(
            topic_id="t", epoch=epoch, session=bench.session("c"), written=10, flushed=10, durable_epoch=5,
            log_end=10, read_round=number,
        )  # fmt: skip
        bench.leader.on_append_entries_reply("c", incarnation, answer, bench.now)
        assert bench.leader.confirmed_read_round < number


def test_an_answer_to_what_was_never_asked_confirms_nothing() -> None:
    bench = LeaderHarness()
    number = asked(bench)
    for node in "bc":
        bench.hear(node, 10, read_round=number + 1)
    assert bench.leader.start_read_round(bench.now) == number + 1
    assert bench.leader.confirmed_read_round < number


def test_a_follower_in_a_new_start_has_confirmed_nothing() -> None:
    bench = LeaderHarness()
    number = asked(bench)
    for node in "bc":
        bench.hear(node, 10, read_round=number)
    assert bench.leader.confirmed_read_round == number
    bench.leader.set_followers({"b": 1, "c": 2}, bench.now)
    assert bench.leader.confirmed_read_round < number


def test_an_in_sync_replica_that_is_not_sent_to_confirms_nothing() -> None:
    """It is down, as far as is known here, and in sync all the same: it may be up, and lead."""
    bench = LeaderHarness()
    bench.leader.set_followers({"b": 1}, bench.now)
    number = bench.leader.start_read_round(bench.now)
    bench.hear("b", 10, read_round=number)
    assert bench.leader.confirmed_read_round == -1


def test_who_is_not_in_sync_is_neither_asked_nor_waited_for() -> None:
    bench = LeaderHarness(isr="ab")
    number = asked(bench)
    assert [node for node, _ in bench.sent] == ["b"]
    bench.hear("b", 10, read_round=number)
    assert bench.leader.confirmed_read_round == number


def test_one_who_is_about_to_be_in_sync_is_asked_too() -> None:
    bench = LeaderHarness(isr="ab")
    for node in "bc":
        bench.hear(node, 10)
    assert bench.leader.isr_to_propose("abc", bench.now) == ["a", "b", "c"]
    number = bench.leader.start_read_round(bench.now)
    bench.hear("b", 10, read_round=number)
    assert bench.leader.confirmed_read_round < number
    bench.hear("c", 10, read_round=number)
    assert bench.leader.confirmed_read_round == number


def test_who_is_alone_in_sync_is_confirmed_at_once() -> None:
    bench = LeaderHarness(isr="a")
    number = bench.leader.start_read_round(bench.now)
    assert bench.leader.confirmed_read_round == number


def test_no_tombstone_goes_while_somebody_copies() -> None:
    """Whoever is up and follows has what is below the offset; who is not heard may have nothing."""
    bench = LeaderHarness()
    assert bench.leader.everyone_has_below == 0
    bench.hear("b", 10)
    assert bench.leader.everyone_has_below == 0
    bench.hear("c", 4, log_end=4)
    assert bench.leader.everyone_has_below == 4
    bench.leader.set_followers({"b": 1}, bench.now)
    assert bench.leader.everyone_has_below == 10
    bench.leader.set_followers({}, bench.now)
    assert bench.leader.everyone_has_below > 1 << 60


def test_partitions_that_wait_for_room_go_on_as_soon_as_another_has_caught_up() -> None:
    """Not at the next tick each: there are hundreds of them when a node comes back."""
    budget = FollowerLink()
    benches = [LeaderHarness(budget=budget) for _ in range(20)]
    for bench in benches:
        bench.hear("b", 5, begun=-1)
    waiting, caught_up = list(benches), []
    while waiting:
        reading = [bench for bench in waiting if bench.log.reads]
        assert 1 <= len(reading) <= 2
        for bench in reading:
            ((token, offset),) = bench.log.reads
            bench.log.reads.clear()
            bench.leader.on_catch_up_read(ReadDone(token, offset, 10, bytes(100), None), bench.now)
            bench.hear("b", 10, begun=-1)
            waiting.remove(bench)
            caught_up.append(bench)
            budget.wake_waiting(bench.now)
    assert caught_up == benches, "in turn"
    assert (sum(budget.copies.values()), budget.in_flight) == (0, 0)


@pytest.mark.parametrize(
    ("isr", "end", "passes"),
    [("ac", 5, False), ("ac", 9, True), ("a", 5, True), ("abc", 5, True)],
    ids=["large", "small", "below min_insync", "in sync"],
)
def test_small_and_urgent_copies_pass_a_move(isr, end, passes) -> None:
    link = FollowerLink()
    link.copies_yield = True
    for _ in range(3):
        LeaderHarness(budget=link, isr="ac").hear("b", 0, begun=-1)
    bench = LeaderHarness(budget=link, isr=isr, min_insync=2)
    bench.hear("b", end, begun=-1)
    assert bool(bench.log.reads) == passes


@pytest.mark.parametrize("queue", ["bulk", "small_copy", "urgent_copy", "copy"])
def test_who_has_something_on_its_way_lets_others_go_first(queue) -> None:
    link, sent = FollowerLink(), []

    class Waits:
        def __init__(self, name, appends):
            self.name, self.appends = name, appends

        def on_link_free(self, node, now):
            while self.appends and link.admit(self, node, now, queue):
                self.appends -= 1
                sent.append(self.name)
                link.on_sent(append)

    append = Append(0, WINDOW_MIN // 2, 0, True, None if queue == "bulk" else queue)
    large = Waits("large", 5)
    for waiter in large, Waits("small", 1), Waits("other", 1):
        waiter.on_link_free("b", 0)
    for count in range(2, 7):
        link.forget(append)
        large.on_link_free("b", 0)
        assert len(sent) == count, "nobody jumps the queue"
        link.wake_waiting(0)
    assert sent == ["large", "large", "large", "small", "other", "large", "large"]


NEXT: Any = SimpleNamespace(base_offset=10, span=1, next_offset=11)


def test_a_batch_is_sent_at_once_to_followers_that_have_all_before_it_and_only_once() -> None:
    bench = LeaderHarness()
    bench.hear("b", 10)  # c has not answered its probe
    bench.sent.clear()
    bench.leader.append(b"batch", NEXT)
    ahead = list(bench.sent)
    bench.leader.on_tick(bench.now)
    assert [(node, message.base_offset) for node, message in ahead] == [("b", 10)]
    assert bench.sent == ahead


def only_replica(*, isr: str = "a", min_insync: int = 1, flushed: bool = False) -> LeaderHarness:
    bench = LeaderHarness(isr="a")
    bench.leader.set_followers({}, bench.now)
    assert bench.flush() == 10
    bench.leader.on_isr_committed(list(isr))
    bench.leader.settings = msgspec.structs.replace(bench.leader.settings, min_insync=min_insync, flushed=flushed)
    return bench


def test_the_only_replica_commits_ahead() -> None:
    leader = only_replica().leader
    assert leader.commit_ahead(NEXT)
    assert leader.high_watermark == 11


@pytest.mark.parametrize("why", [{"isr": "ab"}, {"min_insync": 2}, {"flushed": True}], ids=str)
def test_nothing_is_committed_ahead_that_a_write_does_not_commit(why: dict[str, Any]) -> None:
    leader = only_replica(**why).leader
    assert not leader.commit_ahead(NEXT)
    assert leader.high_watermark == 10


def test_nothing_is_committed_ahead_of_an_uncommitted_batch_or_of_a_follower() -> None:
    behind, followed = only_replica(), only_replica()
    behind.append()
    followed.leader.set_followers({"b": 1}, followed.now)
    assert not behind.leader.commit_ahead(NEXT)
    assert not followed.leader.commit_ahead(NEXT)


def test_nothing_is_committed_ahead_of_a_batch_that_is_not_pushed_yet() -> None:
    bench, following = only_replica(), SimpleNamespace(base_offset=11, span=1)
    bench.append()
    assert bench.flush() == 11
    assert not bench.leader.commit_ahead(following)
    bench.leader.take_committed_batches()
    assert bench.leader.commit_ahead(following)


@pytest.mark.parametrize(
    ("size", "count", "frames"), [(200, 300, [1]), (200, 400, [1, 1]), (2000, 70, [64, 1]), (400_000, 3, [2, 1])]
)
def test_the_batches_of_a_turn_go_to_a_follower_together(size: int, count: int, frames: list[int]) -> None:
    fast_link, earlier = FollowerLink(), Append(0, 1 << 20, 0, True, None)
    fast_link.on_sent(earlier)
    fast_link.on_arrived(earlier, 1)
    bench, sent = LeaderHarness(budget=fast_link), []
    bench.hear("b", 10)
    bench.leader._send = lambda _node, _message, batches, _is_bulk: sent.append(batches)
    bench.log.append_all = lambda batches, _: setattr(bench.log, "end_offset", 10 + len(batches))
    batches = [(b"%d" % number).ljust(size) for number in range(count)]
    bench.leader.append_all(batches, [SimpleNamespace(base_offset=10 + number) for number in range(count)])
    assert list(map(len, sent)) == frames
    assert b"".join(frame for message in sent for frame in message) == b"".join(batches)
    bench.hear("c", 10)
    bench.flush()
    for node in "bc":
        bench.hear(node, 12)
    assert bench.leader.take_committed_batches() == [(10, batches[0]), (11, batches[1])], "each commits by itself"
