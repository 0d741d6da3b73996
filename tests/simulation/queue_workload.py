"""A queue at work in a simulation: its producer, workers that come and go, and an operator, under every fault.

Owns what the seed decides about the queue, and what is asked of it at the end: that some time after healing nothing is
waiting, delayed or leased, every job is accounted for, and retention goes on once nothing is held.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from simulation.queue_copies import committed_copies
from simulation.queue_invariants import Place, QueueObserver, SentJob
from simulation.queue_purges import Purger

from zbroker.errors import ZBrokerError
from zbroker.protocol import messages
from zbroker.shared.queue_settings import QueueSettings
from zbroker.testing.simulator.clients import SimulatedAdmin, SimulatedConsumer, SimulatedProducer
from zbroker.testing.simulator.cluster import WALL_START_MS
from zbroker.testing.simulator.history import History, Send
from zbroker.testing.simulator.queue_workers import Attempt, SimulatedWorker
from zbroker.testing.simulator.timeline import MS

if TYPE_CHECKING:
    from simulation.faults import Profile
    from simulation.invariants import Invariants

    from zbroker.testing.simulator.cluster import SimulatedCluster

QUEUE_SHARE = 0.5
"""The share of seeds with a queue."""
PURGE_SHARE = 0.4
"""The share of queues that are purged. A purge excuses missing jobs, so the other queues are checked more strictly."""
QUEUE = "work"
URGENT, JOBS = QUEUE_TOPICS = ("urgent", "jobs")
WORKERS_MAX = 4
PARTITIONS_MAX = 3
PAUSE = (30 * MS, 400 * MS)
"""Least and most microseconds between two bursts of jobs."""
DRAIN_SECONDS = 40.0
"""Simulated seconds within which a healed cluster's queue is empty."""

SETTINGS: dict[str, tuple[int | str, ...]] = {
    "attempts": (1, 2, 3, 5),
    "backoff": ("0s", "100ms", "400ms"),
    "backoff_max": ("300ms", "1s"),
    "lease": ("1s", "2s", "3s"),
    "keep_dead": ("14d", "14d", "14d", "2s"),
    "hold_retention": ("yes", "yes", "no"),
    "start": ("earliest", "earliest", "latest"),
    "order": ("none", "key"),
}
"""A seed takes one value of each."""
CLEANUPS: dict[str, dict[str, int | str]] = {
    "kept": {},
    "deleted": {},
    "aging": {"retention": "1s", "segment_age": "1s"},
    "limited": {"retention_size": "2KiB", "segment_size": "1KiB"},
    "compacted": {"cleanup": "compact", "segment_size": "1KiB", "min_dirty": 1},
}
"""What becomes of the records of `JOBS`, and the settings for that. `deleted` ones are so by the operator."""
OUTCOMES = {"ack": 14, "retry": 4, "reject": 1, "release": 1}
"""How likely each is."""


class JobProducer(SimulatedProducer):
    """Sends when it is told, and tells the observer."""

    def __init__(self, cluster: SimulatedCluster, observer: QueueObserver) -> None:
        super().__init__("jobs", cluster, History(), {})
        self.sending = False
        self._observer = observer

    def send_job(self, topic: str, partition: int, key: bytes | None = None, **facts: Any) -> SentJob:
        """Sends a record with the headers for these fields of `SentJob`."""
        job = SentJob(b"", topic, partition, key, **facts)
        headers = [("zbroker-delay", b"soon")] * job.is_malformed
        headers += [("zbroker-delay", b"%d" % job.delay)] if job.delay else []
        headers += [("zbroker-not-before", b"%d" % job.not_before)] if job.not_before else []
        job.value = self.put(topic, partition, key, tuple(headers)).value
        self._observer.on_sent(job)
        self.wake_soon()
        return job

    def _on_delivery(self, sent: Send, *outcome: Any) -> None:
        super()._on_delivery(sent, *outcome)
        if sent.outcome == "ok":
            self._observer.on_stored(self._observer.jobs[sent.value], sent.offset)


