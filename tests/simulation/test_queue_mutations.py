"""Classic mistakes of queues, each made in the running coordinator or worker: the rule for it has to notice."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from typing import Any

import msgspec
import pytest
from simulation import test_queue_faults as faults
from simulation import test_queue_retention as retention
from simulation.run import simulate

from zbroker.client.worker.worker_loop import WorkerLoop
from zbroker.core.broker.coordinator.copy_traces import CopyTraces
from zbroker.core.broker.coordinator.queue_shard import QueueShard
from zbroker.core.broker.coordinator.replicated_state import ReplicatedState
from zbroker.core.queues import coordinator, dispatch, operations, purges
from zbroker.core.queues.coordinator import QueueCoordinator
from zbroker.core.queues.copies import Copies
from zbroker.core.queues.discards import Discards
from zbroker.core.queues.jobs import PartitionJobs
from zbroker.core.queues.reader import Reader, Source
from zbroker.core.queues.records import BY_RUN_TIME
from zbroker.core.queues.workers import Workers
from zbroker.protocol.messages import ListOffsetsReply
from zbroker.testing.simulator.errors import InvariantViolated

Patch = pytest.MonkeyPatch


def forget_leases_at_a_fail_over(patch: Patch) -> None:
    """A new coordinator takes their jobs from all workers."""
    real = Workers.load

    def load(self: Workers, stored: Any) -> Any:
        yield from real(self, stored)
        for worker in list(self.by_id.values()):
            self.remove(worker, "")

    patch.setattr(Workers, "load", load)


def store_no_acks(patch: Patch) -> None:
    """A worker's record is written when it gets jobs, and not when it finishes them."""
    real = Workers.settle

    def settle(self: Workers, worker: Any, request: Any) -> Any:
        lost = real(self, worker, request)
        if not (request.retry or request.reject):
            self._changed = {each: None for each in self._changed if each[0] is not worker}
        return lost

    patch.setattr(Workers, "settle", settle)


def answer_before_the_commit(patch: Patch) -> None:
    """Leases and outcomes are answered as soon as they are appended."""
    real = ReplicatedState.propose

    def propose(self: ReplicatedState, decisions: Any, wall: int) -> None:
        records, answers = decisions
        if not isinstance(self.machine, QueueShard):
            return real(self, decisions, wall)
        for answer in answers:
            self._respond(*answer)
        return real(self, (records, ()), wall)

    patch.setattr(ReplicatedState, "propose", propose)


def store_no_leases(patch: Patch) -> None:
    """Only the cursor says that a job was handed out."""
    patch.setattr(Workers, "write", lambda self, _records: self._changed.clear())


def renew_only_with_new_jobs(patch: Patch) -> None:
    """A lease is a time-out: a long job runs twice."""
    real = Workers.hear

    def hear(self: Workers, request: Any) -> Any:
        before = getattr(self.by_id.get(request.worker_id), "deadline", None)
        worker = real(self, request)
        if before is not None and request.holding:
            worker.deadline = before
        return worker

    patch.setattr(Workers, "hear", hear)


def trust_a_lease_for_ever(patch: Patch) -> None:
    """A worker that hears nothing does not doubt that it has its jobs."""
    patch.setattr(WorkerLoop, "is_overdue", lambda _self: False)


def take_late_requests(patch: Patch) -> None:
    """A request that was overtaken releases what newer ones have got."""
    real = Workers.hear
    patch.setattr(Workers, "hear", lambda self, request: real(self, _renumbered(self, request)))


def _renumbered(workers: Workers, request: Any) -> Any:
    known = workers.by_id.get(request.worker_id)
    return request if known is None else msgspec.structs.replace(request, number=known.number + 1)


def count_a_release(patch: Patch) -> None:
    """A job that is given back has used an attempt."""
    patch.setattr(
        Workers, "_release", lambda self, lease, delay=0: self._fail(lease, "release", delay, "", is_suspect=False)
    )


def release_at_once(patch: Patch) -> None:
    """A release has no delay."""
    real = Workers._release
    patch.setattr(Workers, "_release", lambda self, lease, _delay=0: real(self, lease))


def run_discarded_jobs(patch: Patch) -> None:
    """A waiting job that was discarded is handed out all the same."""
    patch.setattr(Discards, "has", lambda *_: False)


def retry_at_once(patch: Patch) -> None:
    """There is no back-off."""
    real = Workers._fail
    patch.setattr(
        Workers,
        "_fail",
        lambda self, lease, outcome, delay, error, **more: real(self, lease, outcome, delay or 0, error, **more),
    )


def ignore_delays(patch: Patch) -> None:
    """A delay is over when the job is looked at."""
    real = dispatch._due_time

    def due_time(*args: Any) -> tuple[int, int]:
        kind, due = real(*args)
        return kind, 0 if kind == BY_RUN_TIME else due

    patch.setattr(dispatch, "_due_time", due_time)


