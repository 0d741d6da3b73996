"""Runs one worker: a process that does its share of a stream app's work.

Making a `Worker` checks the program against what the app has stored, and creates the app's internal topics
(`registry`). `run` then joins the app's consumer group, which spreads the tasks over all workers (`membership`). It
loops until it is stopped, a task fails, or the input of a run with `until_end` has ended. Each pass handles the
cluster's replies, steps the tasks (`TaskManager`), and reports their positions as the group's lag (`LagReporter`).

The thread that calls `run` runs all tasks, and so the application's plain functions. Other threads only post work to it
through the host. The worker also reports its counts of failed records to the nodes, for their health findings.
"""

from __future__ import annotations

import contextlib
import gc
import os
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import msgspec

from zbroker.base.forks import exit_if_forked
from zbroker.base.local_state import local_state_folder
from zbroker.base.service_reports import NAME_VARIABLE
from zbroker.base.system.file_names import local_name
from zbroker.base.units import Address
from zbroker.client.admin.batch_client import StreamsClient
from zbroker.client.consumer.consumer import Consumer
from zbroker.client.outcomes import OutcomeReports, Totals, reporting_outcomes
from zbroker.client.part_names import APP_PREFIX
from zbroker.client.records import APP_NOTE
from zbroker.protocol.messages import PartOutcomes
from zbroker.shared.lag import BY_HAND_NOTE
from zbroker.streams.task.progress import Outcomes, TaskSettings
from zbroker.streams.task.task_manager import TaskManager
from zbroker.streams.topology import Pipeline, internal_topic
from zbroker.streams.worker.host import ClusterHost, log
from zbroker.streams.worker.lag_reporter import LagReporter
from zbroker.streams.worker.membership import Membership
from zbroker.streams.worker.program import program_digest
from zbroker.streams.worker.registry import REGISTRY, check_program, plan_backfills, provide_error_topic, register
from zbroker.streams.worker.stuck import StuckWatch

FULL_COLLECTION_THRESHOLD = 100
"""The third value of `gc.set_threshold`, which makes full garbage collections rarer.

A transaction's objects live long enough to reach the oldest generation. At the default of 10, full collections take up
to a tenth of the time.
"""


class WorkerSettings(msgspec.Struct, frozen=True):
    """The options of `App` that do not concern tasks. Times are seconds."""

    servers: str | None
    key: str | None
    start: Any
    tasks: int | None
    state_dir: Path | None
    session_timeout: float
    stuck_after: float
    http: Address | None
    backfill: bool = False
    stops_at_malformed: bool = False


def state_folder(chosen: Path | None, cluster_id: str, app: str) -> Path:
    """The folder of an app's local stores."""
    return Path(chosen or local_state_folder("streams"), cluster_id, local_name(app))


def check_start(pipelines: list[Pipeline], servers: str | None, key: str | None, *, backfill: bool = False) -> None:
    """Raises the error with which a worker would refuse to start, without changing the cluster or joining the group."""
    with StreamsClient(servers, key=key) as client:
        host = ClusterHost(client)
        known = check_program(host, pipelines, is_trial=True)
        if backfill:
            plan_backfills(host, pipelines, known or {}, is_trial=True)


def register_app(pipelines: list[Pipeline], settings: WorkerSettings) -> None:
    """Does what a worker does before it joins the group: checks the app, makes its topics, and begins a backfill."""
    with StreamsClient(settings.servers, key=settings.key) as client:
        register(ClusterHost(client), pipelines, start=settings.start, tasks=settings.tasks, backfill=settings.backfill)


def totals(pipelines: list[Pipeline], manager: TaskManager, malformed_to: str | None = None) -> Totals:
    """Returns the counts of the pipelines that set records aside, and the flaws of those that run with a flaw.

    Any other pipeline stops at its first failure, and so has nothing to count. A flaw is a reason why a pipeline's
    results may be wrong. Each report has to name a topic, so a flaw is reported under the app's registry topic.
    """
    registry = internal_topic(pipelines[0].app, REGISTRY)
    flaws = {
        (registry, name): PartOutcomes(name=name, error=counts.flaw)
        for name, counts in manager.outcomes.items()
        if counts.flaw
    }
    return flaws | {
        (topic, pipeline.name): _report(pipeline, manager.outcomes[pipeline.name])
        for pipeline in pipelines
        if (topic := pipeline.on_error or malformed_to)
    }


def _report(pipeline: Pipeline, counts: Outcomes) -> PartOutcomes:
    # Nobody has chosen the app's own topic, so nobody would look there without a finding.
    key = counts.keys.latest() if pipeline.on_error else counts.unretried.latest()
    return PartOutcomes(
        name=pipeline.name, taken=counts.taken, malformed=counts.malformed, raised=counts.raised,
        retried=counts.retried, error=counts.error, rejected_key=key, keys=counts.tally.take(),
        is_typed=all(source.is_typed for source in pipeline.sources if not source.is_table),
    )  # fmt: skip