class QueueWorkload:
    """One queue. Everything that happens in it follows from the cluster's seed."""

    def __init__(self, cluster: SimulatedCluster, invariants: Invariants, profile: Profile, *, wild: bool) -> None:
        """
        Args:
            wild: workers come, crash, freeze and leave.
        """
        self.cluster, self._invariants, self._profile = cluster, invariants, profile
        rng = self.rng = random.Random(f"{cluster.seed} queue")
        given = {name: rng.choice(values) for name, values in SETTINGS.items()}
        self.settings = QueueSettings().changed(given)
        self.cleanup = rng.choice((*CLEANUPS, "aging"))
        self.observer = invariants.queue = QueueObserver(cluster, invariants, QUEUE, self.settings)
        self.admin = SimulatedAdmin("foreman", cluster)
        self.producer = JobProducer(cluster, self.observer)
        self.workers: list[SimulatedWorker] = []
        self._active = True
        self._requests = 0
        self._put_back: set[Place] = set()
        """Dead jobs that are released once after their last redrive, so that they need their copies twice."""
        cluster.trace.note("foreman", f"declares {given} on a topic that is {self.cleanup}")

        self._topics = QUEUE_TOPICS if profile.churn or rng.random() < 0.4 else (JOBS,)
        for topic in self._topics:
            more = {"partitions": rng.randint(1, 2), **CLEANUPS[self.cleanup]} if topic == JOBS else {}
            self.admin.create_topic(topic, **{"segment_size": "2KiB", "fsync": rng.choice(profile.fsyncs), **more})
        if self.cleanup == "aging":
            self.observer.aging.add(JOBS)
        is_past = self.settings.start == "latest" or self.cleanup in ("aging", "limited")
        for _ in range(3):
            self.producer.send_job(JOBS, 0, b"k0", is_owed=not is_past, is_past=self.settings.start == "latest")
        cluster.run_until(lambda: self.producer.is_idle, 10, "the first jobs are stored")
        self.admin.call(messages.DeclareQueue(queue=QUEUE, topics=list(self._topics), settings=given))
        self._declared = {invariants.metadata.topic_ids[topic] for topic in self._topics}
        """The ids of the topics that the queue is known to have."""

        for _ in range(rng.randint(1, 3)):
            self._start_worker()
        repeat = partial(cluster.timeline.repeat, self.rng, lambda: self._active)
        repeat(self._send_jobs, PAUSE)
        repeat(self._operate, (200 * MS, 2500 * MS))
        if wild:
            repeat(self._change_workers, (100 * MS, 2500 * MS))
        purge_rng = random.Random(f"{cluster.seed} purge")
        if purge_rng.random() < PURGE_SHARE:
            purger = Purger(cluster, self.observer, purge_rng)
            cluster.timeline.repeat(purge_rng, lambda: self._active, purger.purge, (500 * MS, 6000 * MS))

    # Jobs ---

    def _send_jobs(self) -> None:
        rng = self.rng
        topic = self._invariants.metadata.topic_by_name(rng.choice((JOBS, *self._topics)))
        if topic is None:
            return
        partition = rng.randrange(len(topic.partitions))
        is_declared = topic.topic_id in self._declared and topic.topic_id in self._topics_of_queue()
        is_owed = is_declared or self.settings.start == "earliest"
        for _ in range(rng.choice((1, 1, 2, 3, 8))):
            key = b"k%d" % rng.randrange(4) if topic.settings.compacts or rng.random() < 0.7 else None
            # The longest delay outlasts retention and the way of a floor, so its job runs from a copy.
            wait = rng.choice((50, 400, 1500, 12_000 if self.cleanup == "aging" else 4000))
            (facts,) = rng.choices(
                ({}, {"delay": wait}, {"not_before": self._true_time() + wait}, {"is_malformed": True}), (40, 4, 2, 1)
            )
            self.producer.send_job(topic.name, partition, key, is_declared=is_declared, is_owed=is_owed, **facts)

    def _topics_of_queue(self) -> dict[str, int]:
        """A request that takes a topic out may arrive after a later one that adds it."""
        return self._invariants.metadata.queues[QUEUE].topics

    def _true_time(self) -> int:
        return WALL_START_MS + self.cluster.timeline.now // MS

    def _handle(self, attempt: Attempt) -> tuple[int, str, int | None]:
        """See `queue_workers.Handler`. Some jobs take longer than a lease."""
        rng = self.rng
        if (place := (attempt.job.topic, attempt.job.partition, attempt.job.offset)) in self._put_back:
            self._put_back.remove(place)
            return 0, "release", None
        if not self._active:
            return rng.randrange(2 * MS), "ack", None
        takes = rng.choices((0, 20 * MS, 300 * MS, 2 * self.settings.lease * MS), (20, 20, 4, 1))[0]
        (outcome,) = rng.choices([*OUTCOMES], [*OUTCOMES.values()])
        return int(takes * (0.5 + rng.random())), outcome, rng.choice((None, None, 0, 700))

    # Workers that come and go ---

    @property
    def alive(self) -> list[SimulatedWorker]:
        """Workers that have a process, and do not mean to end it."""
        return [worker for worker in self.workers if not worker.stopped and not worker.is_leaving]

    def _start_worker(self) -> None:
        # One that names a deleted topic ends with an error, or declares it again.
        by_priority = (JOBS,) if self._profile.churn else self._topics
        topics = self.rng.choice(((), by_priority, by_priority[::-1])) if self._active else ()
        worker = SimulatedWorker(
            f"w{len(self.workers) + 1}", self.cluster, QUEUE, topics, self._handle,
            hand=self.rng.choice((1, 3, 10)), by_hand=self.rng.random() < 0.4, until_empty=self.rng.random() < 0.3,
            job_timeout=self.rng.choice((None, None, None, 0.4)),
        )  # fmt: skip
        worker.on_attempt, worker.on_outcome = self.observer.on_attempt, self.observer.on_outcome
        self.workers.append(worker)

    def _change_workers(self) -> None:
        kind = self.rng.choice(("join", "join", "join", "crash", "freeze", "freeze", "leave"))
        if kind == "join" or not self.alive:
            if len(self.alive) < WORKERS_MAX:
                self._start_worker()
            return
        busy = [worker for worker in self.alive if any(attempt.is_leased for attempt in worker.attempts)]
        worker = self.rng.choice(busy or self.alive)
        if kind == "crash":
            worker.crash()
        elif kind == "freeze":
            worker.freeze()
            lasts = self.rng.choice((0.3, 0.9, 1.3, 1.6, 2.5)) * self.settings.lease
            self.cluster.timeline.after(int(lasts * MS), worker.thaw)
        elif not worker.is_frozen:
            worker.leave(self.rng.choice(("release", "retry")))

    # The operator ---

    def _ask(self, request: messages.Request, then: Callable[[Any], object] | None = None, node: str | None = None):
        def heard(answer: messages.Reply | ZBrokerError) -> None:
            if then is not None and not isinstance(answer, ZBrokerError):
                then(answer)

        self.cluster.trace.note("foreman", f"asks {request!r}")
        self.admin.request(request, heard, patience=3.0, node=node)

    def _operate(self) -> None:
        rng, metadata = self.rng, self._invariants.metadata
        topic = metadata.topic_by_name(JOBS)
        kinds = ["redrive", "redrive", "discard", "cancel", "cancel", "grow"]
        kinds += ["delete_records"] * 3 * (self.cleanup == "deleted") + [
            "recreate",
            "take_out",
        ] * 3 * self._profile.churn
        kind = rng.choice(kinds)
        if kind in ("redrive", "discard"):
            state = "dead" if kind == "redrive" else rng.choice(("dead", "delayed"))
            self._ask(messages.ListJobs(queue=QUEUE, state=state), partial(self._alter_some, kind))
        elif kind == "grow" and len(topic.partitions) < PARTITIONS_MAX:
            self._ask(messages.AlterTopic(name=JOBS, settings={"partitions": len(topic.partitions) + 1}))
        elif kind == "delete_records":
            number = rng.randrange(len(topic.partitions))
            end = self._invariants.committed_log(f"topics/{topic.topic_id}/{number}").end
            request = messages.DeleteRecords(topic=JOBS, partition=number, before_offset=max(0, end - rng.randrange(9)))
            self._ask(request, node=topic.partitions[number].leader)
        elif kind == "recreate":
            self._recreate(metadata.topic_ids.get(URGENT))
        elif kind == "take_out":
            self._take_out(metadata.topic_ids.get(URGENT))
        elif kind == "cancel":
            self._cancel_newest()

    def _cancel_newest(self) -> None:
        """Discards the job that was stored last, which often no worker has reached."""
        stored = (job for job in reversed(self.observer.jobs.values()) if job.stored_at >= 0 and job.topic == JOBS)
        job = next(stored, None)
        if job is None:
            return

        def note(reply: messages.AlterJobsReply) -> None:
            job.is_discarded |= reply.count > 0

        self.observer.discarded.add(job.place)
        named = messages.JobId(topic=job.topic, partition=job.partition, offset=job.offset)
        self._ask(messages.AlterJobs(queue=QUEUE, action="discard", jobs=[named]), note)

    def _take_out(self, topic_id: str | None) -> None:
        """Takes the urgent topic out of the queue, or else takes the next step of bringing it back."""
        if topic_id not in self._declared:
            self._recreate(topic_id)
            return
        self._declared.discard(topic_id)
        self._ask(messages.DeclareQueue(queue=QUEUE, removed_topics=[URGENT]))

    def _alter_some(self, action: str, listed: messages.ListJobsReply) -> None:
        if not listed.jobs or not self._active:
            return
        chosen = self.rng.sample(listed.jobs, min(len(listed.jobs), self.rng.randint(1, 4)))
        places: list[Any] = [(job.topic, job.partition, job.offset) for job in chosen]
        jobs = [messages.JobId(topic=topic, partition=number, offset=offset) for topic, number, offset in places]
        if action == "redrive" and self.rng.random() < 0.2:
            places, jobs = [None], None
        (self.observer.redriven if action == "redrive" else self.observer.discarded).update(places)
        self._ask(messages.AlterJobs(queue=QUEUE, action=action, jobs=jobs))

    def _recreate(self, topic_id: str | None) -> None:
        """Takes the next step of deleting the urgent topic, making it again, and adding it to the queue."""
        self._requests += 1
        request_id = f"foreman {self._requests}"
        if topic_id is None:
            self._ask(messages.CreateTopic(name=URGENT, request_id=request_id))
        elif topic_id in self._declared:
            self._ask(messages.DeleteTopic(name=URGENT, topic_id=topic_id, request_id=request_id))
        else:
            self._ask(messages.DeclareQueue(queue=QUEUE, topics=[URGENT]), lambda _: self._declared.add(topic_id))

    def stop_changes(self) -> None:
        """Ends all comings and goings, sets the wall clocks right, and starts a worker for all topics."""
        self._active = False
        for machine in self.cluster.machines.values():
            machine.wall_offset, machine.wall_drift = 0, 0.0
        for worker in self.alive:
            worker.thaw()
        self._start_worker()

    # What is to be true after healing ---

    def finish(self) -> list[str]:
        """Waits until the queue is empty. Returns what is wrong then."""
        cluster, metadata = self.cluster, self._invariants.metadata
        cluster.run_until(lambda: self.producer.is_idle, DRAIN_SECONDS, "the producer of jobs is done")
        topics = [topic for topic in self._topics if topic in metadata.topic_ids]
        declared = self._declared & self._topics_of_queue().keys()
        if not declared.issuperset(metadata.topic_ids[topic] for topic in topics):
            self.admin.call(messages.DeclareQueue(queue=QUEUE, topics=topics))
        self._wait_until_empty()
        kept = self._read(topics)
        dead = self._list("dead")
        queue = self.admin.call(messages.DescribeQueue(queue=QUEUE))
        problems = self.observer.unaccounted(queue, dead, kept)
        problems += [f"{worker.name} was told: {error}" for worker in self.workers for error in worker.errors]
        if not problems and self.cleanup == "aging" and self.settings.holds:
            cluster.run_until(self._has_expired, DRAIN_SECONDS, "queue-holds: records expire although jobs are dead")
            self._put_back = {(job.topic, job.partition, job.offset) for job in dead}
        if not problems:
            self._redrive_all(dead)
        for worker in self.alive:
            worker.leave("release")
        if self.cleanup == "aging" and not problems:
            cluster.run_until(self._has_expired, DRAIN_SECONDS, "queue-holds: records expire once their jobs are done")
            if left := committed_copies(cluster, self._invariants, QUEUE):
                problems.append(f"queue-holds: copies outlast their jobs: {sorted(left)[:3]}")
        return problems

    def _wait_until_empty(self) -> None:
        until = self.cluster.now + DRAIN_SECONDS
        while (queue := self.admin.call(messages.DescribeQueue(queue=QUEUE))).waiting or queue.delayed or queue.leased:
            assert self.cluster.now < until, (
                f"healing: the queue has {queue.waiting} waiting, {queue.delayed} delayed and {queue.leased} leased "
                f"jobs after {DRAIN_SECONDS} s: {self._list('delayed')[:3]} {self._list('leased')[:3]}"
            )
            self.cluster.run(0.3)

    def _list(self, state: str) -> list[messages.JobListing]:
        page = self.admin.call(messages.ListJobs(queue=QUEUE, state=state))
        found = list(page.jobs)
        while page.next is not None:
            page = self.admin.call(messages.ListJobs(queue=QUEUE, state=state, start=page.next))
            found += page.jobs
        return found

    def _redrive_all(self, dead: list[messages.JobListing]) -> None:
        """Dead jobs come again, unless their records are gone."""
        self.observer.redriven.add(None)
        self.admin.call(messages.AlterJobs(queue=QUEUE, action="redrive"))
        self._wait_until_empty()
        self.observer.check_redriven(dead, self._list("dead"))

    def _read(self, topics: list[str]) -> dict[Place, bytes]:
        """All values that the topics have."""
        history, metadata = History(), self._invariants.metadata
        reader = SimulatedConsumer("auditor", self.cluster, history, tuple(topics))
        ends = {
            (topic, number): self._invariants.committed_log(f"topics/{metadata.topic_ids[topic]}/{number}").end
            for topic in topics
            for number in range(len(metadata.topic_by_name(topic).partitions))
        }
        self.cluster.run_until(lambda: reader.positions == ends, DRAIN_SECONDS, "the queue's topics are read")
        reader.stop()
        found = {}
        for poll in history.polls:
            topic_id, _, number = poll.partition.partition("/")
            found.update({(metadata.topics[topic_id].name, int(number), at): value for at, value in poll.records})
        return found

    def _has_expired(self) -> bool:
        kept = [each for machine in self.cluster.up for each in machine.broker.replica_manager]
        return not any(each.log.size for each in kept if each.topic == JOBS)
