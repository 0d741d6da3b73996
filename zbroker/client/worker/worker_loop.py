"""Runs a queue worker's core: leases jobs from the coordinator, renews their leases, and reports their outcomes.

All three travel in one kind of request, `Work`, and one request is under way at a time. It names the jobs that the
worker still holds (the jobs *in hand*), has the *outcomes* (ack, retry, reject or release) that are not committed yet,
and asks for as many jobs as there is room for. The coordinator releases any job of this worker that the request does
not mention. So a lost request needs no repair: the next one has the whole state again. An outcome is kept until a reply
confirms it.

Each `take` or `run` of the application is a `Demand`, which says how many jobs it has room for, and how many more may
wait for a handler. The core does no I/O, and runs in the simulator too.

============================================== =======================================================================
a request is sent when                         and it
============================================== =======================================================================
a demand has room                              waits for jobs, unless it has outcomes, whose answer must not wait
an outcome is `LINGER` old, a demand has more  ends a request that waits, whose reply then does not count
room than before, or at `flush`
nobody wants jobs any more, and one waits      ends that request
jobs are in hand, after a third of `lease`     renews their leases
the worker closes                              leaves, which fails the jobs in hand
a request was not answered                     is made anew with a higher number, for the coordinator of that moment
the queue or a topic was unknown               follows only in a new cluster, once that has the queue with a topic
============================================== =======================================================================

The client's thread makes all calls but those under "Any thread".
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from math import inf

import msgspec

from zbroker.base.lease_limit import LEASES_MAX
from zbroker.base.log_limits import USUAL_GAP_S, Trouble
from zbroker.client.base_client import FORKED
from zbroker.client.cluster_wait import ClusterWait, is_cluster_away
from zbroker.client.held_back import open_transaction
from zbroker.client.lasting_warning import REMIND_S
from zbroker.client.logger import log
from zbroker.client.network.backoff import RetryBackoff
from zbroker.client.network.coordinator_locator import CoordinatorLocator
from zbroker.client.network.loop_handler import LoopHandler
from zbroker.client.network.metadata import MetadataCache
from zbroker.client.network.network_client import NetworkClient, ReplyOrError
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.client.network.routes import AnyNode
from zbroker.client.worker.declaration import Declaration, WorkerSettings
from zbroker.client.worker.job import Job, Outcome
from zbroker.client.worker.prefetch import Prefetch
from zbroker.client.worker.suspects import Suspects
from zbroker.errors import ClientClosed, LeaseLost, NotReady, UnknownQueue, UnknownTopic, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.frames import HEAD_MAX

LINGER = 0.005
"""Seconds that an outcome waits for a request that is sent anyway."""
ANSWER_GRACE = 1.0
"""Seconds beyond its timeout that a demand waits for a reply. Leases are committed first, so without this a short
timeout would never get a job."""
GRACE_ANSWERS = 3
"""A demand waits for so many times the last reply's delay, if that is longer than `ANSWER_GRACE`.