def let_a_retry_free_its_key(patch: Patch) -> None:
    """Later jobs of a key overtake one that waits for its next attempt."""
    real = PartitionJobs.set_aside

    def set_aside(self: PartitionJobs, offset: int, flags: int, attempts: int, due: int, key: int) -> None:
        real(self, offset, flags, attempts, due, 0 if attempts else key)
        if attempts and key:
            self._leave_key(key, offset)
            self._offer_key(key)

    patch.setattr(PartitionJobs, "set_aside", set_aside)


def hold_only_from_the_cursor(patch: Patch) -> None:
    """Retention waits for the cursor, and not for the jobs that are set aside before it."""
    real = operations.floors

    def floors(queue: QueueCoordinator) -> Any:
        with pytest.MonkeyPatch.context() as inner:
            inner.setattr(PartitionJobs, "first_uncopied", lambda *_: 1 << 62)
            return real(queue)

    patch.setattr(operations, "floors", floors)


def tell_floors_before_the_commit(patch: Patch) -> None:
    """Retention passes a job whose copy is only appended."""
    real = QueueShard.reports

    def reports(self: QueueShard) -> Any:
        for report in real(self):
            report.floors = operations.floors(self.coordinators[report.queue_id])
            yield report

    patch.setattr(QueueShard, "reports", reports)


def store_no_copies(patch: Patch) -> None:
    """A copy exists only in the coordinator's memory."""
    patch.setattr(Copies, "write_new", lambda *_: None)


def lose_copied_jobs_with_their_records(patch: Patch) -> None:
    """A job below the log's start is lost, although it has a copy."""
    real = Reader._on_fetched

    def on_fetched(self: Reader, read: Any, request: Any, reply: Any, data: Any) -> None:
        for offset in [each for each in read.source.copies.offsets() if each < reply.log_start_offset]:
            if offset not in read.source.leases:
                read.source.finish(offset)
        real(self, read, request, reply, data)

    patch.setattr(Reader, "_on_fetched", on_fetched)


def drop_a_copy_with_its_lease(patch: Patch) -> None:
    """A job that is handed out needs its copy no more."""
    real = PartitionJobs.lease

    def lease(self: PartitionJobs, lease: Any, worker: Any) -> None:
        real(self, lease, worker)
        self.copies.remove(lease.offset)
        self._copied_below = 0

    patch.setattr(PartitionJobs, "lease", lease)


def keep_copies_of_finished_jobs(patch: Patch) -> None:
    """A copy gets no tombstone."""
    patch.setattr(Copies, "write_removed", lambda self, *_: self._changed.clear())


def erase_no_copies(patch: Patch) -> None:
    """An erasure reaches only the log."""
    patch.setattr(Copies, "is_erased", lambda *_: False)


def compact_before_the_tombstones(patch: Patch) -> None:
    """`__queues` is compacted as soon as an erasure is known, while the search for its copies takes a while."""
    real, search = CopyTraces.after_erasures, coordinator.erase_copies

    def erase_slowly(source: Source) -> Any:
        until = source.ledger.moment.now + 5000
        while source.ledger.moment.now < until:
            source.ledger.budget = 0
            yield
        yield from search(source)

    patch.setattr(coordinator, "erase_copies", erase_slowly)
    patch.setattr(QueueCoordinator, "is_busy", False)
    patch.setattr(CopyTraces, "after_erasures", lambda self, topics, _queues: real(self, topics, ()))


def end_an_erasure_without_the_copies(patch: Patch) -> None:
    """A node has finished an erasure once the topic's own files are clean."""
    patch.setattr(QueueShard, "unerased", lambda _self: ())


def lose_jobs_in_silence(patch: Patch) -> None:
    """Jobs whose records are deleted are not counted."""
    patch.setattr(Source, "count_lost", lambda *_: None)


def keep_the_cursor_after_a_divergence(patch: Patch) -> None:
    """New records at the offsets of lost ones are taken for finished."""
    real = Reader._send
    patch.setattr(
        Reader,
        "_send",
        lambda self, source, kind, offset=0, _epoch=-1, *more: real(self, source, kind, offset, -1, *more),
    )
    patch.setattr(Reader, "_on_diverged", lambda *_: None)


def overlook_delayed_jobs(patch: Patch) -> None:
    """A queue is empty when no job can run now."""
    real = QueueCoordinator._look_for_empty

    def look_for_empty(self: QueueCoordinator) -> None:
        counts = {source: source.aside for source in self.sources.values()}
        for source in counts:
            source.aside = source.dead + source.waiting
        real(self)
        for source, count in counts.items():
            source.aside = count

    patch.setattr(QueueCoordinator, "_look_for_empty", look_for_empty)


