"""The thread of one URL. It alone waits for that service, so a slow service holds up no other."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from math import inf
from time import monotonic

from zbroker import Record
from zbroker.errors import ZBrokerError
from zbroker.notify.context import TICK_S, Context
from zbroker.notify.destination import Destination, NotDelivered
from zbroker.notify.messages import Message, RecordDigest
from zbroker.notify.pacing import Pacer
from zbroker.notify.problems import Observation
from zbroker.notify.reports import report
from zbroker.notify.shared_ledger import SharedLedger, ledger_topic
from zbroker.notify.tracker import ProblemTracker

SYNC_EVERY_PROBES = 4


class Sender:
    """Sends problems and records to one URL. Other threads call `observe` and `add_records`.

    Attributes:
        records_delivered: how many of the added records the service has taken.
    """

    def __init__(self, context: Context, destination: Destination) -> None:
        settings = context.settings
        self.records_delivered = 0
        self._context = context
        self._destination = destination
        self._mutex = threading.Lock()
        """Guards the tracker and the digest. It is never held during I/O."""
        self._tracker = ProblemTracker(settings.after_s, settings.watches)
        self._digest = RecordDigest()
        self._problem_pacer = Pacer(settings.gather_s, settings.after_s)
        self._record_pacer = Pacer(TICK_S, settings.after_s)
        self._shared: SharedLedger | None = None
        self._sharing_error = ""
        self._sync_at = -inf

    @property
    def is_failing(self) -> bool:
        """Whether a message waits because the service has not taken it."""
        return self._problem_pacer.is_failing or self._record_pacer.is_failing

    def observe(self, observation: Observation, now: float) -> None:
        """Takes the problems of this moment."""
        with self._mutex:
            self._tracker.observe(observation, now)

    def add_records(self, records: Sequence[Record]) -> None:
        """Takes records to send."""
        with self._mutex:
            self._digest.add(records)

    def run(self) -> None:
        """Sends until the command stops."""
        try:
            while not self._context.stopping.wait(TICK_S):
                if self._record_pacer.is_due(monotonic(), has_news=self._digest.count > 0):
                    self._send_records()
                if self._is_report_due():
                    self._report_once()
                elif monotonic() >= self._sync_at:
                    self._sync()
        finally:
            self._close_shared()

    def _send_records(self) -> None:
        with self._mutex:
            digest = self._digest
            self._digest = RecordDigest()
        if self._deliver(digest.message(self._context.cluster_name), self._record_pacer):
            self.records_delivered += digest.count
            return
        with self._mutex:
            digest.extend(self._digest)
            self._digest = digest

    def _is_report_due(self) -> bool:
        with self._mutex:
            return self._problem_pacer.is_due(monotonic(), has_news=bool(self._tracker.news()))

    def _report_once(self) -> None:
        """Tells what no other copy has told. If that cannot be found out, a second message is better than none."""
        with self._mutex:
            has_outage = self._tracker.has_outage
        if self._context.cluster_id is None and not has_outage:
            return  # it may be only an election, after which the copies can agree again
        if not self._sync(and_report=True) and self._is_report_due():
            self._report()

    def _report(self) -> None:
        with self._mutex:
            news = self._tracker.news()
        if news and self._deliver(report(self._context.cluster_name, news), self._problem_pacer):
            with self._mutex:
                self._tracker.on_delivered(news)

    def _deliver(self, message: Message, pacer: Pacer) -> bool:
        name = self._destination.name
        try:
            self._destination.send(message)
        except NotDelivered as reason:
            pause_s = pacer.on_failed(monotonic())
            self._context.warn(f"{name} has not taken a message: {reason}; trying again in {pause_s:g} s")
            return False
        pacer.on_delivered(monotonic())
        self._context.inform(f"sent to {name}: {message.title}")
        return True

    # The shared ledger ---

    def _sync(self, *, and_report: bool = False) -> bool:
        """Reads and updates the shared ledger, and reports under its lock if asked to. Returns whether that worked."""
        cluster_id = self._context.cluster_id
        if cluster_id is None:
            return False
        topic = ledger_topic(cluster_id)
        try:
            shared = self._open_shared(topic)
            self._merge(shared)
            if and_report or not self._tracker.is_saved:
                with shared.lock():
                    self._merge(shared)
                    if and_report:
                        self._report()
                    self._save(shared)
        except ZBrokerError as error:
            self._close_shared()
            self._warn_of_sharing(topic, error)
            return False
        finally:
            self._sync_at = monotonic() + SYNC_EVERY_PROBES * self._context.settings.probe_interval_s
        self._sharing_error = ""
        return True

    def _open_shared(self, topic: str) -> SharedLedger:
        if self._shared is None or self._shared.topic != topic:
            self._close_shared()
            self._shared = SharedLedger(self._context, topic, self._destination.id)
        return self._shared

    def _close_shared(self) -> None:
        if self._shared is not None:
            self._shared.close()
            self._shared = None

    def _merge(self, shared: SharedLedger) -> None:
        ledger = shared.read()
        with self._mutex:
            self._tracker.merge(ledger)

    def _save(self, shared: SharedLedger) -> None:
        if not self._tracker.is_saved:
            shared.write(self._tracker.ledger)
            self._tracker.on_saved()

    def _warn_of_sharing(self, topic: str, error: ZBrokerError) -> None:
        if error.code != self._sharing_error and not self._context.stopping.is_set():
            self._context.warn(
                f"topic {topic} cannot be used, so other copies and restarts may repeat a problem: {error}"
            )
        self._sharing_error = error.code
