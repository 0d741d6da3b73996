"""Reports to all nodes how many records a pipeline or a bridge has processed, and how many of them have failed.

A program that sets every record aside as failed still runs and has no lag, so it would look healthy. From these reports
the nodes decide whether to show a finding. A *part* is one pipeline or bridge. The process counts totals, and each
report has the differences since the last one. It is sent every second while the counts change, and otherwise every ten.
"""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable, Iterator, Mapping
from math import inf
from time import monotonic

from msgspec.structs import replace

from zbroker.client.admin.batch_client import BatchClient
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import OUTCOME_ERROR_MAX, OUTCOME_PARTS_MAX, KeyOutcomes, PartOutcomes, ReportOutcomes

INTERVAL_S = 1.0
IDLE_INTERVAL_S = 10.0
"""Seconds between reports if nothing has changed. Nodes forget a part that they do not hear from."""

Totals = Mapping[tuple[str, str], PartOutcomes]
"""The counts since the process has started, by the topic for errors and the part's name.

Only the sample of records' keys in each `PartOutcomes` is not cumulative: it has the keys since the last count.
"""


class OutcomeReports:
    """Turns a process's totals into reports of what is new. `app` and `program` are empty for a bridge."""

    def __init__(self, app: str = "", program: str = "") -> None:
        self._app = app
        self._program = program
        self._reported: Totals = {}
        self._reported_at = -inf

    def due(self, totals: Totals, now: float) -> list[ReportOutcomes]:
        """Returns the reports that are due. Their counts are new until `on_sent` is called."""
        if totals == self._reported and now < self._reported_at + IDLE_INTERVAL_S:
            return []
        parts: dict[str, list[PartOutcomes]] = {}
        for (topic, name), total in totals.items():
            parts.setdefault(topic, []).append(_since(self._reported.get((topic, name), PartOutcomes()), total))
        return [
            ReportOutcomes(
                topic=topic, app=self._app, program=self._program, is_first=not self._reported,
                parts=found[first : first + OUTCOME_PARTS_MAX],
            )
            for topic, found in parts.items()
            for first in range(0, len(found), OUTCOME_PARTS_MAX)
        ]  # fmt: skip

    def on_sent(self, totals: Totals, now: float) -> None:
        """Notes that the nodes were told of these totals."""
        self._reported = totals
        self._reported_at = now


def reportable(error: str) -> str:
    """Returns as much of an error as a report takes, without characters that UTF-8 cannot encode."""
    return error[:OUTCOME_ERROR_MAX].encode(errors="replace").decode()


def _since(before: PartOutcomes, total: PartOutcomes) -> PartOutcomes:
    malformed = total.malformed - before.malformed
    raised = total.raised - before.raised
    is_flaw = not (total.malformed or total.raised)
    error = reportable(total.error) if malformed or raised or is_flaw else ""
    return PartOutcomes(
        name=total.name, taken=total.taken - before.taken, malformed=malformed, raised=raised,
        retried=total.retried - before.retried, is_typed=total.is_typed, error=error,
        rejected_key=total.rejected_key, keys=total.keys and _keys_since(before.keys or KeyOutcomes(), total.keys),
    )  # fmt: skip


def _keys_since(before: KeyOutcomes, total: KeyOutcomes) -> KeyOutcomes:
    malformed = total.other_malformed - before.other_malformed
    raised = total.other_raised - before.other_raised
    return replace(total, other_malformed=malformed, other_raised=raised)


@contextlib.contextmanager
def reporting_outcomes(client: BatchClient, reports: OutcomeReports, count: Callable[[], Totals]) -> Iterator[None]:
    """Reports from a thread, so that a node that does not answer holds no record up. That thread calls `count`."""
    ended = threading.Event()

    def report() -> None:
        while not ended.is_set():
            totals = count()
            if due := reports.due(totals, monotonic()):
                with contextlib.suppress(ZBrokerError):  # the work itself tells of an outage
                    client.report_outcomes(due)
                    reports.on_sent(totals, monotonic())
            ended.wait(INTERVAL_S)

    threading.Thread(target=report, name="zbroker-outcomes", daemon=True).start()
    try:
        yield
    finally:
        ended.set()