@contextlib.contextmanager
def _few_full_collections() -> Iterator[None]:
    """Makes full garbage collections rare. Short-lived cycles of the app's functions are collected as before."""
    young, middle, old = gc.get_threshold()
    gc.set_threshold(young, middle, max(old, FULL_COLLECTION_THRESHOLD))
    try:
        yield
    finally:
        gc.set_threshold(young, middle, old)


class Worker:
    """Connects a `TaskManager` to the cluster. Making a worker checks the app, and creates its internal topics."""

    def __init__(self, pipelines: list[Pipeline], settings: WorkerSettings, task_settings: TaskSettings) -> None:
        self._app, self._settings = pipelines[0].app, settings
        self._logs = [stage.commit_log for pipeline in pipelines for stage in pipeline.stages]
        with contextlib.ExitStack() as resources:
            client = resources.enter_context(
                StreamsClient(settings.servers, key=settings.key, client_id=APP_PREFIX + self._app)
            )
            self._host = host = ClusterHost(client, task_settings.concurrency)
            resources.callback(host.jobs.close)
            entries = register(host, pipelines, start=settings.start, tasks=settings.tasks, backfill=settings.backfill)
            starts = {name: entry.starts for name, entry in entries.items()}
            task_settings = msgspec.structs.replace(task_settings, cluster_id=client.metadata().cluster_id)
            stops = settings.stops_at_malformed or task_settings.until_end  # its caller is there to see the error
            if not stops and not all(pipeline.on_error for pipeline in pipelines):
                own_topic = provide_error_topic(host, self._app)
                task_settings = msgspec.structs.replace(task_settings, malformed_to=own_topic)
            host.folder = state_folder(settings.state_dir, task_settings.cluster_id, self._app)
            self._manager = TaskManager(pipelines, host, task_settings, starts)
            self._manager.backfills = {name: entry.backfill for name, entry in entries.items()}
            resources.callback(self._manager.close)
            self._lag_reporter = LagReporter(pipelines, host, self._manager)
            resources.callback(self._lag_reporter.close)
            is_service = bool(os.environ.get(NAME_VARIABLE))  # a service has findings of its own
            if not (is_service or task_settings.until_end):
                self._lag_reporter.metadata = BY_HAND_NOTE
            count = partial(totals, pipelines, self._manager, task_settings.malformed_to)
            reports = OutcomeReports(self._app, program_digest(pipelines))
            resources.enter_context(reporting_outcomes(client, reports, count))
            if settings.http is not None:
                from zbroker.streams.worker.metrics import serve_metrics

                resources.enter_context(serve_metrics(settings.http, self._app, self._manager))
            self._resources = resources.pop_all()

    def stop(self, *, on_purpose: bool) -> None:
        """Has `run` commit, deliver, leave the group and return. For any thread, and for signal handlers.

        Args:
            on_purpose: somebody wants the app stopped, so its absence is no finding.
        """
        if on_purpose:
            self._lag_reporter.metadata = APP_NOTE
        self._manager.halt.is_set = True
        self._host.post(self._manager.stop)

    def run(self) -> None:
        """Runs tasks until `stop` is called or the input has ended. Raises the error of a task that has failed."""
        host, manager, settings = self._host, self._manager, self._settings
        # The member reads nothing. It would commit any other start, which would count as a lag in the commit logs.
        open_consumer = partial(
            Consumer, settings.servers, *self._logs, group=self._app, auto_commit=False, start="earliest",
            session_timeout=settings.session_timeout, client_id=host.name, key=settings.key,
        )  # fmt: skip

        def follow_group() -> None:
            manager.assign(membership.assigned)
            if membership.error is not None:
                manager.stop()
            log.info("app %s, worker %s: tasks assigned: %d", self._app, host.name, len(membership.assigned))

        watch = StuckWatch(settings.stuck_after, manager.halt)
        membership = Membership(open_consumer, lambda: host.post(follow_group), watch)
        with contextlib.closing(membership), self._resources, _few_full_collections():
            wake_at = 0.0
            pid = os.getpid()
            while not self._lag_reporter.is_done:
                host.wait(wake_at)
                wake_at = min(self._step_tasks(pid), self._lag_reporter.step())
                membership.report(frozenset(manager.tasks))
        if error := manager.error or membership.error:
            raise error

    def _step_tasks(self, pid: int) -> float:
        """Lets the tasks work, and returns when to do so again. Ends a child that the app has forked when it exits."""
        try:
            return self._manager.step()
        except SystemExit as error:
            exit_if_forked(pid, error)  # else it would close the stores and leave the group, which are its parent's
            raise
