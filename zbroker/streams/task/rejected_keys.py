"""Tracks which keys have sent malformed records, so that a health finding can name the faulty device. It does no I/O.

An app sets a record that it cannot decode aside in a topic for errors, and goes on. Nobody may notice that all data of
one device is missing. A key usually stands for one device or sender, and there are two rules for when to name it:

- `RejectedKeys` serves pipelines that have chosen their topic for errors with `on_error`, and so expect some bad
  records. It names a key after `IN_A_ROW` malformed records without a well-formed one between them. Such a series is
  called a *run* here.
- `UnretriedKeys` serves the other pipelines, whose malformed records go to a topic that nobody watches. It names a key
  from its first malformed record on, until `zbroker app retry` has had the key's last malformed record processed.

Each remembers at most `KEYS_MAX` keys, and forgets the key whose last malformed record is the oldest.
"""

from __future__ import annotations

from collections.abc import Iterable
from itertools import count
from typing import NamedTuple

from zbroker.shared.topics import DAY
from zbroker.streams.events import Origin

IN_A_ROW = 10
"""Fewer malformed records of one key may be a sensor that warms up."""
KEYS_MAX = 1000
KEY_SHOWN = 100
REMEMBERED_MS = DAY
"""For how long a restarted task still names a key. Nodes end the finding after the same time."""


class _Run(NamedTuple):
    length: int
    last: Origin
    number: int
    """Runs are numbered as they begin."""


class RejectedKeys:
    """Counts each key's malformed records since its last well-formed record.

    A task may process a record twice. So a record from the same topic as the run's last record counts only if its
    offset is higher.
    """

    def __init__(self) -> None:
        self._runs: dict[bytes, _Run] = {}
        self._numbers = count()

    def on_malformed(self, origin: Origin) -> None:
        """Counts a record, unless it has no key or was counted before."""
        if origin.key is None:
            return
        run = self._runs.pop(origin.key, None)
        if run is None:
            run = _Run(1, origin, next(self._numbers))
        elif origin.offset > run.last.offset or origin.topic != run.last.topic:
            run = _Run(run.length + 1, origin, run.number)
        self._runs[origin.key] = run
        if len(self._runs) > KEYS_MAX:
            del self._runs[next(iter(self._runs))]

    def on_wellformed(self, origins: Iterable[Origin]) -> None:
        """Ends the runs of these records' keys."""
        if runs := self._runs:
            for origin in origins:
                if origin.key in runs and runs[origin.key].last.topic == origin.topic:
                    del runs[origin.key]

    def latest(self) -> str:
        """Returns a key with at least `IN_A_ROW` malformed records, or empty text. Any thread may call this.

        It chooses the key whose run has begun last, so that a key that is known to be faulty hides no new one.
        """
        runs = {run.number: key for key, run in self._runs.copy().items() if run.length >= IN_A_ROW}
        return shown_key(runs[max(runs)]) if runs else ""


class Unretried(NamedTuple):
    """A malformed record that was set aside: its key, its place in the input, and the time of its arrival."""

    key: str
    place: str
    arrival: int

    @classmethod
    def of(cls, origin: Origin) -> Unretried:
        """Returns what a finding needs of a record."""
        return cls(shown_key(origin.key), str(origin), origin.append_time)


class UnretriedKeys:
    """The keys whose last malformed record has not been retried."""

    def __init__(self) -> None:
        self._places: dict[str, str] = {}

    def on_set_aside(self, record: Unretried) -> None:
        """Makes a record's key the latest key."""
        self._places.pop(record.key, None)
        self._places[record.key] = record.place
        if len(self._places) > KEYS_MAX:
            del self._places[next(iter(self._places))]

    def on_retried(self, origins: Iterable[Origin]) -> None:
        """Forgets the keys whose last malformed record is among these."""
        for origin in origins:
            key = shown_key(origin.key)
            if self._places.get(key) == str(origin):
                del self._places[key]

    def is_worth_storing(self, record: Unretried, present: int) -> bool:
        """Returns whether a restarted task would still have to name a record's key. `present` is the broker's time."""
        return self._places.get(record.key) == record.place and present < record.arrival + REMEMBERED_MS

    def latest(self) -> str:
        """Returns the key of the last record that was set aside; empty if there is none. Any thread may call it."""
        return next(reversed(self._places.copy()), "")


def shown_key(key: bytes | None) -> str:
    """Returns a key as errors and findings show it, which is never empty."""
    return key[:KEY_SHOWN].decode(errors="replace") if key else "(none)"
