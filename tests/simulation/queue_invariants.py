"""What must be true of a queue inside a simulated cluster at every step: the rules that begin with `queue-`.

Owns what became of each job, as producers, workers and the coordinator's replies tell it. Never looks at the
coordinator's own state, and never changes anything.

A worker has *failed* if one coordinator, running all the while, has not heard it for a lease (`worker_silence`). So a
fail-over excuses nothing. A job is *uncertain* if its topic was deleted, or an unclean election may have lost its
record, after it was sent: its offset may be another's by now. It is also uncertain if its topic has ever left the
queue: the queue begins anew when the topic comes back, and a coordinator may hear late of both changes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from math import inf
from typing import TYPE_CHECKING, Any

from simulation.queue_copies import committed_copies
from simulation.queue_purges import Purges
from simulation.worker_silence import WorkerSilence

from zbroker.core.broker.partitions.partition import partition_folder
from zbroker.protocol import frames as wire
from zbroker.protocol.messages import DescribeQueueReply, JobListing, Work, WorkReply
from zbroker.shared.queue_settings import QueueSettings
from zbroker.testing.simulator.cluster import Observer
from zbroker.testing.simulator.errors import InvariantViolated
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from simulation.invariants import Invariants

    from zbroker.testing.simulator.cluster import Process, SimulatedCluster
    from zbroker.testing.simulator.queue_workers import Attempt

Place = tuple[str, int, int]
"""A topic's name, a partition, and an offset."""

ROUNDING = 2
"""Milliseconds by which clocks that count whole ones may differ."""
RUN_MAX = 600_000
"""Milliseconds. Longer than any run."""


@dataclass(slots=True, eq=False)
class SentJob:
    """One record of a queue's topic. Moments are microseconds of simulated time, and durations are milliseconds.

    Attributes:
        era: the topic's id, and the epoch of the partition's last unclean election, when it was sent.
        is_declared: the queue was known to have its topic when it was sent.
        is_owed: the queue must hand it out. `is_past`: it must not, since it starts at the latest record.
        stored_at: when its producer was told that it is committed; -1 before.
        last: its latest attempt that began with a valid lease.
        outcomes: what workers have said of it, whether or not that was taken.
        is_confirmed: a coordinator has answered that its ack is committed.
        is_discarded: a coordinator has answered that it has discarded it.
        was_granted: a coordinator has answered with a lease of it.
        removals: how often its topic had left the queue when it was sent.
    """

    value: bytes
    topic: str
    partition: int
    key: bytes | None = None
    delay: int = 0
    not_before: int | None = None
    is_malformed: bool = False
    is_declared: bool = True
    is_owed: bool = True
    is_past: bool = False
    sent_at: int = 0
    era: tuple[str, int] = ("", -1)
    stored_at: int = -1
    offset: int = -1
    last: Attempt | None = None
    outcomes: Counter[str] = field(default_factory=Counter)
    is_confirmed: bool = False
    is_discarded: bool = False
    was_granted: bool = False
    removals: int = 0

    @property
    def place(self) -> Place:
        return self.topic, self.partition, self.offset

    def __str__(self) -> str:
        return f"job {self.value.decode().rstrip('.')} at {self.topic}/{self.partition}/{self.offset}"


