"""Time windows with a default `allowed_lateness` (`task.default_lateness`), which ends early if they have many keys.

A window with more keys than its allowance is gone as soon as it closes, and so are all earlier windows. Its results
have no names, so later steps store nothing for them either.

=================== ====================================================================
key in the store    value
=================== ====================================================================
`Ln` closing time   for how many keys that window has been kept
`Ls`                whether the default is in force, and the latest closing time so far
=================== ====================================================================
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import groupby, repeat
from operator import itemgetter
from typing import NamedTuple, Self

from zbroker.streams.events import NO_TIME, Events
from zbroker.streams.operators.aggregation import Window
from zbroker.streams.operators.base import Context, Operator
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.state_store import TimeIndex, time_bytes
from zbroker.units import format_duration


class Allowance(NamedTuple):
    """For how many ms a closed window is kept, if it has at most so many keys in a task."""

    lateness: int
    keys: int


class KeptWindowAggregation(TimeWindowAggregation):
    """Without an allowance, an edit has ended the default. Corrections that are on their way still count once."""

    _allowance: Allowance | None

    @classmethod
    def in_place_of(cls, operator: Operator, allowance: Allowance | None) -> Self:
        """Returns an operator of this class with the settings of another, which is not open."""
        made = cls.__new__(cls)
        vars(made).update(vars(operator))
        made._allowance = allowance
        if allowance is not None:
            made.lateness = allowance.lateness
            made._why_late = (
                f"its window is gone: around .key(), windows take uploads for {format_duration(allowance.lateness)}, "
                f"if they have at most {allowance.keys:,} keys; give the first window a sufficient allowed_lateness="
            )
        return made

    @staticmethod
    def was_on(context: Context, prefix: bytes) -> bool | None:
        """Returns whether a window had the default in its last run, or None if it has never had the default."""
        stored = context.store.get(prefix + b"Ls")
        return None if stored is None else bool(stored[0])

    def open(self, context: Context, prefix: bytes, emit: Callable[[Events], None]) -> None:
        if self.follows_window:
            self._gets_corrections = True
            self._fills_panes = False
        super().open(context, prefix, emit)
        self._key_counts = TimeIndex(self.store, prefix + b"Ln")
        self._last_closed: int
        _, self._last_closed = self.store.get(prefix + b"Ls") or (False, NO_TIME)
        self._closes_kept = False
        """Whether a window that is closing is kept, or has been."""
        self._save()

    def _save(self) -> None:
        self.store.put(self.prefix + b"Ls", [self._allowance is not None, self._last_closed])
        self.store.put(self.prefix + b"h", [self.lateness, self._gone_until])

    @property
    def _may_have_closed_early(self) -> bool:
        return self._gets_corrections and self._last_closed > self.watermark

    def _to_emit(self, windows: list[Window]) -> list[Window]:
        self._closes_kept = False
        for end, group in groupby(windows, itemgetter(2)):
            self._keep_or_give_up(end + self.grace, list(group))
        if windows:
            self._last_closed = max(self._last_closed, windows[-1][2] + self.grace)
            self._save()
        return windows

    def _keep_or_give_up(self, closes: int, windows: list[Window]) -> None:
        """Counts the keys of a closing window, and takes the window for gone if they are too many."""
        stored = self._key_counts.key(closes)
        known = self.store.get(stored) or 0
        self._closes_kept |= known > 0
        if closes <= self._gone_until:
            return
        keys = known + self._were_given(windows).count(False) if known else len(windows)
        fits = self.lateness > 0 if self._allowance is None else keys <= self._allowance.keys
        if fits:
            self.store.put(stored, keys)
            self._closes_kept = True
        else:
            self._gone_until = closes

    def _were_given(self, windows: list[Window]) -> list[bool]:
        """Returns for each window whether it has closed before."""
        closed = [self._closed_key(end + self.grace, time_bytes(start) + key) for key, start, end, _ in windows]
        self.store.load(closed)
        return [self.store.values[stored] is not None for stored in closed]

    @property
    def _remembers_results(self) -> bool:
        return self._closes_kept

    @property
    def _may_correct(self) -> bool:
        return self._closes_kept and (self.feeds_window or self._allowance is None)

    def _names(self, windows: list[Window]) -> Iterable[bytes]:
        if not self._may_correct:
            return repeat(b"")
        # The last correction of a window that has just gone still has to withdraw the earlier result.
        rows = zip(windows, super()._names(windows), self._were_given(windows), strict=False)
        gone_until = self._gone_until - self.grace
        return [name if was_given or window[2] > gone_until else b"" for window, name, was_given in rows]

    def _to_keep(self, windows: list[Window]) -> list[Window]:
        gone_until = self._gone_until - self.grace
        return [window for window in windows if window[2] > gone_until]

    def _clean_up(self, limit: int) -> int:
        done = super()._clean_up(limit)
        due = self._key_counts.take_due(self.watermark - self.lateness, limit - done)
        self.store.values.update(dict.fromkeys(due))
        return done + len(due)