Its request may have to wait behind another request.
"""
ATTEMPT_TIMEOUT_MIN = 2.0
"""Seconds that a coordinator has to answer, however short `lease` is."""
CLOSE_TIMEOUT = 3.0
SUSPECT_DELAY_MS = 2000
"""About how long a suspect is put off while the process has another."""
HUNG_TIMEOUTS = 3
"""A handler hangs once it is overdue by so many times `job_timeout`."""
ATTEMPTS_ASSUMED = 2
"""The setting `attempts` of a queue that no node has described: only first attempts are prefetched."""
RECEIPT_BYTES, FAILURE_BYTES, OTHER_BYTES = 34, 43, 3000
"""The most that a request's head takes for a receipt, for a failure beside receipt and error, and for all the rest but
the topics."""

Report = tuple[Job, Outcome, int | None, str]
"""An outcome, with its delay in ms and its error."""
OnDone = Callable[[ZBrokerError | None], object]


class Demand(msgspec.Struct, eq=False):
    """A caller's wish for jobs. The client's thread calls its functions."""

    limit: int
    on_jobs: Callable[[list[Job]], object]
    on_end: OnDone
    """Called once, when no more jobs will come; with the error, if that is the reason."""
    timeout: float = inf
    """Seconds, from when the queue is known to be declared; with `wait_for_cluster`, from now."""
    once: bool = True
    """Whether it ends with its first jobs."""
    until_empty: bool = False
    busy: dict[Job, None] = {}
    """Its jobs, which count against `limit`. Any thread may remove one to make room, and then wakes the client's."""
    deadline: float | None = None
    prefetch: Prefetch = msgspec.field(default_factory=Prefetch)
    """Its jobs beyond `limit`, which are in `busy` too. The caller asks `WorkerLoop.start` before it runs a job."""
    on_hang: Callable[[Job], object] | None = None
    """Called once for each job that is still in `busy` when it is `HUNG_TIMEOUTS` overdue."""

    @property
    def is_hung(self) -> bool:
        """Whether all its handlers hang."""
        return sum([job._is_hung for job in list(self.busy)]) >= self.limit

    @property
    def free(self) -> int:
        """How many more jobs could start at once."""
        return max(0, self.limit - len(self.busy))

    @property
    def room(self) -> int:
        """How many more jobs it takes. It takes none until one could start, so that a request brings many."""
        free = self.free
        return free + self.prefetch.room if free else 0