class QueueObserver(Observer):
    """Checks one queue, whose settings stay as they are.

    Attributes:
        jobs: by value.
        redriven, discarded: jobs for which an operator has asked that, whatever the answer; None stands for all.
        aging: topics of which only age deletes records.
        checks: how many comparisons were made.
    """

    def __init__(self, cluster: SimulatedCluster, invariants: Invariants, name: str, settings: QueueSettings) -> None:
        self.name = name
        self.settings = settings
        self.jobs: dict[bytes, SentJob] = {}
        self.redriven: set[Place | None] = set()
        self.discarded: set[Place] = set()
        self.purges = Purges()
        self.aging: set[str] = set()
        self.checks: Counter[str] = Counter()
        self.silence = WorkerSilence(cluster, invariants, name, settings.lease)
        self._cluster, self._invariants = cluster, invariants
        self._requests: dict[tuple[Process, bytes, int], tuple[Work, int, Any]] = {}
        self._refused: list[tuple[int, int]] = []
        """When each request for jobs came that was refused, and when it was refused. It may have leased jobs."""
        self._active_at: dict[Process, int] = {}
        self._numbers: Counter[str] = Counter()
        """Of each worker's newest request that has reached a node."""
        self._left_with: dict[tuple[str, bytes], float] = {}
        """By worker and receipt: the number of the first request that left with that job in hand."""
        self._leases: dict[tuple[str, bytes], tuple[SentJob, int]] = {}
        """By worker and receipt: the job, and when the request came that got it."""
        self._newest_of_key: dict[tuple[str, int, bytes | None], SentJob] = {}
        self._running_of_key: dict[tuple[str, int, bytes | None], SentJob] = {}
        self._sent_of_key: dict[tuple[str, int, bytes | None], SentJob] = {}
        self._open: dict[SentJob, None] = {}
        """Stored jobs that were not seen to be over yet."""
        self._topic_ids: dict[str, str] = {}
        self._starts: dict[tuple[str, int], int] = {}
        """The highest log start on any node, by topic id and partition."""
        self._compacted: Counter[tuple[str, int]] = Counter()
        """Likewise, the highest offset below which a node has compacted."""
        self._deleted_unconfirmed = 0
        self._latest_wall = 0
        """The latest time that a coordinator's wall clock has shown."""

    # Producers ---

    def on_sent(self, job: SentJob) -> None:
        """A producer sends a record."""
        job.sent_at, job.era = self._cluster.timeline.now, self._era(job)
        job.removals = self._removals(job)
        self.jobs[job.value] = self._sent_of_key[job.topic, job.partition, job.key] = job
        self._topic_ids[job.topic] = job.era[0]

    def on_stored(self, job: SentJob, offset: int) -> None:
        """Its producer is told that it is committed."""
        job.stored_at, job.offset = self._cluster.timeline.now, offset
        if job.is_owed and job.is_declared:
            self._open[job] = None

    def _era(self, job: SentJob) -> tuple[str, int]:
        topic_id = self._invariants.metadata.topic_ids.get(job.topic, "")
        ledger = self._invariants.committed_logs.get(partition_folder(topic_id, job.partition)) if topic_id else None
        return topic_id, -1 if ledger is None else ledger.recovered

    def _removals(self, job: SentJob) -> int:
        queue = self._invariants.metadata.queues.get(self.name)
        return 0 if queue is None else queue.removals.get(job.era[0], 0)

    def _is_uncertain(self, job: SentJob) -> bool:
        era = self._era(job)
        if era[0] != job.era[0] or not era[0] or self._removals(job):
            return True
        if era == job.era:
            return False
        lost_from = self._invariants.committed_log(partition_folder(era[0], job.partition)).lost_from
        return lost_from is not None and not 0 <= job.offset < lost_from

    def _is_deleted(self, job: SentJob) -> bool:
        """Whether it may be lost with its record. Age alone takes no job of a queue that holds retention."""
        is_held = self.settings.holds and job.topic in self.aging
        return not is_held and job.offset < self._starts.get((job.era[0], job.partition), 0)

    def _may_be_compacted(self, job: SentJob) -> bool:
        topic = self._invariants.metadata.topics.get(job.era[0])
        is_newest = self._sent_of_key[job.topic, job.partition, job.key] is job
        return topic is not None and topic.settings.compacts and not is_newest

    def _is_compacted_somewhere(self, job: SentJob, present: dict[bytes, Place]) -> bool:
        """Each replica compacts in its own time, so a former leader may lack a record that the present one has."""
        below = self._compacted[job.era[0], job.partition]
        return any(
            (other.era[0], other.partition, other.key) == (job.era[0], job.partition, job.key)
            and job.offset < present.get(other.value, other.place)[2] < below
            for other in self.jobs.values()
        )

    def _failures(self, job: SentJob) -> int:
        """The most attempts that can have failed. A lease may run out whose job its worker never saw."""
        return job.outcomes["retry"] + self.silence.failures_since(job.sent_at)

    def _may_have_died(self, job: SentJob) -> bool:
        return job.is_malformed or job.outcomes["reject"] > 0 or self._failures(job) >= self.settings.attempts

    def _may_be_redriven(self, job: SentJob) -> bool:
        return (None in self.redriven or job.place in self.redriven) and self._may_have_died(job)

    def _may_be_finished(self, job: SentJob) -> bool:
        """Whether the queue may have forgotten it, although its record is there."""
        has_expired = self.settings.keep_dead < RUN_MAX and self._may_have_died(job)
        is_dropped = job.place in self.discarded or self.purges.may_have_taken(job)
        return job.outcomes["ack"] > 0 or is_dropped or has_expired

    @property
    def _rule_of_missing(self) -> str:
        """The rule that a missing job breaks."""
        return "queue-complete or queue-purge" if self.purges.has_begun else "queue-complete"

    def _age(self, since: int) -> float:
        """Milliseconds since a moment, by the fastest of the machines' clocks."""
        return max(machine.elapsed(since) for machine in self._cluster.machines.values()) / MS + ROUNDING

    # Purges ---

    def held_back(self) -> set[SentJob]:
        """Returns the stored jobs that are behind an open transaction on any replica. They do not wait yet."""
        logs = [each for machine in self._cluster.up for each in machine.broker.replica_manager]
        return {
            job
            for each in logs
            if each.log.producers.transactions
            for job in self.jobs.values()
            if (job.topic, job.partition) == (each.topic, each.number)
            and each.log.last_stable_offset(each.high_watermark) <= job.offset
        }

    def on_purged(self, began_at: int, dead: set[Place], held_back: set[SentJob]) -> None:
        """A purge returns. `dead` and `held_back` are the jobs that were so before it began."""
        jobs = self.jobs.values()
        exposed = [job for job in jobs if self._is_uncertain(job) or not self._is_spared(job, dead)]
        due = [job for job in jobs if 0 <= job.stored_at < began_at and job.is_declared and not job.is_malformed]
        due = [job for job in due if job not in held_back]
        self.checks["queue-purge jobs"] += len(exposed)
        self.purges.on_returned(self._cluster.timeline.now, exposed, due)

    def _is_spared(self, job: SentJob, dead: set[Place]) -> bool:
        """Whether a job is leased now, or was dead throughout a purge."""
        if job.place in dead and not self._may_be_redriven(job):
            return True
        return job.last is not None and self._is_valid(job.last) and not self._has_failed(job.last)

    def _check_not_purged(self, job: SentJob, asked_at: int) -> None:
        """Checks a lease that a coordinator grants. Only a job's first lease is known to follow a time of waiting."""
        self.purges.on_leased(job, asked_at)
        returned_at = self.purges.due.get(job, asked_at)
        is_first = not job.was_granted
        job.was_granted = True
        if not is_first or returned_at >= asked_at or self._is_uncertain(job):
            return
        unanswered = [(came_at, self._active_at[key[0]]) for key, (_, came_at, _) in self._requests.items()]
        if not any(came <= returned_at and job.sent_at <= ended for came, ended in (*self._refused, *unanswered)):
            raise InvariantViolated(f"queue-purge: {job} is leased, although it has waited throughout a purge")

    # Workers ---

    def on_outcome(self, attempt: Attempt) -> None:
        """An application settles a job."""
        self.jobs[attempt.job.value].outcomes[attempt.outcome] += 1

    def on_attempt(self, attempt: Attempt) -> None:
        """An application is handed a job."""
        record = attempt.job
        job = self.jobs.get(record.value)
        if job is None or (job.topic, job.partition, job.key) != (record.topic, record.partition, record.key):
            raise InvariantViolated(f"queue-complete: {attempt} is no record that was sent there")
        if job.offset < 0:
            job.offset = record.offset
        if job.is_past:
            raise InvariantViolated(f"queue-complete: {attempt} was committed before the queue began at the latest")
        self._check_not_early(job, attempt)
        if self._is_uncertain(job) or not self._is_valid(attempt):
            return
        if job.offset != record.offset:
            raise InvariantViolated(f"queue-complete: {attempt} is {job}")
        self._check_repetition(job, attempt)
        self._check_number(job, attempt)
        if self.settings.order == "key" and job.key is not None:
            self._check_key(job, attempt)
        job.last = attempt

    def _has_failed(self, attempt: Attempt) -> bool:
        return self.silence.has_failed(attempt.worker.name, attempt.asked_at)

    def _is_valid(self, attempt: Attempt) -> bool:
        """Whether its application may rely on the lease. A fast clock ends one before the worker can know."""
        if not attempt.is_leased:
            return False
        since = attempt.asked_at
        is_fast = self._age(since) - ROUNDING > (self._cluster.timeline.now - since) / MS + 1e-6
        return not (is_fast and self._has_failed(attempt))

    def _check_repetition(self, job: SentJob, attempt: Attempt) -> None:
        self.checks["queue-once attempts"] += 1
        last = job.last
        if job.is_confirmed:
            raise InvariantViolated(f"queue-once: {attempt} comes after its ack was confirmed")
        if job.is_discarded:
            raise InvariantViolated(f"queue-once: {attempt} comes after it was discarded")
        if job.is_malformed and not self._may_be_redriven(job):
            raise InvariantViolated(f"queue-timely: {attempt} has a malformed header")
        if last is None:
            return
        self.checks["queue-once repetitions"] += 1
        if self._is_valid(last):
            raise InvariantViolated(f"queue-exclusive: {attempt} comes while {last} has a valid lease")
        is_asked_for = last.outcome in ("retry", "release") or (last.outcome == "reject" and self._may_be_redriven(job))
        if not is_asked_for and not self._has_failed(last):
            raise InvariantViolated(f"queue-once: {attempt} repeats {last}, whose worker has not failed")

    def _check_number(self, job: SentJob, attempt: Attempt) -> None:
        last = job.last
        least = 1 if last is None or self._may_be_redriven(job) else last.job.attempt + (last.outcome == "retry")
        most = min(self.settings.attempts, self._failures(job) + 1)
        if not least <= attempt.job.attempt <= most:
            raise InvariantViolated(f"queue-attempts: {attempt} should be attempt {least} to {most}, after {last}")

    def _check_not_early(self, job: SentJob, attempt: Attempt) -> None:
        self.checks["queue-timely delays"] += job.delay > 0 or job.not_before is not None
        if job.delay and self._age(job.sent_at) < job.delay:
            raise InvariantViolated(
                f"queue-timely: {attempt} comes after {self._age(job.sent_at):.0f} of {job.delay} ms"
            )
        if job.not_before is not None and self._latest_wall < job.not_before:
            raise InvariantViolated(f"queue-timely: {attempt} comes {job.not_before - self._latest_wall} ms early")
        last, settings = job.last, self.settings
        if last is None or last.outcome not in ("retry", "release") or not self._is_valid(attempt):
            return
        if self._has_failed(last) or self._may_be_redriven(job) or self._is_uncertain(job):
            return
        self.checks["queue-timely back-offs"] += 1
        backoff = min(settings.backoff << (last.job.attempt - 1), settings.backoff_max) * 0.8
        usual = backoff if last.outcome == "retry" else 0
        wait = usual if last.delay is None else last.delay
        if self._age(last.ended_at) < wait:
            raise InvariantViolated(
                f"queue-timely: {attempt} comes {self._age(last.ended_at):.0f} ms after {last}, not {wait:.0f}"
            )

    def _check_key(self, job: SentJob, attempt: Attempt) -> None:
        """A job that was overtaken is noticed when it comes at last, or at the end if it never does."""
        self.checks["queue-order keys"] += 1
        key = job.topic, job.partition, job.key
        running, newest = self._running_of_key.get(key), self._newest_of_key.get(key)
        self._running_of_key[key] = job
        if running not in (None, job) and not self._is_uncertain(running) and self._is_valid(running.last):
            raise InvariantViolated(f"queue-exclusive: {attempt} comes while {running.last} has its key")
        if newest is None or self._is_uncertain(newest) or newest.offset <= job.offset:
            self._newest_of_key[key] = job
        elif not self._may_be_redriven(job):
            raise InvariantViolated(f"queue-order: {attempt} comes after {newest} of the same key")

    # Nodes ---

    def on_request(self, process: Process, route: bytes, head: bytes) -> None:
        """See `Observer`."""
        if b"worker_id" in head and isinstance(request := wire.decode_request(head), Work):
            worker = request.worker_id
            self._active_at[process] = self._cluster.timeline.now
            self._numbers[worker] = max(self._numbers[worker], request.number)
            for receipt in request.holding if request.leave else ():
                self._left_with[worker, receipt] = min(self._left_with.get((worker, receipt), inf), request.number)
            self._requests[process, route, request.id] = (
                request,
                self._cluster.timeline.now,
                self.silence.mark(process, worker),
            )

    def on_reply(self, process: Process, to: Any, message: Any, body: Any) -> None:
        """See `Observer`."""
        asked = self._requests.pop((process, to.client, to.id), None)
        if asked is None:
            return
        request, came_at, mark = asked
        if not isinstance(message, WorkReply):
            self._refused.append((came_at, self._cluster.timeline.now))
            return
        worker = request.worker_id
        self._note_wall_clock(process)
        for receipt in (*request.ack, *request.holding):
            job, since = self._leases[worker, receipt]
            if receipt in message.lost:
                # The worker may have given the job up itself: by a newer request, or by leaving without an answer.
                if self._numbers[worker] == request.number <= self._left_with.get((worker, receipt), inf):
                    self._check_loss(process, worker, job, since)
            elif receipt in request.ack and not self._is_uncertain(job):
                job.is_confirmed = True
        for leased in message.jobs:
            if leased.value in self.jobs:
                self._leases[worker, leased.receipt] = self.jobs[leased.value], came_at
                self._check_not_purged(self.jobs[leased.value], came_at)
        self.silence.on_answered(worker, mark, has_left=request.leave)
        if message.empty:
            self._check_empty(process, came_at)

    def _check_loss(self, process: Process, worker: str, job: SentJob, since: int) -> None:
        self.checks["queue-once losses"] += 1
        if not (self.silence.has_failed(worker, since) or self._is_uncertain(job) or self._is_deleted(job)):
            raise InvariantViolated(f"queue-once: {process.name} takes {job} from {worker}, who has not failed")

    def _check_empty(self, process: Process, asked_at: int) -> None:
        self.checks["queue-complete empty"] += 1
        for job in [job for job in self._open if job.stored_at < asked_at]:
            is_gone = self._is_uncertain(job) or self._is_deleted(job) or self._may_be_compacted(job)
            if not (is_gone or self._may_be_finished(job) or self._may_have_died(job)):
                raise InvariantViolated(
                    f"{self._rule_of_missing}: {process.name} says that the queue is empty, without {job}"
                )
            del self._open[job]

    def _note_wall_clock(self, process: Process) -> None:
        self._latest_wall = max(self._latest_wall, process.machine.wall_clock())

    def on_broker_call(self, process: Process) -> None:
        """See `Observer`."""
        self._active_at[process] = self._cluster.timeline.now
        if self.silence.on_broker_call(process):
            self._note_wall_clock(process)
        kept = process.broker.partitions
        for topic_id in self._topic_ids.values():
            for number, partition in kept[topic_id].items() if topic_id in kept else ():
                start, compacted = partition.log.start_offset, partition.log.cleaner.state.compacted_below
                if compacted > self._compacted[topic_id, number]:
                    self._compacted[topic_id, number] = compacted
                if start and start > self._starts.get((topic_id, number), 0):
                    self._check_deletion(process, partition.topic, (topic_id, number), start)

    def _check_deletion(self, process: Process, topic: str, where: tuple[str, int], start: int) -> None:
        before, self._starts[where] = self._starts.get(where, 0), start
        gone = [
            job for job in self.jobs.values()
            if (job.era[0], job.partition) == where and before <= job.offset < start and not self._is_uncertain(job)
        ]  # fmt: skip
        if not (self.settings.holds and topic in self.aging):
            self._deleted_unconfirmed += start - before - sum(job.is_confirmed for job in gone)
            return
        self.checks["queue-holds deletions"] += 1
        unfinished = [job for job in gone if job.is_owed and not self._may_be_finished(job)]
        copies = committed_copies(self._cluster, self._invariants, self.name) if unfinished else set()
        for job in unfinished:
            self.checks["queue-holds copies"] += 1
            if job.value not in copies:
                raise InvariantViolated(
                    f"queue-holds: {process.name} has deleted the unfinished {job} for its age, without a copy"
                )

    # At rest ---

    def unaccounted(self, queue: DescribeQueueReply, dead: Sequence[JobListing], kept: dict[Place, bytes]) -> list[str]:
        """What is wrong with a queue in which nothing is waiting, delayed or leased.

        Args:
            kept: the values that the topics had before the queue was described.
        """
        found = []
        places = {(each.topic, each.partition, each.offset) for each in dead}
        present = {value: place for place, value in kept.items()}
        lost = 0
        for job in self.jobs.values():
            is_stored = job.value in present or (job.stored_at >= 0 and not self._is_uncertain(job))
            is_passed_over = self.settings.start == "latest" and self._removals(job) != job.removals
            if not (is_stored and job.is_owed) or is_passed_over:
                continue
            self.checks["queue-complete jobs"] += 1
            job.offset = present.get(job.value, job.place)[2]
            if job.place in places:
                self.checks["queue-complete dead"] += 1
                if (job.is_confirmed or not self._may_have_died(job)) and not self._is_uncertain(job):
                    found.append(f"queue-attempts: {job} is dead after {dict(job.outcomes)}")
            elif self._may_be_finished(job):
                continue
            elif self._is_deleted(job):
                lost += 1
            elif self._is_compacted_somewhere(job, present) if job.value in present else self._may_be_compacted(job):
                self.checks["queue-complete compacted"] += 1
            else:
                found.append(f"{self._rule_of_missing}: {job} is neither acknowledged nor dead, after {job.last}")
        self.checks["queue-complete lost"] += lost
        if not lost <= queue.lost <= self._deleted_unconfirmed:
            found.append(f"queue-complete: {queue.lost} jobs count as lost, not {lost} to {self._deleted_unconfirmed}")
        return found

    def check_redriven(self, dead: Sequence[JobListing], still_dead: Sequence[JobListing]) -> None:
        """After all dead jobs were redriven to workers that acknowledge everything, and the queue is empty again."""
        if still_dead:
            raise InvariantViolated(f"queue-complete: {still_dead[0]} is dead after it was redriven")
        places = {(each.topic, each.partition, each.offset) for each in dead}
        for job in self.jobs.values():
            is_gone = self._is_uncertain(job) or self._is_deleted(job) or self._may_be_compacted(job)
            if job.place in places and not is_gone and not self._may_be_finished(job):
                raise InvariantViolated(f"queue-complete: {job} was redriven, and has not come")
