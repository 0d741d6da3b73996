"""Sends the problems and the alarm records of `zbroker notify` to one URL, such as a mail address or a chat.

Each URL has its own thread, so a slow service holds up no other. `ProblemTracker` says which problems the URL has yet
to hear of, `RecordDigest` has the waiting records, and a `Pacer` for each of the two says when to send.

Several processes of the command, its *copies*, may see the same problem. So they share the URL's *ledger*, which has
the last message about each problem, in a table in the cluster. A copy takes the ledger's lock, reads the ledger, sends
what is still new, and writes the ledger. If the table cannot be used, it sends all the same, since a second message is
better than none. While the cluster does not answer, problems wait until that has lasted long enough to be reported as
an outage, since it may be only an election.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Sequence
from datetime import datetime
from functools import partial
from math import inf
from time import monotonic

from zbroker.base.service_reports import Wait
from zbroker.base.wait_reasons import SERVER, reason_in
from zbroker.client.lasting_warning import LastingWarning, grace_for
from zbroker.client.records import Record
from zbroker.errors import ZBrokerError
from zbroker.operations.notify.context import TICK_S, Context
from zbroker.operations.notify.destination import Destination
from zbroker.operations.notify.messages import Message, RecordDigest, list_records
from zbroker.operations.notify.pacing import STAND_ASIDE_S, Pacer
from zbroker.operations.notify.problems import URL_CODES, Observation, watch_id
from zbroker.operations.notify.reports import by_urgency, report
from zbroker.operations.notify.shared_ledger import SharedLedger, ledger_topic
from zbroker.operations.notify.splitting import Item, NotDelivered, Splitter
from zbroker.operations.notify.tracker import ProblemTracker
from zbroker.protocol.messages import Erasure

SYNC_EVERY_PROBES = 4


class Sender:
    """Sends problems and records to one URL. Other threads call `observe`, `add_records` and `erase_records`.

    Attributes:
        has_worked: whether the last attempt has delivered a message.
        deliveries: how many messages the service has taken.
    """

    def __init__(self, context: Context, destination: Destination, url_ids: Sequence[str]) -> None:
        settings = context.settings
        watches = settings.watches + [watch_id(code, url_id) for code in URL_CODES for url_id in url_ids]
        self.has_worked = False
        self.deliveries = 0
        self._context = context
        self.destination = destination
        self._mutex = threading.Lock()
        """Guards the tracker and the digest. It is never held during I/O."""
        self._tracker = ProblemTracker(settings.after_s, watches, settings.remind_s)
        self._has_observed = False
        self._digest = RecordDigest()
        self._erasures: list[tuple[str, Erasure]] = []
        """Each with its topic. They wait for the next step, since a delivery may be under way."""
        self._problem_pacer = Pacer(settings.gather_s, settings.after_s)
        self._record_pacer = Pacer(TICK_S, settings.after_s)
        self._splitter = Splitter(destination)
        self._failure: tuple[float, str] | None = None
        """Since when attempts have failed, and the last reason."""
        self._handed_over_until = -inf
        self._shared: SharedLedger | None = None
        self._sharing_warning = LastingWarning(inf, inform=context.inform, warn=context.warn)
        self._sync_at = -inf

    @property
    def wait(self) -> Wait | None:
        """For how long and why the service has taken no message; None if no message waits for that reason."""
        failure = self._failure
        if failure is None:
            return None
        since, cause = failure
        return Wait(int(monotonic() - since), cause, reason_in(cause, SERVER))  # a URL's host may be its secret

    @property
    def should_hand_over(self) -> bool:
        """Whether another copy should try to deliver the records."""
        return self._record_pacer.should_hand_over(monotonic())

    @property
    def records_delivered(self) -> int:
        """How many of the first records that were added since `drop_records` the service has taken."""
        with self._mutex:
            return self._digest.settled

    def tracks_any(self, codes: Collection[str]) -> bool:
        """See `ProblemTracker.tracks_any`."""
        with self._mutex:
            return self._tracker.tracks_any(codes)

    def observe(self, observation: Observation, now: float) -> None:
        """Takes the problems of this moment."""
        with self._mutex:
            self._tracker.observe(observation, now, datetime.now().astimezone())
        self._has_observed = True

    def drop_records(self) -> None:
        """Forgets the records, which another copy now reads. The failure counts until this copy is back."""
        with self._mutex:
            self._handed_over_until = monotonic() + 1.5 * STAND_ASIDE_S
            self._digest = RecordDigest()

    def add_records(self, records: Sequence[Record]) -> None:
        """Takes records to send."""
        with self._mutex:
            self._digest.add(records)

    def erase_records(self, topic: str, erasures: Sequence[Erasure]) -> None:
        """Has the erased records of a topic dropped before the next message."""
        with self._mutex:
            self._erasures += [(topic, erasure) for erasure in erasures]

    def run(self) -> None:
        """Sends until the command stops."""
        try:
            while not self._context.stopping.wait(TICK_S):
                self.step()
        finally:
            self._close_shared()

    def step(self) -> None:
        """Sends what is due."""
        with self._mutex:
            while self._erasures:
                self._digest.erase(*self._erasures.pop())
            may_borrow = self._digest.has_quiet_source
        if self._record_pacer.is_due(monotonic(), has_news=bool(self._digest), may_borrow=may_borrow):
            self._send_records()
        if self._is_report_due():
            self._report_once()
        elif self._has_observed and monotonic() >= self._sync_at:
            self._sync()
        is_failing = self._problem_pacer.is_failing or self._record_pacer.is_failing
        if not is_failing and monotonic() >= self._handed_over_until:
            self._failure = None

    def _send_records(self) -> None:
        with self._mutex:
            digest = self._digest
            lines = digest.next_lines()
            waiting = len(digest)
        compose = partial(list_records, self._context.cluster_name, now=datetime.now())
        if named := self._deliver(lines, compose, self._record_pacer):
            self._record_pacer.on_delivered(monotonic(), is_complete=len(named) == waiting)
            with self._mutex:
                digest.on_delivered(named)

    def _is_report_due(self) -> bool:
        with self._mutex:
            return self._problem_pacer.is_due(monotonic(), has_news=bool(self._tracker.news()))

    def _report_once(self) -> None:
        """Tells what no other copy has reported. If that cannot be found out, a second message is better than none."""
        with self._mutex:
            has_outage = self._tracker.has_outage
        if self._context.cluster_id is None and not has_outage:
            return  # it may be only an election, after which the copies can agree again
        if not self._sync(and_report=True) and self._is_report_due():
            self._report()

    def _report(self) -> None:
        with self._mutex:
            news = by_urgency(self._tracker.news())
            is_outage = self._tracker.has_outage
        pacer = self._problem_pacer
        compose = partial(report, self._context.cluster_name, is_retry=pacer.is_failing)
        if named := self._deliver(news, compose, pacer, is_outage=is_outage):
            pacer.on_delivered(monotonic(), is_complete=len(named) == len(news))
            with self._mutex:
                self._tracker.on_delivered(named)

    def _deliver(
        self,
        items: Sequence[Item],
        compose: Callable[[Sequence[Item]], Message],
        pacer: Pacer,
        *,
        is_outage: bool = False,
    ) -> Sequence[Item]:
        """Sends one message, and returns the items that it has named."""
        if not items:
            return ()
        name = self.destination.name
        try:
            message = self._splitter.send_first(items, compose)
        except NotDelivered as reason:
            self.has_worked = False
            since = self._failure[0] if self._failure else monotonic()
            self._failure = (since, str(reason))
            pause_s = pacer.on_failed(monotonic(), is_outage=is_outage)
            self._context.warn(f"{name} has not taken a message: {reason}; trying again in {pause_s:g} s")
            return ()
        self.has_worked = True
        self.deliveries += 1
        other_pacer = self._record_pacer if pacer is self._problem_pacer else self._problem_pacer
        other_pacer.retry_now()
        if not other_pacer.is_failing:
            self._failure = None
        self._context.inform(f"sent to {name}: {message.title}")
        named = items[: len(message.items)]
        if (whole := compose(named)) != message:
            self._context.warn(f"{name} has refused this text, and got a shorter text instead: {whole.body}")
        return named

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
        self._sharing_warning.end(f"topic {topic} can be used again", monotonic())
        return True

    def _open_shared(self, topic: str) -> SharedLedger:
        if self._shared is None or self._shared.topic != topic:
            self._close_shared()
            self._shared = SharedLedger(self._context, topic, self.destination.id)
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
        if not self._context.stopping.is_set():
            sentence = f"topic {topic} cannot be used, so other copies and restarts may repeat a problem: {error}"
            self._sharing_warning.note(sentence, monotonic(), grace_s=grace_for(error))
