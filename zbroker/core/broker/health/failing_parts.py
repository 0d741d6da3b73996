"""Decides from their reports which pipelines and bridges do not do their job. Times are monotonic ms.

A *part* is a pipeline of a stream app, or a bridge. It sets a record aside if the record is *malformed*, which means
that it does not fit a type or a sink, or if a function has *raised* an exception for it. So a part can keep running
while all of its records fail. A few bad records are normal, though, and one faulty sender is not the part's fault. This
module tells these cases apart for the findings `app_failing` and `bridge_failing`.

Workers and bridges report to every node, so each node has the whole count, and none has to hand it on.

====================================== ===============================================================
a part fails when                      until
====================================== ===============================================================
most of its latest records have failed a quarter of them at most fail
its functions keep raising             its records are retried: the next exception may be hours away
all records of one key are malformed   no worker names such a key any more
====================================== ===============================================================

A failure of the third kind names the key, and is only a warning. If the failed records are malformed, and at most half
of the keys send such records, then a failure of the first two kinds is reported as one of the third.

Every failure also ends when a changed program starts, when the part's reports end, and after a day without a failed
record. The exception is a key that a bridge has named. It outlasts the bridge's reports, until a retry or for a day,
because its records stay set aside, and a restarted bridge does not know of them.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from typing import NamedTuple

import msgspec

from zbroker.core.metadata.health.node_checks import FailingPart
from zbroker.protocol.messages import KeyOutcomes, PartOutcomes, ReportOutcomes
from zbroker.protocol.recent_keys import RecentKeys

FAILED_MIN = 5
"""At least so many records must have failed before a part counts as failing mostly."""
RECORDS_MIN = 2 * FAILED_MIN - 1
"""A share is that of at least so many of the latest records, if there were as many."""
BEGIN_MS = 10_000
END_MS = 30_000
"""For how long the share is measured that begins a failure, and the share that ends it."""
RAISED_MIN = 3
"""After so many exceptions, a part whose input has a type counts as one that keeps raising."""
UNTYPED_RAISED_MIN = 10
"""The number for a part without a type. There, a malformed record reaches the function, and looks like its mistake."""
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


class SavedFailures(msgspec.Struct, frozen=True):
    """The verdict on a stream of counts. `taken` and `failed` are of its latest records."""

    fails_mostly: bool
    keeps_raising: bool
    raised: int
    taken: int
    failed: int


class SavedPart(msgspec.Struct, frozen=True, kw_only=True):
    """What a restarted node needs to go on with a part's finding. Ages are ms before the save.

    Attributes:
        failures: of all records.
        other_failures: without the failures for which a key is to blame.
        set_aside_age: of the last record that was set aside.
    """

    topic: str
    app: str
    program: str
    name: str
    error: str
    failures: SavedFailures
    other_failures: SavedFailures
    set_aside_age: int
    rejected_key: str
    rejected_key_age: int


class _Failures:
    """Judges a stream of counts, whatever the records' keys."""

    def __init__(self) -> None:
        self.fails_mostly = False
        self.keeps_raising = False
        self.raised = 0
        self._samples: deque[_Sample] = deque()

    @property
    def is_failing(self) -> bool:
        return self.fails_mostly or self.keeps_raising

    def add(self, now: int, *, taken: int, malformed: int, raised: int, is_typed: bool) -> None:
        self.raised += raised
        self.keeps_raising = self.raised >= (RAISED_MIN if is_typed else UNTYPED_RAISED_MIN)
        if taken or malformed or raised:
            self._add_sample(_Sample(now, taken, malformed + raised))
            self._judge_share(now)

    def to_save(self, now: int) -> SavedFailures:
        return SavedFailures(self.fails_mostly, self.keeps_raising, self.raised, *self._latest(now))

    def restore(self, saved: SavedFailures, now: int) -> None:
        self.fails_mostly = saved.fails_mostly
        self.keeps_raising = saved.keeps_raising
        self.raised = saved.raised
        # The sample is so old that it counts only until there are enough new records.
        self._samples.append(_Sample(now - END_MS, saved.taken, saved.failed))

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


