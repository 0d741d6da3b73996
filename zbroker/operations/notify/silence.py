"""Decides which keys of a topic have stopped writing, for `zbroker notify --silent`. Pure.

A key usually stands for a device. It is *silent* once it has had no record for the option's *limit*. A *copy* is one of
several processes of the command that run at once, and a *run* lasts from a copy's start to its end.

Silence is measured on a clock that runs only while the topic can be read, so an outage of the cluster silences no key.
A key from before the start gets the whole limit, since the age of its record includes any outage. Timestamps count only
for loaded history, and for records that a reader has missed.

Timestamps cannot tell a dead device from a plant that was switched off. So the silence that one run has counted is
saved, and the next run continues from there. The keys are saved too, because their records may expire in between.

Each copy has its own clock, so a key that one copy reports may still be within its limit for another copy. Only a
record that is known to be recent therefore shows that a key is not silent.
"""

from __future__ import annotations

import re
from math import inf
from typing import NamedTuple

from zbroker.base.units import format_duration
from zbroker.formats.fields import FieldReader, as_number, time_in
from zbroker.formats.values import MESSAGEPACK_MAPS
from zbroker.operations.notify.messages import key_text
from zbroker.operations.notify.problems import SILENT, WHOLE_TOPIC, Observation, Problem, ProblemId

KEYS_MAX = 10_000
"""The most keys of a topic that are watched. A topic with more probably has a new key for each record."""
START_GRACE_S = 900.0
"""The time that devices get to start with the plant, however long their saved silence is."""
SAVE_EVERY_S = 300.0
MARGIN = 0.25
"""The part of the limit by which the copies' clocks may differ."""
CATCH_UP_S = 30.0
"""The most time that a reader gets for the records that it has missed."""
FEED = b"the feed"
"""Stands for the keys that describe one message each."""

_COUNTER = re.compile(r"n|(frame|shot|seq|sequence|count|counter)_?(id|no|nr|num|number|idx|index)?", re.IGNORECASE)
_read_fields = FieldReader().read


def device_of(key: bytes | None, value: bytes | None) -> bytes | None:
    """Returns a record's key, unless the key numbers or dates a binary value, as a camera's metadata does."""
    if not (key and value and (key.startswith(b"{") or key[:1] in MESSAGEPACK_MAPS)):
        return key
    is_metadata = any(_is_counter_or_time(str(name), field) for name, field in _read_fields(key).items())
    return FEED if is_metadata and not _read_fields(value) else key


def _is_counter_or_time(name: str, field: object) -> bool:
    return (as_number(field) if _COUNTER.fullmatch(name) else time_in(name, field)) is not None


class Silence(NamedTuple):
    """For how long a key has been silent. The timestamp of its newest record shows whether it has written since."""

    seconds: int
    timestamp: int


Silences = dict[str, Silence]

WRITING = Silence(0, 0)
"""Is saved for a key that has just written. It never changes, so working devices cause no writes."""


class KeyOrder:
    """Orders a key's records across partitions, which are read in any order. A key moves when partitions are added."""

    def __init__(self) -> None:
        self._latest: dict[str, tuple[int, float]] = {}

    def admit(self, key: bytes | None, partition: int, timestamp: int, *, is_old: bool) -> bool:
        """Takes a record, and returns False if another partition has had a later record of its key."""
        text = key_text(key)
        time = timestamp if is_old else inf
        latest_partition, latest_time = self._latest.get(text, (partition, time))
        if partition != latest_partition and time < latest_time:
            return False
        if text in self._latest or len(self._latest) < 2 * KEYS_MAX:  # watched keys and retired keys
            self._latest[text] = (partition, time)
        return True


