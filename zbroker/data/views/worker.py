"""Runs all views of one process in one thread. A view that fails does not stop the others.

The views share one cache, with one copy of each input topic. In each `step`, every view that has work gets a *time
slice*: it reads its feeds, copies missing records, and refreshes some rows. Long work is spread over many steps, so
that a view with a backlog does not hold up the views that are up to date. A view that reads another view of this worker
starts after that view. Between steps, the worker sleeps until a record arrives or a view is due.

| after | the view |
|---|---|
| a successful time slice | is idle for long enough to stay within its share of the CPU, unless it has a backlog |
| an error | keeps its rows, and is tried again after a growing pause |
| an error in a definition that has never worked | counts as refused, unless the worker is a service |
| a newer worker has taken it over | stands by, and checks now and then whether that worker still writes |
| a failure of the cache | waits with all other views until a new cache has been created |

`run` returns once no view has a reason to keep the process alive.

The worker also logs each view's problem once, and keeps the lasting ones in `troubles`, which another thread sends to
the nodes as findings.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import duckdb

from zbroker.base.heap import HeapKeeper
from zbroker.base.text import format_count
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.cluster_wait import ClusterWait, is_cluster_away
from zbroker.client.part_names import VIEW_PREFIX
from zbroker.client.periods import ALWAYS
from zbroker.client.producer.producer import Producer
from zbroker.data.queries.session import explaining_errors
from zbroker.data.views import rules
from zbroker.data.views.cache import Cache, CacheFailed
from zbroker.data.views.definition import Definition
from zbroker.data.views.feed import SLICE_S, Feed
from zbroker.data.views.feeds import DAMAGES_MAX, LOOK_S, Feeds
from zbroker.data.views.findings import Trouble
from zbroker.data.views.pause import Pause
from zbroker.data.views.progress import offsets_of
from zbroker.data.views.schedule import pause_after, rank, retry_pause
from zbroker.data.views.view import Messages, Replaced, View
from zbroker.data.views.watchdog import Watchdog
from zbroker.errors import (
    InvalidRequest,
    ProducerFenced,
    ServersUnreachable,
    TopicChanged,
    TransactionAborted,
    UnknownTopic,
    WaitTimedOut,
    ZBrokerError,
)
from zbroker.shared.security.keys import KeyOption

OUTAGE_GRACE_S = 30.0
"""An outage that is shorter than this, such as a fail-over, is neither reported as a finding nor logged."""
FENCED_PAUSE_S = 10.0
"""How long a fenced worker waits for a sign of its successor, which commits a `Note` with the view's offsets.
If no newer note appears, the worker was fenced because the cluster has lost the producer's id."""
REPLACED_PAUSE_S = 60.0
"""How long a replaced worker waits between checks of whether its successor still writes the view."""
WAIT_MAX_S = 5.0
"""The longest time that the worker sleeps between two steps."""


class Settings(NamedTuple):
    """The settings that all views of a worker share.

    Attributes:
        is_service: whether a view that has never worked keeps trying too. Its finding then has the cause.
    """

    servers: str | None = None
    key: KeyOption = None
    timeout: float = 10.0
    memory: int | None = None
    until_end: bool = False
    wait_for_cluster: bool = False
    is_service: bool = False


@dataclass
class _Job:
    """A view, with the state of its scheduling and its failures.

    Attributes:
        upstream: the names of this worker's views whose rows this view reads.
        every: the pause that `--every` asks for.
        worked_at: when the view's last successful time slice ended.
        idle_until: the view gets no time slice before this time.
        busy_s: for how long the view has worked since it was last up to date; None while it is. It decides the order
            among the views that are catching up.
        damages: how many time slices in a row have met a damaged file of the cache. The first few are no failure, since
            the file's records are converted again.
        error: the error of the view's last time slice, if that failed.
        pause: the wait after the last failure, from which the next one grows.
        has_caught_up: whether the view has ever been up to date, or has waited for its first record.
        is_over: whether the process may end as far as this view is concerned. That is so once the view is refused or
            replaced, is done or has failed with `--until-end`, or has given up on the cluster.
        logged: the problem that was logged last.
        is_outage_logged: whether that problem is an outage that still lasts.
    """

    view: View
    messages: Messages
    upstream: list[str]
    every: Pause
    worked_at: float = -math.inf
    idle_until: float = -math.inf
    busy_s: float | None = 0.0
    damages: int = 0
    error: Exception | None = None
    failing_since: float = math.inf
    pause: float = 0.0
    has_caught_up: bool = False
    is_over: bool = False
    logged: str = ""
    is_outage_logged: bool = False