def purge_again_for_a_late_copy(patch: Patch) -> None:
    """A purge goes to where the partitions end when a request arrives."""
    real = purges._redeem

    def redeem(queue: QueueCoordinator, requester: Any, begun: Any) -> Any:
        for source in queue.sources.values():
            if source.cursor is not None:
                begun.ends[source] = ListOffsetsReply(offset=source.end, leader_epoch=source.leader[1])
        yield from real(queue, requester, begun)

    patch.setattr(purges, "_redeem", redeem)


def purge_only_pages(patch: Patch) -> None:
    """A purge leaves the jobs that the cursor has not reached."""
    patch.setattr(PartitionJobs, "jump", lambda *_: None)


MISTAKES: list[tuple[Callable[[Patch], None], str, str, int, int]] = [
    (store_no_acks, "queue-once", "process", 1, 0),
    (renew_only_with_new_jobs, "queue-(once|exclusive)", "calm", 1, 1),
    (count_a_release, "queue-attempts", "calm", 1, 0),
    (release_at_once, "queue-timely", "calm", 1, 0),
    (run_discarded_jobs, "queue-once", "calm", 1, 0),
    (retry_at_once, "queue-timely", "calm", 1, 6),
    (ignore_delays, "queue-timely", "calm", 1, 0),
    (let_a_retry_free_its_key, "queue-order", "calm", 1, 0),
    (lose_jobs_in_silence, "queue-complete", "calm", 1, 2),
    (keep_the_cursor_after_a_divergence, "queue-complete", "dark", 1, 1),
    (overlook_delayed_jobs, "queue-complete", "calm", 1, 0),
    (purge_again_for_a_late_copy, "queue-purge", "calm", 1, 0),
    (purge_only_pages, "queue-purge", "calm", 1, 0),
    (store_no_copies, "queue-holds", "calm", 1, 10),
    (lose_copied_jobs_with_their_records, "queue-complete", "calm", 1, 10),
    (drop_a_copy_with_its_lease, "queue-(complete|holds)", "calm", 1, 10),
    (keep_copies_of_finished_jobs, "queue-holds", "calm", 1, 10),
]
"""Each with the rule that it breaks, a profile and the nodes that meet it, and the seed to begin with."""
RARE: list[tuple[Callable[[Patch], None], str, Callable[[], None]]] = [
    (forget_leases_at_a_fail_over, "queue-(once|exclusive)", faults.test_a_long_job_runs_once_through_fail_overs),
    (store_no_leases, "queue-once", faults.test_a_long_job_runs_once_through_fail_overs),
    (answer_before_the_commit, "queue-once", faults.test_a_coordinator_that_is_cut_off_confirms_no_ack),
    (purge_only_pages, "queue-purge", faults.test_a_purge_holds_through_a_fail_over_and_its_copies_take_nothing),
    (take_late_requests, "queue-exclusive", faults.test_a_request_that_comes_late_releases_nothing),
    (
        trust_a_lease_for_ever,
        "queue-exclusive",
        faults.test_a_frozen_worker_knows_that_its_job_is_lost_before_another_gets_it,
    ),
    (
        hold_only_from_the_cursor,
        "queue-holds",
        partial(retention.test_a_dead_job_keeps_the_log_before_the_upgrade_is_finished, "redrive"),
    ),
    (tell_floors_before_the_commit, "queue-holds", retention.test_a_copy_that_is_not_committed_frees_nothing),
    (erase_no_copies, "erasure-bytes", partial(retention.test_an_erasure_removes_a_copy_from_all_disks, "nothing")),
    (
        compact_before_the_tombstones,
        "erasure-bytes",
        partial(retention.test_an_erasure_removes_a_copy_from_all_disks, "nothing"),
    ),
    (
        end_an_erasure_without_the_copies,
        "erasure-bytes",
        partial(retention.test_an_erasure_removes_a_copy_from_all_disks, "restarts"),
    ),
]
"""Those that few seeds meet, each with a script that does."""
SEEDS = 40


@pytest.mark.soak
@pytest.mark.parametrize(
    ("mistake", "rule", "profile", "nodes", "first"), MISTAKES, ids=[each[0].__name__ for each in MISTAKES]
)
def test_a_mistake_is_noticed(monkeypatch: Patch, mistake, rule: str, profile: str, nodes: int, first: int) -> None:
    mistake(monkeypatch)
    seen = []
    for seed in range(first, first + SEEDS):
        seen += simulate(seed, profile, nodes=nodes, queues=True, group=False, fleet=False).problems
        if any(re.search(rule, problem) for problem in seen):
            return
    pytest.fail(f"{rule} has not noticed in {SEEDS} seeds: {mistake.__doc__} {seen[:3]}")


@pytest.mark.slow
@pytest.mark.parametrize(("mistake", "rule", "script"), RARE, ids=[each[0].__name__ for each in RARE])
def test_a_rare_mistake_is_noticed_by_script(monkeypatch: Patch, mistake, rule: str, script) -> None:
    mistake(monkeypatch)
    with pytest.raises(InvariantViolated, match=rule):
        script()