class SilenceDetector:
    """The keys of one topic, and when each last wrote.

    Attributes:
        is_full: whether a key was left out because of `KEYS_MAX`.
    """

    def __init__(self, topic: str, limit_ms: int) -> None:
        self.topic = topic
        self.limit_ms = limit_ms
        self.is_full = False
        self._clock_s = 0.0
        self._margin_s = MARGIN * limit_ms / 1000
        self._was_readable = False
        self._readable_at = inf
        self._caught_up_at = -inf
        """Records that arrive before this time on the clock may have waited for longer than the margin."""
        self._paused_at = -inf
        """When the clock last stood still. A silence that began before is longer than the clock says."""
        self._written_at: dict[str, float] = {}
        self._timestamps: dict[str, int] = {}
        self._alive: set[str] = set()
        """Keys that have written since the start. An older record does not show that a key has returned."""
        self._deleted: dict[str, None] = {}

    def silences(self) -> Silences:
        """Returns what the next run needs: all keys, since a new URL has yet to hear of the silent keys."""
        silences = {}
        for key, written_at in self._written_at.items():
            seconds = min(self._clock_s - written_at, self.limit_ms / 1000)
            silences[key] = WRITING if seconds < SAVE_EVERY_S else Silence(int(seconds), self._timestamps[key])
        return silences

    def resume(self, saved: Silences) -> None:
        """Continues the silences of an earlier run. Call it after the old records, which may lack a silent key."""
        for key, (seconds, timestamp) in saved.items():
            if key in self._alive or key in self._deleted or self._timestamps.get(key, timestamp) > timestamp:
                continue
            written_at = self._clock_s - min(seconds, max(self.limit_ms / 1000 - START_GRACE_S, 0))
            self._note(key, min(written_at, self._written_at.get(key, written_at)), timestamp)

    def on_old_record(self, key: bytes | None, age_s: float, timestamp: int) -> None:
        """Takes a record from before the start. A new key gets the whole limit to write again.

        After an error, the reader gives the old records again. So a known key gets no new time from them.
        """
        text = key_text(key)
        written_at = self._clock_s - max(age_s, 0.0)
        if text not in self._written_at:
            self._note(text, self._clock_s, timestamp)
        elif written_at > self._written_at[text]:
            self._note(text, written_at, timestamp)
            self._alive.discard(text)  # the timestamp may be wrong
        else:
            self._note(text, self._written_at[text], timestamp)

    def on_record(self, key: bytes | None, timestamp: int) -> None:
        """Takes a new record."""
        text = key_text(key)
        self._note(text, self._clock_s, timestamp)
        if text in self._written_at:
            self._alive.add(text)

    def on_loaded_record(self, key: bytes | None, age_s: float, timestamp: int) -> None:
        """Takes a new record that is loaded history. It shows only that its key has written at the record's time."""
        text = key_text(key)
        written_at = self._clock_s - age_s
        if age_s < self.limit_ms / 1000 and written_at > self._written_at.get(text, -inf) and text not in self._deleted:
            self._note(text, written_at, timestamp)
            if text in self._written_at:
                self._alive.add(text)

    def on_tombstone(self, key: bytes | None) -> None:
        """Stops watching a key until it writes again."""
        text = key_text(key)
        self._written_at.pop(text, None)
        self._timestamps.pop(text, None)
        self._alive.discard(text)
        self._deleted[text] = None
        if len(self._deleted) > KEYS_MAX:
            del self._deleted[next(iter(self._deleted))]

    def observe(self, now: float, *, is_readable: bool) -> Observation:
        """Returns the silent keys."""
        if not is_readable:
            self._was_readable = False
            return Observation({}, lambda _name: False)
        self._advance_clock(now)
        oldest = self._clock_s - self.limit_ms / 1000
        problems = {
            ProblemId(SILENT, self.topic, key): self._describe(key)._replace(
                is_age_known=key in self._alive and written_at > self._paused_at
            )
            for key, written_at in self._written_at.items()
            if written_at <= oldest
        }
        recent = max(oldest + self._margin_s, self._caught_up_at)
        known = {key for key in self._alive if self._written_at[key] >= recent} | self._deleted.keys()
        if self._written_at or self._deleted:
            known.add(WHOLE_TOPIC)
        elif oldest >= 0:
            problems[ProblemId(SILENT, self.topic, WHOLE_TOPIC)] = self._describe(WHOLE_TOPIC)
        retired = frozenset(ProblemId(SILENT, self.topic, key) for key in self._deleted)
        return Observation(problems, lambda name: name[:2] == (SILENT, self.topic) and name.key in known, retired)

    def _advance_clock(self, now: float) -> None:
        elapsed_s = now - self._readable_at
        if self._was_readable:
            self._clock_s += elapsed_s
        elif elapsed_s > self._margin_s:
            self._paused_at = self._clock_s
            self._caught_up_at = self._clock_s + min(CATCH_UP_S, self._margin_s)
        self._was_readable = True
        self._readable_at = now

    def _note(self, key: str, written_at: float, timestamp: int) -> None:
        self._deleted.pop(key, None)
        if key in self._written_at or len(self._written_at) < KEYS_MAX:
            self._written_at[key] = written_at
            self._timestamps[key] = max(timestamp, self._timestamps.get(key, timestamp))
        else:
            self.is_full = True

    def _describe(self, key: str) -> Problem:
        limit = format_duration(self.limit_ms)
        sentence = f"{key} has not written to {self.topic} for {limit}"
        if not key:
            sentence = f"{self.topic} has had no record without a key for {limit}"
        elif key == WHOLE_TOPIC:
            sentence = f"{self.topic} has had no record at all for {limit}"
        return Problem(sentence, unhealthy=False, age_s=self.limit_ms / 1000)