class Worker:
    """Runs a set of views. Another thread may use `stop`, `interrupt`, `retire`, `served` and the attributes.

    Args:
        messages: returns the log callbacks for a view's name. The empty name stands for the messages about the local
            copies of the input topics.
        explain: returns the message to show for an error.

    Attributes:
        troubles: the problems that the nodes should report, by view name.
        watchdog: learns of all progress. Another thread has to count its seconds.
    """

    def __init__(
        self,
        definitions: Mapping[str, Definition],
        settings: Settings,
        messages: Callable[[str], Messages],
        explain: Callable[[Exception], str] = str,
    ) -> None:
        self.troubles: dict[str, Trouble] = {}
        self.watchdog = Watchdog(settings.timeout)
        self._definitions = definitions
        self._settings = settings
        self._messages = messages
        self._explain = explain
        self._is_stopping = False
        self._has_reached_cluster = False
        self._cluster_wait = ClusterWait("the worker")
        self._heap = HeapKeeper()
        self._jobs: dict[str, _Job] = {}
        self._cache_failure: CacheFailed | None = None
        self._cache_pause = 0.0
        """The wait after the cache's last failure; 0 once all views work with a new cache."""
        self._reopens_at = -math.inf
        self._cpu_at_reopening = 0.0
        self._copies = contextlib.ExitStack()
        """Closes the views and their cache."""
        with contextlib.ExitStack() as stack:
            self.client = stack.enter_context(StreamsClient(settings.servers, settings.timeout, key=settings.key))
            stack.enter_context(self._copies)
            self._open_views()
            self._stack = stack.pop_all()

    @property
    def served(self) -> list[str]:
        """The views whose worker this is, whether they work or fail. Empty with `--until-end`, which soon exits."""
        if self._settings.until_end:
            return []
        return [name for name, job in self._jobs.items() if not isinstance(job.error, Replaced)]

    @property
    def errors(self) -> dict[str, Exception]:
        """The errors that keep views from being up to date, by view name."""
        errors = {name: job.error or job.view.error for name, job in self._jobs.items()}
        return {name: error for name, error in errors.items() if error is not None}

    @property
    def is_over(self) -> bool:
        """Whether no view has anything left to do or to wait for."""
        return all(job.is_over for job in self._jobs.values())

    def explain(self, error: Exception) -> str:
        """Returns the message to show for an error."""
        return str(error) if isinstance(error, Replaced) else self._explain(error)

    def run(self) -> None:
        """Runs the views until `stop` is called, or until `is_over` is true."""
        with contextlib.suppress(KeyboardInterrupt):  # an interrupted SQL statement raises it
            while not self._is_stopping:
                self._feeds.bell.clear()
                self.step()
                if self.is_over:
                    return
                wait = min(map(self._due_at, self._jobs.values())) - time.monotonic()
                if wait > 0 and not self._is_stopping:
                    self._feeds.bell.wait(min(wait, WAIT_MAX_S))
        for job in self._jobs.values():
            if job.error is None:
                with contextlib.suppress(ZBrokerError):  # if this fails, the next worker merely starts with some lag
                    job.view.finish()

    def step(self) -> None:
        """Gives one time slice to each view that has work to do."""
        self.watchdog.on_progress()
        try:
            if self._cache_failure is None:
                self._run_views()
                self._feeds.tidy()
                if not any(isinstance(job.error, CacheFailed) for job in self._jobs.values()):
                    self._cache_pause = 0.0
            elif time.monotonic() >= self._reopens_at and self._cache_failure.has_room():
                self._cpu_at_reopening = time.thread_time()
                self._open_views()
        except CacheFailed as failure:
            self._on_cache_failure(failure)
        for job in self._jobs.values():
            self._log_state(job)
        self.troubles = {name: found for name, job in self._jobs.items() if (found := self._trouble_of(job))}
        self._heap.on_tick()

    def _run_views(self) -> None:
        planned: dict[str, list[Feed]] = {}
        # All views plan before any of them reads, so that one copy of a topic meets the needs of all views.
        for name, job in self._jobs.items():
            if self._due_at(job) <= time.monotonic():
                with self._time_slice(job):
                    planned[name] = job.view.plan()
        read: dict[Feed, Exception | None] = {}
        jobs = [(self._jobs[name], feeds) for name, feeds in planned.items()]
        behind = [(job, feeds) for job, feeds in jobs if job.busy_s is not None]
        behind.sort(key=lambda found: rank(found[0].busy_s or 0, found[0].view.recent_since))
        for job, feeds in jobs:
            if job.busy_s is None:
                self._run_view(job, feeds, read)
        # However many views have to catch up, no further one starts after `SLICE_S`, so the others wait only briefly.
        deadline = time.monotonic() + SLICE_S
        for job, feeds in behind:
            self._run_view(job, feeds, read)
            if time.monotonic() > deadline:
                break

    def _run_view(self, job: _Job, feeds: list[Feed], read: dict[Feed, Exception | None]) -> None:
        if self._is_stopping:
            return
        began = time.monotonic()
        with self._time_slice(job):
            for feed in feeds:
                self._read_once(feed, read)
            job.view.fill()
            is_paused = time.monotonic() < job.every.until
            if not is_paused:
                job.view.refresh()
                self._on_success(job)
            job.every.end_by(job.view.latest_refresh_at())
            job.damages = 0
            if job.view.is_current or (is_paused and job.view.query.complete() == ALWAYS):
                job.busy_s = None
                return
        job.busy_s = (job.busy_s or 0) + time.monotonic() - began

    def stop(self, *, is_wanted: bool = True) -> None:
        """Makes `run` return soon.

        Args:
            is_wanted: whether somebody wants the views to stop. If not, the nodes will miss their worker.
        """
        if is_wanted and not self._settings.until_end:
            for job in self._jobs.values():
                job.view.progress.worker = "stopped"
        self._is_stopping = True
        self._feeds.bell.set()

    def retire(self) -> None:
        """Stores the stop of the views that `run` could not finish, because they fail or are still busy."""
        if not self._settings.until_end:
            for job in self._jobs.values():
                job.view.progress.retire()

    def interrupt(self) -> None:
        """Interrupts the running SQL statement. Call `stop` first."""
        self._cache.interrupt()

    def close(self) -> None:
        """Closes the connections, and removes the local copies of the input topics."""
        self._stack.close()

    def _open_views(self) -> None:
        """Creates the cache, and the views on it."""
        with contextlib.ExitStack() as stack:
            self._cache = stack.enter_context(contextlib.closing(Cache(self._settings.memory)))
            self._feeds = Feeds(self._cache, self.client, self._messages("").warn)
            jobs = {}
            for name in self._definitions:
                jobs[name] = self._new_job(name)
                stack.callback(jobs[name].view.close)
            order = rules.in_order({name: job.upstream for name, job in jobs.items()})
            self._jobs = {name: jobs[name] for name in order}
            self._copies.push(stack.pop_all())
        self._cache_failure = None

    def _new_job(self, name: str) -> _Job:
        definition = self._definitions[name]
        messages = self._messages(name)
        new_producer = partial(self._new_producer, name)
        view = View(name, definition, self._feeds, new_producer, messages, on_progress=self.watchdog.on_progress)
        every_s = 0.0
        if not self._settings.until_end:
            view.progress.worker = "running"
            every_s = definition.every / 1000
        job = _Job(view, messages, _views_read_by(view, sorted(self._definitions)), Pause(every_s))
        if (former := self._jobs.get(name)) is not None:
            # A worker that has taken the view over meanwhile stays the newer worker.
            view.progress.epoch = former.view.progress.epoch
            job.error, job.logged = former.error, former.logged
        return job

    def _on_cache_failure(self, failure: CacheFailed) -> None:
        """Gives up the cache, and has all views wait for a new cache."""
        self._cache_failure = failure
        wasted = time.thread_time() - self._cpu_at_reopening if self._cache_pause else 0.0
        self._cache_pause = retry_pause(self._cache_pause, wasted)
        self._reopens_at = time.monotonic() + self._cache_pause
        self._copies.close()
        for job in self._jobs.values():
            if not (job.is_over or isinstance(job.error, Replaced)):
                job.error = failure
                job.is_over = self._settings.until_end

    def _new_producer(self, name: str, transaction_timeout: float) -> Producer:
        settings = self._settings
        return Producer(
            settings.servers,
            key=settings.key,
            client_id=VIEW_PREFIX + name,
            transactional_id=name,
            transaction_timeout=transaction_timeout,
            request_timeout=settings.timeout,
            delivery_timeout=max(settings.timeout, OUTAGE_GRACE_S),
        )

    def _due_at(self, job: _Job) -> float:
        if self._cache_failure is not None or (job.is_over and self._settings.until_end):
            return math.inf
        for other in map(self._jobs.__getitem__, job.upstream):
            # After a failure of the cache, the upstream view is merely copying its input again.
            has_failed = not (other.error is None or isinstance(other.error, CacheFailed) or self._settings.until_end)
            if other is not job and not (other.has_caught_up or other.is_over or has_failed or other.view.written):
                return math.inf  # the upstream view's topic may not exist yet
            if other is not job and self._settings.until_end and not other.is_over:
                return math.inf
        if time.monotonic() < job.every.until and job.view.query.complete() == ALWAYS:
            # The copies follow during a pause, so that the next refresh has no backlog and is a single transaction.
            return max(job.idle_until, min(job.every.until, job.worked_at + LOOK_S))
        return max(job.idle_until, job.view.due_at())

    def _read_once(self, feed: Feed, read: dict[Feed, Exception | None]) -> None:
        """Reads a feed once in a step, however many views need it."""
        if feed not in read:
            read[feed] = None
            try:
                with explaining_errors():
                    self._feeds.read(feed)
            except (ZBrokerError, OSError) as error:
                read[feed] = error
        if (failure := read[feed]) is not None:
            raise failure

    @contextlib.contextmanager
    def _time_slice(self, job: _Job) -> Iterator[None]:
        """Wraps a view's work, and delays its next time slice. The delay is longer if the work fails."""
        self.watchdog.on_progress()
        cpu_before = time.thread_time()
        try:
            yield
        except duckdb.FatalException as error:
            raise self._cache.failure(error) from None
        except Exception as error:
            if self._feeds.is_damage(error):
                job.view.is_current = False
                job.damages += 1
                if job.damages <= DAMAGES_MAX:
                    return  # the next time slice converts the file's records again
            self._on_failure(job, error, time.thread_time() - cpu_before)
        else:
            self._has_reached_cluster = True
            self._cluster_wait.end()
            job.worked_at = time.monotonic()
            if job.has_caught_up and not job.view.has_backlog:
                job.idle_until = time.monotonic() + pause_after(time.thread_time() - cpu_before)

    def _on_success(self, job: _Job) -> None:
        view = job.view
        # A failure of the cache may come back while the new cache is filled or tidied. So it counts as over only once
        # the view is up to date, and the tidying is then done in this same step.
        if isinstance(job.error, CacheFailed):
            if not view.is_current:
                return
            self._feeds.tidy_soon()
        if self._settings.until_end and view.is_current:
            view.finish()
            self._feeds.expect_news(view.name)
        job.error = None
        job.failing_since = math.inf
        job.pause = 0.0
        job.is_over = self._settings.until_end and view.is_current
        if view.is_current and not view.is_waiting:
            job.every.on_refreshed((offsets_of(view.query.feeds), view.written), time.monotonic())
        if view.is_current and not job.has_caught_up:
            job.has_caught_up = True
            job.logged = ""
            if not view.is_waiting and view.error is None:
                job.messages.say(f"up to date, after writing {format_count(view.written, 'change')}")

    def _on_failure(self, job: _Job, error: Exception, duration: float) -> None:
        settings = self._settings
        now = time.monotonic()
        job.error = error
        job.every.end_by(now)  # only a refresh ends a failure
        job.failing_since = min(job.failing_since, now)
        job.pause = retry_pause(job.pause, duration)
        if isinstance(error, Replaced):
            note = job.view.progress.note  # the successor leaves records unread during its own pauses
            job.pause = REPLACED_PAUSE_S + (note.definition.every / 1000 if note else 0)
        elif isinstance(error, ProducerFenced):
            job.pause = FENCED_PAUSE_S
        job.idle_until = now + job.pause
        if _is_outage(error):
            is_patient = settings.wait_for_cluster or (self._has_reached_cluster and not settings.until_end)
            job.is_over = not is_patient
            if job.is_over and isinstance(error, ServersUnreachable):
                for other in self._jobs.values():  # each view would otherwise wait for the same timeout
                    if not other.is_over:
                        other.error, other.is_over, other.idle_until = error, True, math.inf
        else:
            is_refused = not (job.view.is_accepted or settings.is_service)
            job.is_over = settings.until_end or isinstance(error, Replaced) or is_refused

    def _log_state(self, job: _Job) -> None:
        """Logs each new problem once, and logs its end. The worker's caller reports the errors that end the worker."""
        error = job.error or job.view.error
        if error is not None and (self.is_over or (self._settings.until_end and job.is_over)):
            return
        problem = job.view.doubt
        if error is not None and _is_outage(error) and not self._has_reached_cluster:
            self._cluster_wait.note(error, time.monotonic())
            return
        if error is not None and _may_pass(error) and (_is_brief(job) or job.is_outage_logged):
            return  # each attempt's message names another node, and would be logged as a new problem
        job.is_outage_logged = error is not None and _may_pass(error)
        if error is not None:
            outlook = "it stands by" if isinstance(error, Replaced) else "the view keeps its rows, and keeps trying"
            problem = f"{self.explain(error).rstrip('.')}; {outlook}"
        elif not job.view.is_current:
            return
        if problem and problem != job.logged:
            job.messages.warn(problem)
        elif job.logged and not problem:
            job.messages.say("up to date again")
        job.logged = problem

    def _trouble_of(self, job: _Job) -> Trouble | None:
        view = job.view
        topics = (view.name, *view.query.inputs)
        error = job.error or view.error
        if error is None:
            return Trouble(view.doubt, topics, is_warning=True) if view.doubt else None
        if (_may_pass(error) and _is_brief(job)) or isinstance(error, Replaced | ProducerFenced):
            return None
        missing = error.details.get("topic", "") if isinstance(error, UnknownTopic) else ""
        return Trouble(self.explain(error), topics, is_warning=False, missing_topic=missing)


def _is_outage(error: Exception) -> bool:
    return isinstance(error, ZBrokerError) and is_cluster_away(error)


def _may_pass(error: Exception) -> bool:
    return _is_outage(error) or isinstance(error, TransactionAborted | WaitTimedOut | TopicChanged)


def _is_brief(job: _Job) -> bool:
    return time.monotonic() < job.failing_since + OUTAGE_GRACE_S


def _views_read_by(view: View, names: list[str]) -> list[str]:
    try:
        return sorted(set(filter(None, view.query.topics_among(names).values())))
    except InvalidRequest:
        return []  # the view's first time slice reports the error
