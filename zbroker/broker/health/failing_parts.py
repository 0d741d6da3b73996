"""Decides from their reports which pipelines and bridges do not do their job. Times are monotonic ms.

Workers and bridges report to every node, so each node has the whole count, and none has to hand it on.

====================================== ===============================================================
a part fails when                      until
====================================== ===============================================================
most of its latest records have failed a quarter of them at most fail
its functions keep raising             its records are retried: the next exception may be hours away
all records of one key are malformed   no worker names such a key any more
====================================== ===============================================================

All end when another program starts, when the reports end, and after a day without a failure. Only a bridge's
key outlasts its reports, until a retry: its records stay set aside, and a restarted bridge does not know of them.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from zbroker.metadata.health.node_checks import FailingPart
from zbroker.protocol.messages import PartOutcomes, ReportOutcomes

FAILED_MIN = 5
"""Fewer records are only a few, whatever their share."""
RECORDS_MIN = 2 * FAILED_MIN - 1
"""A share is that of at least so many of the latest records, if there were as many."""
BEGIN_MS = 10_000
END_MS = 30_000
"""For how long the share is measured that begins a failure, and the share that ends it."""
RAISED_MIN = 3
UNTYPED_RAISED_MIN = 10
"""Without a type, a malformed record reaches the function, and looks like the program's mistake."""
QUIET_MS = 24 * 3_600_000
RETRY_GAP_MS = 3000
"""Closer reports are of one retry, whose last records must not erase the failures of its first."""
KEY_MS = 25_000
"""For how long a rejected key counts. Its worker repeats it, and the reports of other workers lack it."""
UNHEARD_MS = 60_000
"""Several times as long as an idle part takes between two reports, and longer than its restart."""
PARTS_MAX = 5000
TOPIC_PARTS_MAX = 1000
"""The most parts with one topic for errors, so that one user cannot take all the room."""


class _Key(NamedTuple):
    topic: str
    app: str
    program: str
    name: str


class _Sample(NamedTuple):
    at: int
    taken: int
    failed: int


class _Count:
    """One part's latest records, from all its workers."""

    def __init__(self, now: int, *, is_bridge: bool) -> None:
        self._is_bridge = is_bridge
        self.heard_at = now
        self.error = ""
        self.fails_mostly = False
        self.keeps_raising = False
        self._key = ""
        self._key_at = now
        self._raised = 0
        self._failed_at = now
        self._set_aside_at = now
        self._retry_ends_at = now
        self._samples: deque[_Sample] = deque()

    def add(self, part: PartOutcomes, now: int) -> None:
        self.heard_at = now
        if (part.retried and now >= self._retry_ends_at) or now >= self._failed_at + QUIET_MS:
            self._begin_again(now)
        if part.retried:
            self._retry_ends_at = now + RETRY_GAP_MS
        # A bridge repeats its last key for good, also after another process has retried the records.
        if part.rejected_key and (part.malformed or not self._is_bridge):
            self._key = part.rejected_key
            self._key_at = now
        failed = part.malformed + part.raised
        if failed:
            self._set_aside_at = now
            self._failed_at = now
            self._raised += part.raised
            if part.raised or not self._raised:  # a malformed record must not hide the program's mistake
                self.error = part.error
        self.keeps_raising = self._raised >= (RAISED_MIN if part.is_typed else UNTYPED_RAISED_MIN)
        if part.taken or failed:
            self._add_sample(_Sample(now, part.taken, failed))
            self._judge_share(now)

    def rejected_key(self, now: int) -> str:
        """Returns the key whose records are all malformed; empty if there is none, or if a larger failure is known."""
        key_ms = QUIET_MS if self._is_bridge else KEY_MS
        is_past = now >= min(self._key_at + key_ms, self._set_aside_at + QUIET_MS)
        return "" if is_past or self.fails_mostly or self.keeps_raising else self._key

    def forget_key(self) -> None:
        self._key = ""

    def keep_up(self, now: int) -> bool:
        """Ends the failures of a part that no longer reports. Returns whether the count is still needed."""
        if now < self.heard_at + UNHEARD_MS:
            return True
        self._begin_again(now)
        return bool(self.rejected_key(now))

    def _begin_again(self, now: int) -> None:
        self._raised = 0
        self.fails_mostly = False
        self._failed_at = now
        self._samples.clear()

    def _add_sample(self, sample: _Sample) -> None:
        samples = self._samples
        if samples and sample.at // 1000 == samples[-1].at // 1000:
            last = samples.pop()
            sample = _Sample(sample.at, last.taken + sample.taken, last.failed + sample.failed)
        samples.append(sample)
        if len(samples) > END_MS // 1000:
            samples.popleft()

    def _judge_share(self, now: int) -> None:
        taken, failed = self._latest(now - BEGIN_MS)
        if failed >= FAILED_MIN and 2 * failed > taken:
            self.fails_mostly = True
        elif self.fails_mostly:
            taken, failed = self._latest(now - END_MS)
            self.fails_mostly = 4 * failed > taken

    def _latest(self, since: int) -> tuple[int, int]:
        """Returns how many records were taken, and how many have failed, since a time or among `RECORDS_MIN`."""
        taken = failed = 0
        for sample in reversed(self._samples):
            if sample.at <= since and taken >= RECORDS_MIN:
                break
            taken += sample.taken
            failed += sample.failed
        return taken, failed


class FailingParts:
    """The counts of all pipelines and bridges that set records aside."""

    def __init__(self) -> None:
        self._counts: dict[_Key, _Count] = {}

    def add(self, report: ReportOutcomes, now: int) -> None:
        """Takes a report."""
        if report.is_first and report.app:
            self._forget_other_programs(report)
        if not report.app and any(part.retried for part in report.parts):
            self._forget_bridges_keys(report.topic)
        for part in report.parts:
            key = _Key(report.topic, report.app, report.program, part.name)
            if key not in self._counts and self._has_room(report.topic):
                self._counts[key] = _Count(now, is_bridge=not report.app)
            if key in self._counts:
                self._counts[key].add(part, now)

    def _forget_other_programs(self, report: ReportOutcomes) -> None:
        for key in [key for key in self._counts if key.app == report.app and key.program != report.program]:
            del self._counts[key]

    def _forget_bridges_keys(self, topic: str) -> None:
        # A retry from a shell lacks the name of the bridge's service.
        for key, count in self._counts.items():
            if key.topic == topic and not key.app:
                count.forget_key()

    def _has_room(self, topic: str) -> bool:
        return len(self._counts) < PARTS_MAX and sum(key.topic == topic for key in self._counts) < TOPIC_PARTS_MAX

    def failing(self, now: int) -> list[FailingPart]:
        """Returns the parts that fail, and forgets those that no longer report. Call it regularly."""
        self._counts = {key: count for key, count in self._counts.items() if count.keep_up(now)}
        return sorted(
            FailingPart(key.app, key.name, key.topic, count.fails_mostly, count.error, count.rejected_key(now))
            for key, count in self._counts.items()
            if count.fails_mostly or count.keeps_raising or count.rejected_key(now)
        )
