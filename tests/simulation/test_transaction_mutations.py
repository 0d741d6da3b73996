"""Mistakes that other systems have made with transactions, each made in the running code: a rule has to notice."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

import pytest
from msgspec.structs import replace
from simulation import test_transaction_faults as scenes
from simulation.run import simulate

from zbroker.client.consumer.transaction_input import TransactionInput
from zbroker.client.producer.transaction_manager import TransactionManager
from zbroker.core.broker.coordinator.group_shard import GroupShard
from zbroker.core.broker.coordinator.replicated_state import ReplicatedState
from zbroker.core.broker.coordinator.transaction_service import TransactionService
from zbroker.core.broker.coordinator.transaction_shard import TransactionShard
from zbroker.core.broker.partitions.push_publisher import PushPublisher
from zbroker.core.broker.requests import fetch_handler, transaction_markers, transactional_produce
from zbroker.core.groups import pending_offsets
from zbroker.core.log import read_requests
from zbroker.core.log.cleaner.compaction import Compaction
from zbroker.core.log.log import Log
from zbroker.core.log.outcomes import Outcomes
from zbroker.core.log.producer_state import ProducerStates
from zbroker.core.log.retention import Retention
from zbroker.core.transactions.coordinator import TransactionCoordinator
from zbroker.protocol.batch import read_header
from zbroker.protocol.peer_messages import FindOutcomes
from zbroker.testing.simulator.errors import InvariantViolated

Patch = pytest.MonkeyPatch


def wrap(patch: Patch, owner: Any, name: str, mistaken: Callable[..., Any]) -> None:
    """Replaces a function by one that is given the real one before its arguments."""
    real = getattr(owner, name)
    patch.setattr(owner, name, lambda *args, **more: mistaken(real, *args, **more))


# Reading ---


def read_up_to_the_high_watermark(patch: Patch) -> None:
    patch.setattr(Log, "last_stable_offset", lambda _self, high_watermark: high_watermark)


def keep_a_stale_stable_offset(patch: Patch) -> None:
    seen: dict[ProducerStates, int] = {}

    def first_unstable(real: Any, self: ProducerStates, high_watermark: int) -> int:
        first = real(self, high_watermark)
        return seen.get(self, first) if first == high_watermark else seen.setdefault(self, first)

    wrap(patch, ProducerStates, "first_unstable", first_unstable)


def show_aborted_records(patch: Patch) -> None:
    wrap(patch, Outcomes, "find_marker", lambda real, *args: replace(real(*args), commit=True))


def hide_committed_records(patch: Patch) -> None:
    """Those of a producer that has once aborted."""
    aborted = set()

    def find_marker(real: Any, *args: Any) -> Any:
        marker = real(*args)
        aborted.update(() if marker.commit else [marker.producer_id])
        return replace(marker, commit=marker.producer_id not in aborted)

    wrap(patch, Outcomes, "find_marker", find_marker)


def push_beyond_the_stable_offset(patch: Patch) -> None:
    def hold_back(real: Any, self: PushPublisher, replica: Any, batches: Any) -> Any:
        real(self, replica, ())
        return [batch for batch in batches if batch is None or not read_header(batch).is_transactional]

    wrap(patch, PushPublisher, "_hold_back", hold_back)


def find_aborted_records_by_time(patch: Patch) -> None:
    wrap(patch, read_requests.FindOffset, "run", lambda real, self, files: real(replace(self, isolation=None), files))


def let_a_stream_app_take_the_stable_offset_for_the_end(patch: Patch) -> None:
    def reply(real: Any, partition: Any, respond: Any, offset: int, *more: Any, **named: Any) -> None:
        real(partition, respond, min(offset, partition.last_stable_offset), *more, **named)

    wrap(patch, fetch_handler, "_reply_offset", reply)


def save_no_open_transactions(patch: Patch) -> None:
    wrap(patch, ProducerStates, "snapshot", lambda real, *args: replace(real(*args), transactions={}))


def compact_by_aborted_keys(patch: Patch) -> None:
    def build(real: Any, self: Compaction, files: Any) -> Any:
        decided = self._decided_batches
        self._decided_batches = lambda *args: ((batch, header, False) for batch, header, _ in decided(*args))
        yield from real(self, files)
        del self._decided_batches

    wrap(patch, Compaction, "_build_offset_map", build)


def compact_aborted_records_into_plain_ones(patch: Patch) -> None:
    wrap(patch, Compaction, "_write_remaining", lambda real, *args, is_aborted: real(*args, is_aborted=False))


def expire_what_is_open(patch: Patch) -> None:
    wrap(patch, Retention, "next_move", lambda real, *args: real(*args[:4]))


# Late messages ---


def ask_no_coordinator(patch: Patch) -> None:
    def check(self: TransactionService, *args: Any) -> None:
        *_, on_answer, now = args
        on_answer(1 << 62, now, self._wall(now))

    patch.setattr(TransactionService, "check", check)


def trust_an_overtaken_answer(patch: Patch) -> None:
    patch.setattr(transactional_produce, "_refusal", lambda *_: None)


def trust_an_overtaken_answer_about_an_offset(patch: Patch) -> None:
    def apply_marker(real: Any, self: GroupShard, *args: Any, **more: Any) -> None:
        real(self, *args, **more)
        for markers in self._questions.values():
            markers.clear()

    wrap(patch, GroupShard, "apply_marker", apply_marker)


def keep_the_epoch_at_an_end(patch: Patch) -> None:
    wrap(
        patch,
        TransactionCoordinator,
        "end",
        lambda real, self, asked, **more: real(self, replace(asked, keep_epoch=True), **more),
    )


def append_every_copy_of_a_marker(patch: Patch) -> None:
    def append(real: Any, partition: Any, marker: Any, *more: Any) -> None:
        state = partition.log.producers.transactions.get(marker.producer_id)
        real(partition, marker._replace(decision=max(marker.decision, state.decision + 1 if state else 0)), *more)

    wrap(patch, transaction_markers, "append_marker", append)


# Nodes that fail ---


def _hurry(patch: Patch, *, markers: bool) -> None:
    def propose(real: Any, self: ReplicatedState, decisions: Any, wall: int) -> None:
        records, answers = decisions
        is_own = isinstance(self.machine, TransactionShard)
        early = [each for each in answers if is_own and (each[1] is None) == markers]
        real(self, (records, [each for each in answers if each not in early]), wall)
        for answer in early:
            self._respond(*answer)

    wrap(patch, ReplicatedState, "propose", propose)


def answer_before_the_decision_is_committed(patch: Patch) -> None:
    _hurry(patch, markers=False)


def send_markers_before_the_decision_is_committed(patch: Patch) -> None:
    _hurry(patch, markers=True)


def send_no_markers_after_a_fail_over(patch: Patch) -> None:
    def begin(real: Any, self: TransactionCoordinator, *args: Any, **more: Any) -> None:
        real(self, *args, **more)
        self.decided = []

    wrap(patch, TransactionCoordinator, "__init__", begin)


def confirm_an_uncommitted_marker(patch: Patch) -> None:
    def append(real: Any, partition: Any, marker: Any, on_done: Any, *more: Any) -> None:
        real(partition, marker, lambda _: None, *more)
        on_done(None)

    wrap(patch, transaction_markers, "append_marker", append)


def flush_as_the_topic_says(patch: Patch) -> None:
    def remember(real: Any, self: ProducerStates, header: Any) -> None:
        real(self, header)
        self.transactional_end = 0

    wrap(patch, ProducerStates, "_remember", remember)


def sweep_before_all_have_answered(patch: Patch) -> None:
    def ask(real: Any, self: TransactionService, number: int, question: Any, on_answer: Any, now: int) -> None:
        real(self, number, question, on_answer, now)
        if isinstance(question, FindOutcomes):
            on_answer({}, now)

    wrap(patch, TransactionService, "ask", ask)


# Producers that fail ---


def never_time_out(patch: Patch) -> None:
    patch.setattr(TransactionCoordinator, "on_tick", lambda _self: None)


def keep_the_epoch_for_a_successor(patch: Patch) -> None:
    def next_epoch(real: Any, self: TransactionCoordinator, old: Any, cause: str) -> Any:
        return old if cause == "init" and old.producer[1] >= 0 else real(self, old, cause)

    wrap(patch, TransactionCoordinator, "_next_epoch", next_epoch)


def let_a_zombie_register_again(patch: Patch) -> None:
    def init(real: Any, self: TransactionCoordinator, asked: Any, **options: Any) -> Any:
        return real(self, replace(asked, producer_id=-1), **options)

    wrap(patch, TransactionCoordinator, "init", init)


def call_an_unknown_outcome_an_abort(patch: Patch) -> None:
    def on_ended(real: Any, self: TransactionManager, *args: Any) -> None:
        current = self.line[0]
        real(self, *args)
        current.answer = None if current.answer == "unknown" else current.answer

    wrap(patch, TransactionManager, "_on_ended", on_ended)


def commit_with_a_batch_under_way(patch: Patch) -> None:
    def step(real: Any, self: TransactionManager, now: float, *, is_flushed: bool, **more: Any) -> Any:
        more["partitions"] = min(more["partitions"], 1)  # or the coordinator would notice the missing partition
        return real(self, now, is_flushed=is_flushed or bool(self.current and self.current.wants_commit), **more)

    wrap(patch, TransactionManager, "step", step)


# Offsets ---


def commit_offsets_at_once(patch: Patch) -> None:
    patch.setattr(pending_offsets, "hold", lambda _group, records, *_: records)


def commit_the_offsets_of_an_abort(patch: Patch) -> None:
    wrap(patch, pending_offsets, "end", lambda real, group, marker, at: real(group, marker._replace(commit=True), at))


def tell_an_offset_that_is_about_to_change(patch: Patch) -> None:
    patch.setattr(pending_offsets, "check_stable", lambda *_: None)


READERS = scenes.test_readers_get_what_is_committed_from_every_offset_and_by_push
COMPACTION = scenes.test_compaction_lets_no_aborted_record_replace_a_committed_one
DEAD_DECISION = scenes.test_a_decision_that_dies_with_its_coordinator_was_told_to_nobody
ZOMBIE = partial(scenes.test_a_zombie_neither_commits_nor_fences_its_successor, is_open=False)
OFFSETS = scenes.test_an_offset_counts_with_its_results_and_is_not_told_before
MISTAKES: list[tuple[Callable[[Patch], None], str, Callable[[], None]]] = [
    (read_up_to_the_high_watermark, "stable", READERS),
    (keep_a_stale_stable_offset, "stable", READERS),
    (show_aborted_records, "reads", READERS),
    (hide_committed_records, "reads", READERS),
    (push_beyond_the_stable_offset, "reads", READERS),
    (find_aborted_records_by_time, "reads", READERS),
    (let_a_stream_app_take_the_stable_offset_for_the_end, "reads", READERS),
    (save_no_open_transactions, "stable", scenes.test_an_open_transaction_holds_readers_back_after_a_restart),
    (compact_by_aborted_keys, "reads", COMPACTION),
    (compact_aborted_records_into_plain_ones, "reads", COMPACTION),
    (expire_what_is_open, "retention", scenes.test_nothing_expires_before_it_can_be_read),
    (ask_no_coordinator, "ends", scenes.test_a_batch_behind_its_marker_opens_nothing),
    (trust_an_overtaken_answer, "ends", scenes.test_a_marker_that_overtakes_the_coordinators_answer_voids_it),
    (
        trust_an_overtaken_answer_about_an_offset,
        "ends",
        scenes.test_a_marker_that_overtakes_the_answer_about_an_offset_voids_it,
    ),
    (keep_the_epoch_at_an_end, "atomic", scenes.test_a_late_commit_does_not_end_the_next_transaction),
    (append_every_copy_of_a_marker, "atomic", scenes.test_a_late_copy_of_a_marker_does_not_end_the_next_transaction),
    (answer_before_the_decision_is_committed, "atomic", DEAD_DECISION),
    (send_markers_before_the_decision_is_committed, "atomic", DEAD_DECISION),
    (send_no_markers_after_a_fail_over, "ends", scenes.test_a_new_coordinator_sends_the_markers_that_are_missing),
    (confirm_an_uncommitted_marker, "ends", scenes.test_a_marker_that_dies_with_its_leader_is_sent_to_the_next),
    (flush_as_the_topic_says, "durable", scenes.test_a_commit_outlives_a_power_loss_of_all_whatever_fsync_says),
    (sweep_before_all_have_answered, "atomic", scenes.test_a_sweep_spares_a_transaction_whose_coordinator_is_silent),
    (never_time_out, "ends", scenes.test_a_timeout_ends_what_a_producer_has_left_open),
    (keep_the_epoch_for_a_successor, "fenced", ZOMBIE),
    (let_a_zombie_register_again, "fenced", ZOMBIE),
    (call_an_unknown_outcome_an_abort, "atomic", scenes.test_a_commit_whose_answer_is_lost_is_never_called_an_abort),
    (commit_with_a_batch_under_way, "atomic", scenes.test_a_commit_waits_for_a_batch_whose_leader_is_out_of_reach),
    (commit_offsets_at_once, "atomic", OFFSETS),
    (commit_the_offsets_of_an_abort, "atomic", OFFSETS),
    (tell_an_offset_that_is_about_to_change, "offsets", OFFSETS),
]  # fmt: skip
"""Each with the rule that it breaks, and a script that meets it."""


@pytest.mark.slow
@pytest.mark.parametrize(("mistake", "rule", "script"), MISTAKES, ids=[each[0].__name__ for each in MISTAKES])
@pytest.mark.long
def test_a_mistake_is_noticed(monkeypatch: Patch, mistake, rule: str, script) -> None:
    mistake(monkeypatch)
    with pytest.raises(InvariantViolated, match=f"^transaction-{rule}"):
        script()


# The loop ---


def admit_any_records(patch: Patch) -> None:
    def check(real: Any, self: TransactionInput, claim: Any) -> None:
        if not all(map(self._subscription.get_owned, claim.records)):
            real(self, claim)

    wrap(patch, TransactionInput, "_check_records", check)


def take_an_unknown_outcome_for_an_abort(patch: Patch) -> None:
    def on_end(real: Any, self: TransactionInput, claim: Any, outcome: str, **more: Any) -> None:
        real(self, claim, outcome.replace("unknown", "aborted"), **more)

    wrap(patch, TransactionInput, "on_end", on_end)


@pytest.mark.soak
@pytest.mark.parametrize("mistake", [admit_any_records, take_an_unknown_outcome_for_an_abort])
def test_a_mistake_in_the_loop_is_noticed_within_a_few_seeds(monkeypatch: Patch, mistake) -> None:
    mistake(monkeypatch)
    runs = (simulate(seed, "calm", transactions=True, queues=False, group=False) for seed in range(30))
    assert any("transaction-offsets: pipeline" in problem for run in runs for problem in run.problems)
