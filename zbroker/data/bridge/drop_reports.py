"""Reports a bridge's troubles to all nodes of its cluster, which show them as findings in `cluster status`.

A bridge often runs unattended, so a warning in its own log is not enough. There are three kinds of report:

- Messages that the bridge has dropped, for the finding `bridge_dropping`. An *overrun* counts too: a time in which the
  bridge could not read from a publisher, which may have dropped messages meanwhile.
- The other bridges of the same file of bridges that have failed, for `bridge_failing`. They cannot report for
  themselves, since they may lack a topic or a right.
- The rows of a view that the bridge's SQL table lacks, because they do not fit.

A bridge with nothing to report opens no connection for this.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Iterator, Mapping
from math import inf
from time import monotonic

from zbroker.base.log_limits import LogLimiter
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.outcomes import IDLE_INTERVAL_S, INTERVAL_S, reportable
from zbroker.client.topic_patterns import is_pattern, matches
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.inbound.topic_writer import NAME_MAX
from zbroker.data.bridge.set_aside.error_topic import bridge_name
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import (
    DROPS_KEPT_MS,
    OUTCOME_PARTS_MAX,
    BridgeDrops,
    BridgeFailure,
    ReportOutcomes,
)

LAST_REPORT_S = 1.0
"""How long a bridge that ends waits for the nodes to take its last report."""


def reported_name(job: BridgeRun) -> str:
    """Returns a bridge's name in findings."""
    return (job.name or bridge_name(job.settings))[:NAME_MAX]


class DropReports:
    """Decides when to report. Times are monotonic seconds."""

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._forgotten = (0, 0)
        """The job's drops and seconds of overrun when the last finding ended."""
        self._limiter = LogLimiter(IDLE_INTERVAL_S)

    def due(self, now: float) -> BridgeDrops | None:
        """Returns the report that is due. It is repeated from time to time, since a node may have missed it."""
        job = self._job
        totals = (job.dropped, job.overrun_seconds)
        at, cause = job.last_drop
        if now - at >= DROPS_KEPT_MS / 1000:
            self._forgotten = totals
            return None
        if not self._limiter.admits(totals, now):
            return None
        return BridgeDrops(
            name=reported_name(job),
            dropped=totals[0] - self._forgotten[0],
            overrun_seconds=totals[1] - self._forgotten[1],
            ago=max(0, int((now - at) * 1000)),
            cause=reportable(cause),
        )


class FailureReports:
    """Decides when to report failed bridges. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._reported: Mapping[str, str] = {}
        self._reported_at = -inf

    def due(self, causes: Mapping[str, str], now: float) -> list[BridgeFailure]:
        """Returns the failures that are due, and those that have ended, without a cause."""
        if causes == self._reported and now < self._reported_at + IDLE_INTERVAL_S:
            return []
        names = sorted({*causes, *self._reported})[:OUTCOME_PARTS_MAX]
        self._reported = causes
        self._reported_at = now
        return [BridgeFailure(name[:NAME_MAX], reportable(causes.get(name, ""))) for name in names]


class LeftOutReports:
    """Decides when to report the rows that a table lacks. Times are monotonic seconds.

    A bridge that ends does not take its report back, so the finding outlasts a restart.
    """

    def __init__(self, job: BridgeRun) -> None:
        self._job = job
        self._reported: str | None = None
        self._reported_at = -inf

    def due(self, now: float) -> list[BridgeFailure]:
        """Returns the report that is due. It has no cause once the table has all rows."""
        cause = self._job.left_out
        if cause is None or (cause == self._reported and (not cause or now < self._reported_at + IDLE_INTERVAL_S)):
            return []
        self._reported = cause
        self._reported_at = now
        return [BridgeFailure(reported_name(self._job), reportable(cause), is_warning=True)]


@contextlib.contextmanager
def reporting_drops(job: BridgeRun) -> Iterator[None]:
    """Reports from a thread, so that a node that does not answer holds no message up."""
    reports = DropReports(job)
    failure_reports = FailureReports()
    left_out_reports = LeftOutReports(job)
    ended = threading.Event()

    def report() -> None:
        settings = job.settings
        with (
            contextlib.suppress(ZBrokerError),
            BatchClient(settings.servers, settings.timeout, key=settings.key) as client,
        ):
            is_last = False
            while not is_last:
                is_last = ended.wait(INTERVAL_S)
                drops = reports.due(monotonic())
                failures = failure_reports.due({} if is_last else job.failed_bridges.copy(), monotonic())
                failures = [*left_out_reports.due(monotonic()), *failures][:OUTCOME_PARTS_MAX]
                if drops is not None or failures:
                    _send(job, client, drops, failures)

    thread = threading.Thread(target=report, name="zbroker-bridge-drops", daemon=True)
    thread.start()
    try:
        yield
    finally:
        ended.set()
        thread.join(LAST_REPORT_S)


def _send(job: BridgeRun, client: BatchClient, drops: BridgeDrops | None, failures: list[BridgeFailure]) -> None:
    """Sends a report in the name of a topic on which the bridge has a right."""
    settings = job.settings
    topic = (settings.source if settings.source.kind == "topic" else settings.sink).address
    with contextlib.suppress(ZBrokerError):  # the work itself tells of an outage
        if is_pattern(topic):
            topic = min((one.name for one in client.topics() if matches([topic], one.name)), default="")
        if topic:
            client.report_outcomes([ReportOutcomes(topic=topic, drops=drops, failures=failures)])