class _Count:
    """One part's latest records, from all its workers."""

    def __init__(self, now: int, keys: RecentKeys, *, is_bridge: bool) -> None:
        self._is_bridge = is_bridge
        self.heard_at = now
        self.keys = keys
        self.flaw = ""
        self._error = ""
        self._all = _Failures()
        self._others = _Failures()
        """Without the failures for which a key is to blame."""
        self._key = ""
        self._key_at = now
        self._failed_at = now
        self._set_aside_at = now
        self._retry_ends_at = now

    def add(self, part: PartOutcomes, now: int) -> None:
        self.heard_at = now
        self.flaw = "" if part.malformed or part.raised or self._is_bridge else part.error
        if (part.retried and now >= self._retry_ends_at) or now >= self._failed_at + QUIET_MS:
            self._begin_again(now)
        if part.retried:
            self._retry_ends_at = now + RETRY_GAP_MS
        # A bridge repeats its last key for good, also after another process has retried the records.
        if part.rejected_key and (part.malformed or not self._is_bridge):
            self._key = part.rejected_key
            self._key_at = now
        # A report may have no keys.
        keys = part.keys or KeyOutcomes(other_malformed=part.malformed, other_raised=part.raised)
        self.keys.add(keys, now)
        if part.malformed or part.raised:
            self._set_aside_at = now
            self._failed_at = now
            self._note_error(part, keys)
        self._all.add(now, taken=part.taken, malformed=part.malformed, raised=part.raised, is_typed=part.is_typed)
        blamed = part.malformed + part.raised - keys.other_malformed - keys.other_raised
        taken = max(0, part.taken - blamed)
        self._others.add(
            now, taken=taken, malformed=keys.other_malformed, raised=keys.other_raised, is_typed=part.is_typed
        )

    def _note_error(self, part: PartOutcomes, keys: KeyOutcomes) -> None:
        """Keeps the report's error, unless a malformed record would hide the program's mistake."""
        if self._others.raised and not keys.other_raised:
            return
        if part.raised or not self._all.raised:
            self._error = part.error

    def finding(self, key: _Key, now: int) -> FailingPart | None:
        """Returns how the part fails, if it does."""
        failures = self._all if self._all.is_failing else self._others
        sender = self._rejected_key(now)
        if self._all.is_failing and not self._others.is_failing and self.keys.few_fail(now):
            sender = self.keys.last_failed
        elif failures.is_failing:
            return FailingPart(key.app, key.name, key.topic, failures.fails_mostly, self._error)
        return FailingPart(key.app, key.name, key.topic, False, self._error, sender) if sender else None

    def _rejected_key(self, now: int) -> str:
        """Returns the key that a worker or a bridge has named; empty if there is none."""
        key_ms = QUIET_MS if self._is_bridge else KEY_MS
        is_past = now >= min(self._key_at + key_ms, self._set_aside_at + QUIET_MS)
        return "" if is_past else self._key

    def to_save(self, key: _Key, now: int) -> SavedPart | None:
        """Returns what a restarted node needs of this count; None if the part does not fail."""
        finding = self.finding(key, now)
        if finding is None:
            return None
        # The recent keys are not saved, and without them a few keys' failures would seem to be those of all keys.
        failures = self._others if finding.key else self._all
        return SavedPart(
            topic=key.topic,
            app=key.app,
            program=key.program,
            name=key.name,
            error=self._error,
            failures=failures.to_save(now),
            other_failures=self._others.to_save(now),
            set_aside_age=now - self._set_aside_at,
            rejected_key=self._key,
            rejected_key_age=now - self._key_at,
        )

    def restore(self, saved: SavedPart, now: int, saved_at: int) -> None:
        """Goes on with a count that was saved at `saved_at`."""
        self._error = saved.error
        self._key = saved.rejected_key
        self._key_at = saved_at - saved.rejected_key_age
        self._set_aside_at = saved_at - saved.set_aside_age
        self._failed_at = self._set_aside_at
        if now < self._failed_at + QUIET_MS:
            self._all.restore(saved.failures, now)
            self._others.restore(saved.other_failures, now)

    def forget_key(self) -> None:
        self._key = ""

    def keep_up(self, now: int) -> bool:
        """Ends the failures of a part that no longer reports. Returns whether the count is still needed."""
        if now < self.heard_at + UNHEARD_MS:
            return True
        self._begin_again(now)
        return bool(self._rejected_key(now))

    def _begin_again(self, now: int) -> None:
        self._all = _Failures()
        self._others = _Failures()
        self._failed_at = now


class FailingParts:
    """The counts of all pipelines and bridges that set records aside."""

    def __init__(self) -> None:
        self._counts: dict[_Key, _Count] = {}

    def add(self, report: ReportOutcomes, now: int) -> None:
        """Takes a report."""
        if not report.app and any(part.retried for part in report.parts):
            self._forget_bridges_keys(report.topic)
        for part in report.parts:
            key = _Key(report.topic, report.app, report.program, part.name)
            if key not in self._counts and self._has_room(report.topic):
                self._counts[key] = _Count(now, self._known_keys(key), is_bridge=not report.app)
            if key in self._counts:
                self._counts[key].add(part, now)
        if report.is_first and report.app:
            self._forget_other_programs(report)

    def to_save(self, now: int) -> list[SavedPart]:
        """Returns the counts of the parts that fail."""
        return list(filter(None, (count.to_save(key, now) for key, count in self._counts.items())))

    def restore(self, parts: Iterable[SavedPart], now: int, saved_at: int) -> None:
        """Takes over counts that were saved at `saved_at`. From now on, their parts have `UNHEARD_MS` to report."""
        for part in parts:
            count = _Count(now, RecentKeys(), is_bridge=not part.app)
            count.restore(part, now, saved_at)
            self._counts[_Key(part.topic, part.app, part.program, part.name)] = count

    def _known_keys(self, new: _Key) -> RecentKeys:
        """Returns the keys that an earlier program's pipeline of that name has processed."""
        for key, count in self._counts.items():
            if (key.topic, key.app, key.name) == (new.topic, new.app, new.name):
                return count.keys.for_next_program()
        return RecentKeys()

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

    def flaws(self) -> dict[str, str]:
        """Returns a pipeline and its flaw for each app whose workers report one. Call it after `failing`."""
        found = sorted((key.app, key.name, count.flaw) for key, count in self._counts.items() if count.flaw)
        return {app: f"pipeline {name}: {flaw}" for app, name, flaw in found}

    def failing(self, now: int) -> list[FailingPart]:
        """Returns the parts that fail, and forgets those that no longer report. Call it regularly."""
        self._counts = {key: count for key, count in self._counts.items() if count.keep_up(now)}
        return sorted(filter(None, (count.finding(key, now) for key, count in self._counts.items())))
