"""Decides which keys of a topic have stopped writing. Pure.

Silence is measured on a clock that runs only while the topic can be read, so an outage of the cluster silences no key.
Timestamps count only for records from before the start, and a wrong clock costs at most half of the limit.
"""

from __future__ import annotations

import zlib

from zbroker.notify.messages import show_bytes
from zbroker.notify.problems import SILENT, Observation, Problem, ProblemId
from zbroker.units import format_duration

KEYS_MAX = 10_000
"""The most keys of a topic that are watched. A topic with more probably has a new key for each record."""
KEY_BYTES_MAX = 64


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
        self._readable_at: float | None = None
        self._written_at: dict[str, float] = {}
        self._alive: set[str] = set()
        """Keys that have written since the start. An older record does not show that a key has returned."""
        self._deleted: dict[str, None] = {}

    def on_old_record(self, key: bytes | None, age_s: float) -> None:
        """Takes a record from before the start. A new key gets at least half of the limit to write again.

        After an error, the reader gives the old records again. So a known key gets no new time from them.
        """
        text = _key_text(key)
        written_at = self._clock_s - max(age_s, 0.0)
        if text not in self._written_at:
            self._note(text, max(written_at, self._clock_s - self.limit_ms / 2000))
        elif written_at > self._written_at[text]:
            self._note(text, written_at)
            self._alive.discard(text)  # the timestamp may be wrong

    def on_record(self, key: bytes | None) -> None:
        """Takes a new record."""
        text = _key_text(key)
        self._note(text, self._clock_s)
        if text in self._written_at:
            self._alive.add(text)

    def on_tombstone(self, key: bytes | None) -> None:
        """Stops watching a key until it writes again."""
        text = _key_text(key)
        self._written_at.pop(text, None)
        self._alive.discard(text)
        self._deleted[text] = None
        if len(self._deleted) > KEYS_MAX:
            del self._deleted[next(iter(self._deleted))]

    def observe(self, now: float, *, is_readable: bool) -> Observation:
        """Returns the silent keys."""
        if not is_readable:
            self._readable_at = None
            return Observation({}, lambda _name: False)
        if self._readable_at is not None:
            self._clock_s += now - self._readable_at
        self._readable_at = now
        oldest = self._clock_s - self.limit_ms / 1000
        problems = {
            ProblemId(SILENT, self.topic, key): self._describe(key)
            for key, written_at in self._written_at.items()
            if written_at <= oldest
        }
        known = self._alive | self._deleted.keys()
        return Observation(problems, lambda name: name[:2] == (SILENT, self.topic) and name.key in known)

    def _note(self, key: str, written_at: float) -> None:
        self._deleted.pop(key, None)
        if key in self._written_at or len(self._written_at) < KEYS_MAX:
            self._written_at[key] = written_at
        else:
            self.is_full = True

    def _describe(self, key: str) -> Problem:
        limit = format_duration(self.limit_ms)
        if not key:
            return Problem(f"{self.topic} has had no record without a key for {limit}", unhealthy=False)
        return Problem(f"{key} has not written to {self.topic} for {limit}", unhealthy=False)


def _key_text(key: bytes | None) -> str:
    """Returns a key for people. A checksum tells apart long keys that begin alike."""
    if not key:
        return ""
    text = show_bytes(key, KEY_BYTES_MAX)
    if len(key) > KEY_BYTES_MAX:
        text += f"{zlib.crc32(key):08x}"
    return text