class WorkerLoop(LoopHandler):
    """The jobs, outcomes and demands of one worker.

    Args:
        new_id: makes the worker's id. It is called at the first request, so that forked processes get their own.
        clock: the time, as `step` gets it.
    """

    def __init__(
        self,
        settings: WorkerSettings,
        network: NetworkClient,
        metadata: MetadataCache,
        random: Callable[[], float],
        new_id: Callable[[], str],
        clock: Callable[[], float],
    ) -> None:
        super().__init__(network, metadata)
        self.settings = settings
        self.worker_id = ""
        self.wake: Callable[[], None] = lambda: None
        """Has `step` called; from any thread."""
        self.looks_soon = False
        """Whether `step` will be called within `LINGER` anyway, so that nobody has to wake the thread."""
        self.failure: ZBrokerError | None = None
        """Why the worker has ended for good."""
        self.is_inherited = False
        """Whether this is a forked child's copy of a worker that the parent has used."""
        self.suspects = Suspects()
        """Workers of one process share this."""
        self._held_back: messages.QueueCursor | None = None
        """The open transaction that was last logged."""
        self._random, self._new_id, self._clock = random, new_id, clock
        self._locator = CoordinatorLocator(settings.queue, network, metadata, random, queue=True)
        self._retries = RetryBackoff(random)
        self._declaration: Declaration | None = None
        self._is_declared = False
        self._cluster_id = ""
        """The cluster in which the worker has last found its queue."""
        self._cluster_wait = ClusterWait(f"the worker of queue {settings.queue!r}")
        self._demands: list[Demand] = []
        self._held: dict[Job, float] = {}
        """Jobs without an outcome, and when `job_timeout` ends each. Those times that are finite are in order."""
        self._started: deque[tuple[Job, float]] = deque()
        """Prefetched jobs that have started, and when `job_timeout` ends each. From any thread to the client's."""
        self._overdue: deque[tuple[Job, float]] = deque()
        """Jobs that have timed out in a handler, and when each counts as hung."""
        self._attempts = ATTEMPTS_ASSUMED
        self._is_prefetch_warned = False
        self._reported: deque[Report] = deque()
        """From any thread to the client's."""
        self._outcomes: list[Report] = []
        """Those that are not committed yet, in order."""
        self._committed = 0
        """How many outcomes are."""
        self._report_at = inf
        self._flushes: deque[tuple[int, OnDone]] = deque()
        """Each with the count of `_committed` that it waits for."""
        self._refused, self._refusals_logged, self._last_refused = 0, 0, ""
        self._is_leaving = False
        self._on_left: OnDone = lambda _error: None
        self._give_up_at = inf
        self._lease = 30.0
        self._renewed_at = -inf
        """When the last request was made that the coordinator has answered."""
        self._request: RoutedRequest | None = None
        self._silence = Trouble()
        # The newest attempt:
        self._sent = messages.Work()
        self._sent_at = self._waits_until = -inf
        self._sent_outcomes = 0
        self._sent_for: list[Demand] = []
        self._grace = ANSWER_GRACE

    # Any thread ---

    def settle(self, job: Job, outcome: Outcome, delay_ms: int | None = None, error: str = "") -> None:
        """Notes an outcome. Takes no lock, and a call that Ctrl-C has cut short can be repeated."""
        if job._is_settled:
            return
        if self.is_inherited:
            raise ClientClosed(FORKED)
        self._reported.append((job, outcome, delay_ms, error))
        if not self.looks_soon:
            self.wake()
        job._is_settled = True
        if self.failure is not None and outcome == "ack":
            log.warning("%r was acknowledged too late: %s", job, self.failure)

    def start(self, demand: Demand, job: Job) -> bool:
        """Returns whether a job's handler may start. A prefetched job may have been released, or lost its lease."""
        if not job._is_prefetched:
            return True
        if not demand.prefetch.claim(job):
            return False
        if job.lost:
            job.release()
            return False
        if self.settings.job_timeout is not None:
            self._started.append((job, self._clock() + self.settings.job_timeout))
            if not self.looks_soon:
                self.wake()
        return True

    def is_overdue(self) -> bool:
        """Whether the coordinator has not answered for a whole `lease`."""
        return self._clock() > self._renewed_at + self._lease

    def may_have_to_flush(self) -> bool:
        """False if `flush` would certainly have nothing to wait for, and nothing to say."""
        return bool(self._reported or self._outcomes or self.failure)

    def take_refusals(self) -> LeaseLost | None:
        """The error if an `ack` was refused since the last call."""
        count = self._refused - self._refusals_logged
        if not count:
            return None
        self._refusals_logged += count
        others = f", nor did {count - 1:,} more" if count > 1 else ""
        return LeaseLost(f"the ack of {self._last_refused} did not count{others}: its lease had ended", count=count)

    def trouble(self) -> str:
        """Why the coordinator does not answer, as far as that is known."""
        request = self._request
        return self.metadata.unreachable_reason or str((request and request.last_error) or "")

    # What callers want ---

    def ask(self, demand: Demand) -> None:
        """Asks for jobs."""
        if self.failure is not None or self._is_leaving:
            demand.on_end(self.failure)
        else:
            self._demands.append(demand)

    def end(self, demand: Demand, error: ZBrokerError | None = None) -> None:
        """A demand gets no more jobs, and its prefetched jobs are released."""
        if demand in self._demands:
            self._demands.remove(demand)
            self._release_prefetched(demand)
            demand.on_end(error)

    def end_all(self, error: ZBrokerError | None = None) -> None:
        """No demand gets any more jobs."""
        for demand in list(self._demands):
            self.end(demand, error)

    def cancel(self, demand: Demand) -> None:
        """Ends a demand, and releases those of its jobs that have no outcome."""
        self.end(demand)
        self._take_back(list(demand.busy), "release", "")

    def flush(self, on_done: OnDone) -> None:
        """Calls `on_done` once all outcomes so far are committed, or never will be."""
        self._collect()
        if self._outcomes and self.failure is None:
            self._flushes.append((self._committed + len(self._outcomes), on_done))
        else:
            on_done(self.failure)

    def leave(self, on_done: OnDone, deadline: float) -> None:
        """Commits all outcomes, and leaves the queue. Gives up at the deadline.

        The jobs in hand are left as after a crash, not retried: so the coordinator hands them out apart, and one that
        ends its workers does not take the others with it.
        """
        self._is_leaving, self._on_left, self._give_up_at = True, on_done, deadline
        self.end_all()
        if self.failure is not None or not self._sent.number:
            self.on_failure(ClientClosed("the worker was closed"))

    # Outcomes ---

    def _collect(self) -> None:
        """Takes what other threads have reported. A job's first outcome counts."""
        while self._reported:
            report = self._reported[0]
            job = report[0]
            if self._held.pop(job, None) is not None:
                self._outcomes.append(report)
            elif job._is_revoked and report[1] == "ack":
                self._on_refused(job)
            self._reported.popleft()  # only now, for `may_have_to_flush`

    def _take_back(self, jobs: list[Job], outcome: Outcome, error: str) -> None:
        """Gives an outcome to those of the jobs that the application has not given one."""
        self._collect()
        for job in jobs:
            if self._held.pop(job, None) is not None:
                job._is_revoked = True
                self._outcomes.append((job, outcome, None, error))

    def _release_prefetched(self, demand: Demand) -> None:
        if jobs := demand.prefetch.claim_all():
            self._take_back(jobs, "release", "")
            for job in jobs:
                demand.busy.pop(job, None)

    def _on_refused(self, job: Job) -> None:
        self._last_refused = repr(job)
        self._refused += 1
        log.warning("%r was acknowledged after its lease had ended, and may run again", job)

    def _time_out(self, now: float) -> float:
        """Retries jobs that have taken too long; returns when the next one has."""
        if self.settings.job_timeout is None:
            return inf
        while self._started:
            job, ends_at = self._started.popleft()
            if self._held.pop(job, None) is not None:
                self._held[job] = ends_at
        while first := next((each for each in self._held.items() if each[1] < inf), None):
            job, ends_at = first
            if now < ends_at:
                return ends_at
            error = f"it took longer than job_timeout ({self.settings.job_timeout:g} s)"
            self._take_back([job], "retry", error)
            if job._is_revoked:
                log.warning("%r has failed: %s", job, error)
                job._timed_out = True
                for demand in self._demands:
                    if job in demand.busy:  # its thread may never return
                        self._release_prefetched(demand)
                        self._overdue.append((job, now + HUNG_TIMEOUTS * self.settings.job_timeout))
                if job._interrupt is not None:
                    job._interrupt()
        return inf

    def _report_hangs(self, now: float) -> float:
        """Tells demands of their handlers that hang; returns when the next one does."""
        while self._overdue:
            job, hangs_at = self._overdue[0]
            demand = next((each for each in self._demands if job in each.busy), None)
            if demand is not None and now < hangs_at:
                return hangs_at
            self._overdue.popleft()
            if demand is not None and demand.on_hang is not None:
                job._is_hung = True
                demand.on_hang(job)
        return inf

    # Deciding ---

    def step(self, now: float) -> float | None:
        """Sends what is due; returns when to call again."""
        if now >= self._give_up_at:
            self.on_failure(ClientClosed("the worker was closed"))
        if self.failure is not None:
            return None
        if not self._is_declared:
            return self._declare(now)
        if now >= self._report_at:
            self.looks_soon = False  # before looking: who reports from now on wakes the thread
        self._collect()
        times = [self._time_out(now), self._expire_prefetched(now), self._expire_demands(now), self._give_up_at]
        times.append(self._report_hangs(now))
        if self._outcomes and self._report_at == inf:
            self._report_at, self.looks_soon = now + LINGER, True
        elif not self._outcomes and now >= self._report_at:
            self._report_at = inf
        times.append(self._send(now))
        has_sent_all = self._request is not None and not self._held and self._sent_outcomes == len(self._outcomes)
        if self._report_at > now and not has_sent_all:
            times.append(self._report_at)
        wake_at = min(times)
        return wake_at if wake_at < inf else None

    def progress(self) -> object:
        """Returns a value that changes when a reply or a lost connection needs a `step`; None if unknown."""
        if not self._is_declared or self._locator.address is None:
            return None
        state = self._request and self._request.state
        return self._request, state, self._sent.number, self._locator.address, self.metadata.update_count

    def _declare(self, now: float) -> float | None:
        def on_complete(error: ZBrokerError | None) -> None:
            if self._declaration is not None:
                self._attempts = int(self._declaration.queue.settings.get("attempts", ATTEMPTS_ASSUMED))
            self._declaration, self._is_declared = None, error is None
            if error is None:
                self._cluster_id = self.metadata.cluster_id
                self._cluster_wait.end()
            elif self.settings.wait_for_cluster and is_cluster_away(error):
                self._cluster_wait.note(error, self._clock())
            else:
                self.end_all(error)  # the next demand tries again

        if self._declaration is None and self._demands:
            self._declaration = Declaration(self.settings, self.network, self.metadata, self._random, on_complete, now)
        wake_at = self._declaration.request.step(now) if self._declaration is not None else None
        if not self.settings.wait_for_cluster or not self._demands:
            return wake_at
        if self._declaration is None:
            return now  # it has ended in this step, and the next step goes on
        if (error := self._declaration.request.last_error) is not None:
            self._cluster_wait.note(self.metadata.unreachable_reason or error, now)
        wake_at = min(wake_at or inf, self._expire_demands(now))
        return wake_at if wake_at < inf else None

    def _expire_demands(self, now: float) -> float:
        """Ends demands whose time is up although no reply has come; returns when the next one's is."""
        wake_at = inf
        for demand in list(self._demands):
            if demand.deadline is None:
                demand.deadline = now + demand.timeout
            is_behind_a_wait = self._is_waiting(now) and demand not in self._sent_for
            ends_at = demand.deadline + (0.0 if is_behind_a_wait else self._grace)
            if now >= ends_at:
                self.end(demand)
            else:
                wake_at = min(wake_at, ends_at)
        return wake_at

    def _expire_prefetched(self, now: float) -> float:
        """Releases jobs that have waited behind slow handlers for a whole `lease`; returns when the next ones have."""
        wake_at = inf
        for demand in self._demands:
            if now >= demand.prefetch.expires_at:
                self._release_prefetched(demand)
            wake_at = min(wake_at, demand.prefetch.expires_at)
        return wake_at

    def _is_waiting(self, now: float) -> bool:
        return self._request is not None and self._request.state == "asked" and now < self._waits_until

    def _room(self) -> int:
        room = sum([demand.room for demand in self._demands])
        return min(room, LEASES_MAX - len(self._held))

    def _send(self, now: float) -> float:
        """Begins a request if one is due, and drives it; returns when to look again."""
        is_urgent = self._is_leaving or bool(self._flushes)
        if self._outcomes and (now >= self._report_at or self._room() > self._sent.max_jobs):
            is_urgent = True
        if self._request is not None and self._is_waiting(now) and (is_urgent or not self._demands):
            self._request.cancel()
            self._request, is_urgent = None, True
        if self._request is None:
            # A worker whose handlers hang beyond `job_timeout` stays known, so that the cluster reports it.
            renew_at = self._renewed_at + self._lease / 3 if self._held or self._demands else inf
            if not (is_urgent or now >= renew_at or self._room() > 0):
                return renew_at
            answer_due_s = self._lease / 3 + self.settings.request_timeout
            self._silence = Trouble(grace=max(answer_due_s, USUAL_GAP_S), remind=REMIND_S)
            self._request = RoutedRequest(
                self._next_attempt, self._locator, self.network, self._retries, self._on_reply, now=now
            )
        request = self._request
        is_new = self._renewed_at == -inf and not (self._is_leaving or self.settings.wait_for_cluster)
        if is_new and request.last_error is not None and (never := self._locator.never_reached_error()):
            request.cancel()
            self._request = None
            self.end_all(never)  # the next demand tries again: a cut in the network looks like a wrong address
            return inf
        if self._silence.note(now):
            reason = self.trouble() or "no reason is known"
            log.warning("the coordinator of queue %r does not answer (%s); trying on", self.settings.queue, reason)
        return min(self._locator.step(now) or inf, request.step(now) or inf, self._silence.due_at)

    def _next_attempt(self) -> messages.Work:
        """The request as of now."""
        settings, now = self.settings, self._clock()
        self.worker_id = self.worker_id or self._new_id()
        work = messages.Work(
            queue=settings.queue, worker_id=self.worker_id, number=self._sent.number + 1, topics=list(settings.topics),
            client_id=settings.client_id, max_jobs=max(0, self._room()),
        )  # fmt: skip
        self._collect()  # after `_room`, since callers make room after they report
        self._sent_outcomes = self._add_outcomes(work)
        work.leave = self._is_leaving and self._sent_outcomes == len(self._outcomes)
        wait = 0.0
        if work.max_jobs and not self._outcomes:
            deadline = min([demand.deadline or now for demand in self._demands])
            wait = max(0.0, min(deadline - now, self._lease / 3))
            work.max_wait = math.ceil(wait * 1000)
            work.until_empty = not work.holding and any(demand.until_empty for demand in self._demands)
        self._sent, self._sent_at, self._waits_until, self._sent_for = work, now, now + wait, list(self._demands)
        assert self._request is not None
        # A connection may be dead without a sign. Then another one has to be tried before the leases run out.
        self._request.attempt_timeout = wait + min(settings.request_timeout, max(ATTEMPT_TIMEOUT_MIN, self._lease / 3))
        return work

    def _add_outcomes(self, work: messages.Work) -> int:
        """Puts as many outcomes into a request as fit, and holds all other jobs; returns how many fit."""
        work.holding = [job._receipt for job in self._held if not job._is_revoked]
        leases = min(LEASES_MAX, len(work.holding) + len(self._outcomes))
        room = HEAD_MAX - OTHER_BYTES - RECEIPT_BYTES * leases - sum([len(topic) + 2 for topic in work.topics])
        count = 0
        for job, outcome, delay_ms, error in self._outcomes:
            if outcome == "release" and not delay_ms:  # it takes no room, since a job that is not named is released
                count += 1
                continue
            # The receipts of valid leases are counted above, since they are sent in any case.
            room -= RECEIPT_BYTES if job._is_revoked else 0
            room -= 0 if outcome == "ack" else FAILURE_BYTES + len(error.encode())
            if room < 0 < count:
                break
            count += 1
            if outcome == "ack":
                work.ack.append(job._receipt)
            else:
                failures = {"retry": work.retry, "reject": work.reject, "release": work.release}[outcome]
                failure = messages.Failure(receipt=job._receipt, delay=delay_ms, error=error, suspect=job._has_crashed)
                failures.append(failure)
        work.holding += [report[0]._receipt for report in self._outcomes[count:]][: LEASES_MAX - len(work.holding)]
        return count

    # Replies ---

    def _on_reply(self, reply: ReplyOrError, now: float) -> None:
        self._request = None
        if isinstance(reply, UnknownQueue | UnknownTopic) and self._cluster_id and not self._is_leaving:
            self._fail_unless_new_cluster(reply, now)
            return
        if isinstance(reply, ZBrokerError):
            self.on_failure(reply)
            return
        assert isinstance(reply, messages.WorkReply)
        self._retries.reset()
        if (address := self._locator.address) and (hello := self.network.connected.get(address)):
            self._cluster_id = hello.cluster_id or self._cluster_id  # it may have missed a whole restore
        self._lease, self._renewed_at = reply.lease / 1000 or self._lease, self._sent_at
        self._grace = max(ANSWER_GRACE, GRACE_ANSWERS * (now - self._waits_until))
        if reply.lost:
            self._on_lost(set(reply.lost))
        if (held := reply.held_back) is not None and held != self._held_back:
            self._held_back = held
            log.warning("waiting for %s", open_transaction(held.topic, held.partition, held.offset))
        del self._outcomes[: self._sent_outcomes]
        self._committed += self._sent_outcomes
        while self._flushes and self._flushes[0][0] <= self._committed:
            self._flushes.popleft()[1](None)
        if self._sent.leave:
            self.on_failure(ClientClosed("the worker was closed"))
        elif reply.jobs:
            self._hand_out([Job(leased, self) for leased in reply.jobs], now)
        for demand in self._sent_for:
            if (reply.empty and demand.until_empty) or now >= (demand.deadline or now):
                self.end(demand)

    def _fail_unless_new_cluster(self, error: ZBrokerError, now: float) -> None:
        """Ends the worker if its queue or topic was deleted. In a cluster with another id, waits for the queue.

        The worker declares nothing there: it could get in a restore's way, or have finished jobs run again. It asks for
        the id, since the cache may still have that of the lost cluster.
        """
        name = self.settings.queue

        def check(reply: messages.Reply) -> ZBrokerError | None:
            assert isinstance(reply, messages.MetadataReply)
            # A restore declares a queue first, and gives it its topics later.
            if reply.cluster_id == self._cluster_id or any(one.name == name and one.topics for one in reply.queues):
                return None
            return NotReady("the cluster is a new one, in which the queue is not restored or declared yet")

        def on_metadata(reply: ReplyOrError, now: float) -> None:
            self._request = None
            if isinstance(reply, messages.MetadataReply) and reply.cluster_id != self._cluster_id:
                self.metadata.update(reply, now)
                self._cluster_id, self._locator.fatal_error = reply.cluster_id, None
            else:
                self.on_failure(reply if isinstance(reply, ZBrokerError) else error)

        self.metadata.refresh_urgently(now)  # or warnings would still say that no server answers
        self._waits_until = -inf
        self._request = RoutedRequest(
            messages.Metadata(topics=[], include_queues=True), AnyNode(self.metadata, controller_first=True),
            self.network, self._retries, on_metadata, now=now, check=check,
        )  # fmt: skip

    def _on_lost(self, receipts: set[bytes]) -> None:
        for job in self._held:
            if job._receipt in receipts:
                job._is_revoked = True  # it stays: a late `ack` counts unless another worker has the job
                log.warning("the lease of %r has run out, and the job may run twice", job)
        for at, (job, outcome, _, _) in enumerate(self._outcomes):
            if job._receipt in receipts:
                job._is_revoked = True
                if outcome == "ack" and at < self._sent_outcomes:
                    self._on_refused(job)

    def _hand_out(self, jobs: list[Job], now: float) -> None:
        self._held.update(dict.fromkeys(jobs, now + (self.settings.job_timeout or inf)))
        self._report_at, self.looks_soon = now + LINGER, True  # so the outcomes of quick jobs wake nobody
        for job in [job for job in jobs if job._is_suspect and not self.suspects.admit(job)]:
            jobs.remove(job)
            self.settle(job, "release", int(SUSPECT_DELAY_MS * (0.5 + self._random())))
            self._report_at = now  # the other suspect may end the process at any moment
            self.wake()
        for demand in list(self._demands):
            room = demand.room
            share, jobs = jobs[:room], jobs[room:]
            if share and self._admit(demand, share, now):
                demand.busy.update(dict.fromkeys(share))
                demand.on_jobs(share)
                if demand.once:
                    self.end(demand)
        self._take_back(jobs, "release", "")

    def _admit(self, demand: Demand, jobs: list[Job], now: float) -> bool:
        """Returns whether a demand gets its share of a reply. If not, the jobs are released."""
        if demand.prefetch.limit and self._attempts == 1 and not self._is_prefetch_warned:
            self._is_prefetch_warned = True
            log.warning(
                "prefetch has no effect, since queue %r has attempts=1: a crash would make jobs dead that never "
                "started; set attempts to 2 or more",
                self.settings.queue,
            )
        free = demand.free
        if not demand.prefetch.admit(jobs, free, self._attempts, now + self._lease):
            self._take_back(jobs, "release", "")
            return False
        for job in jobs[free:]:
            self._held[job] = inf  # `job_timeout` counts from its start
        return True

    # The end ---

    def wind_down(self, now: float) -> bool:
        """The worker was garbage collected, or the program ends: it leaves as at `close`."""
        if not self._is_leaving:
            self.leave(lambda _error: None, now + CLOSE_TIMEOUT)
        return self.failure is not None

    def on_failure(self, error: ZBrokerError) -> None:
        """Ends the worker for good, and everything that waits for it."""
        if self.failure is None:
            self._collect()
            self.failure = error
            if unsent := sum(report[1] != "release" for report in self._outcomes):
                reason = self.trouble() or error
                log.warning("jobs whose outcome was not confirmed, and which may run again: %d (%s)", unsent, reason)
        for request in (self._request, self._declaration and self._declaration.request):
            if request:
                request.cancel()
        self._request = self._declaration = None
        self._locator.stop()
        for job in self._held:
            job._is_revoked = True
        self.end_all(self.failure)
        while self._flushes:
            self._flushes.popleft()[1](self.failure)
        on_left, self._on_left = self._on_left, lambda _error: None
        on_left(None)
