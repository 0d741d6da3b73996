"""Converts the state of tumbling and hopping windows from the stored formats up to 4 to the present format.

An app keeps its state across an upgrade. The old formats kept closed windows, and the results that a later aggregate
may have to take back (its *members*), in one row of the store each. Today's operators keep them in a *history*
(`operators.history`), and would not find the old rows. Open windows and panes stay as they are.

A task reads no record until the conversion is done. Each transaction converts some rows of the first kind that is left,
and deletes them in the same commit. So a crash loses no progress, and state of any size fits into commits.

The keys below follow the operator's prefix. A *chain* is a window with the later aggregates that its results reach. A
key's *limit* is the time up to which its windows may have been deleted. The limit has to survive, or an old record
would open such a window again, and give a result with only a part of its records.

================================== ================================================ ==================================
former key                         value                                            becomes
================================== ================================================ ==================================
`Cb`                               the highest times of many keys                   part of the keys' `Ck` entries
`Ck` key                           an entry: three numbers, a `Slot` for each       the key's limit; held results
                                   aggregate of the chain, and the key's clock      become due
`x` window                         the accumulators of a closed window              an entry of the history
`mv` length, key, time, name       a result that is not in the accumulators         a member
`routes/v` length, name, time, key True: the result was sent to that key            an entry of the routes' log
`h`, `Cf`                          the times up to which windows were deleted       the limit of all other keys
================================== ================================================ ==================================
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any, NamedTuple

import msgspec

from zbroker.streams.codec import pack, unpack
from zbroker.streams.events import NO_TIME, Origin
from zbroker.streams.operators.base import Operator, Rule
from zbroker.streams.operators.gates import CLOCK, KeyGate
from zbroker.streams.operators.history import entry_name
from zbroker.streams.operators.key_clocks import HIGHEST, SLOT
from zbroker.streams.operators.pace import KEY_AT
from zbroker.streams.operators.row_history import had_history
from zbroker.streams.operators.running import RunningAggregation
from zbroker.streams.operators.time_windows import TimeWindowAggregation
from zbroker.streams.state_store import StateStore, time_at, time_bytes
from zbroker.streams.step_graph import has_windows
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.routes import Routes, source_of
from zbroker.streams.task.window_rules import last_with_state
from zbroker.streams.topology import Stage

Aggregate = TimeWindowAggregation | RunningAggregation
StoredValues = dict[bytes, Any]
"""Values by their keys in the store, without the beginning that all of them have."""

LEFTOVERS = (b"mx", b"Ln", b"Cl", b"Cp", b"Cq", b"Cv", b"Cw")
"""How the keys of those old rows begin that are only deleted."""
SINGLE_ROWS = (b"h", b"Cf", b"Cn", b"Co", b"Ls")
"""The keys of the rows that exist once for an operator. The conversion reads some of them, so they are deleted last."""


class Slot(NamedTuple):
    """A window's part of a key's entry.

    Attributes:
        gone: the key's windows that close by this time were deleted.
        kept: the closed windows that the key's own clock had not passed. Each has its closing time, its start, and
            whether its result was *held*, that is, not yet emitted.
    """

    next_visit: int
    has_members: bool
    gone: int
    reopened: int
    kept: list[list[Any]]
    jump: list[int] | None = None


def former_rules(stage: Stage, progress: Progress, store: StateStore) -> dict[bytes, Rule]:
    """Returns which rule of lateness (`window_rules`) each step had in the task's last run, by the step's prefix.

    Older versions did not store the rules, so these are inferred from the state.
    """
    rules = dict(progress.window_rules)
    prefixes = [planned.prefix for planned in reversed(stage.steps) if planned.step.is_window]
    for prefix, (_, clock) in zip(prefixes, () if rules else progress.window_clocks, strict=False):
        had_default_lateness, _ = store.get(prefix + b"Ls") or (False, None)
        rules[prefix] = "history" if had_default_lateness else clock
    for planned in stage.steps:
        if (planned.step.is_join and planned.step.timed) or (
            planned.step.is_window and not planned.step.is_time_window
        ):
            rules[planned.prefix] = "history" if had_history(store, planned.prefix) else "shared"
    return rules


class FormerWindows:
    """What is left to convert in one task.

    Attributes:
        exist: whether anything is left.
    """

    def __init__(
        self, stage: Stage, operators: Sequence[Operator], routes: Routes | None, store: StateStore, progress: Progress
    ) -> None:
        self._store = store
        self._progress = progress
        self._routes = routes
        self._chains: dict[bytes, list[Aggregate]] = {}
        """By the prefix of a chain's last step: its aggregates, in the order of their slots."""
        for index, operator in reversed(list(enumerate(operators))):
            if isinstance(operator, Aggregate) and has_windows(stage.steps[index].step):
                self._chains.setdefault(last_with_state(stage, index).prefix, []).append(operator)
        self._aggregates = [operator for chain in self._chains.values() for operator in chain]
        self._windows = [operator for operator in self._aggregates if isinstance(operator, TimeWindowAggregation)]
        self._single_rows = [operator.prefix + name for operator in self._aggregates for name in SINGLE_ROWS]
        self.exist = progress.first_format < 5 and bool(store.local.get_many(self._single_rows) or self._next_kind())

    def _next_kind(self) -> tuple[bytes, Callable[[StoredValues, int], int | None]] | None:
        """Returns how the keys of the next rows begin, and what converts those rows."""
        kinds: list[tuple[bytes, Callable[[StoredValues, int], int | None]]] = []
        for prefix, chain in self._chains.items():
            if self._store.get(chain[0].prefix + b"Cf") is not None:
                kinds.append((prefix + b"Cb", partial(self._spread_times, prefix)))
                kinds.append((prefix + b"Ck", partial(self._convert_entries, chain)))
        kinds += [(window.prefix + b"x", partial(self._convert_closed, window)) for window in self._windows]
        kinds += [(one.prefix + b"mv", partial(self._convert_members, one)) for one in self._aggregates]
        leftovers = [one.prefix + kind for one in self._aggregates for kind in LEFTOVERS]
        if self._routes is not None:
            kinds.append((self._routes.prefix + b"v", partial(self._convert_routes, self._routes)))
            leftovers.append(self._routes.prefix + b"x")
        kinds += [(start, lambda _rows, _limit: None) for start in leftovers]
        return next((kind for kind in kinds if self._store.local.scan(kind[0], _behind(kind[0]), 1)), None)

    def convert(self, limit: int) -> int:
        """Converts up to `limit` rows, and returns their number."""
        store = self._store
        for window in self._windows:
            self._set_common_limit(window)
        done = 0
        if kind := self._next_kind():
            start, convert = kind
            keys = store.committed_keys(start, _behind(start), limit)
            rows = {key[len(start) :]: store.values[key] for key in keys}
            store.values.update(dict.fromkeys(keys))
            done = convert(rows, limit) or len(rows)
        else:
            for key in self._single_rows:
                store.put(key, None)
            self.exist = False
        for window in self._windows:
            window.closed.history.save()
        return done

    def _set_common_limit(self, window: TimeWindowAggregation) -> None:
        lateness, gone_until = self._store.get(window.prefix + b"h") or (0, NO_TIME)
        if with_key_clocks := self._store.get(window.prefix + b"Cf"):
            window.closed.keep_after(with_key_clocks[0])
        elif lateness or window.closed.are_kept:
            window.closed.keep_after(max(gone_until, window.watermark - lateness))

    def _spread_times(self, prefix: bytes, rows: StoredValues, limit: int) -> int:
        """Moves up to `limit` of a chain's highest times into the entries of their keys. Returns how many."""
        times: dict[bytes, int] = msgspec.msgpack.decode(rows[b""])
        keys = list(islice(times, limit))
        self._store.load(prefix + b"Ck" + key for key in keys)
        for key in keys:
            entry = self._store.values[prefix + b"Ck" + key] or [NO_TIME, 0, 0]
            entry[HIGHEST] = max(entry[HIGHEST], times.pop(key))
            self._store.put(prefix + b"Ck" + key, entry)
        self._store.put(prefix + b"Cb", msgspec.msgpack.encode(times) if times else None)
        return len(keys)

    def _convert_entries(self, chain: list[Aggregate], entries: StoredValues, _limit: int) -> None:
        for key, entry in entries.items():
            slots = entry[SLOT:]
            settled = slots[-1][1] if len(slots) > len(chain) else entry[HIGHEST]
            for number, window in enumerate(chain):
                if isinstance(window, TimeWindowAggregation):
                    self._convert_slot(window, key, Slot(*slots[number]) if slots else None, settled)

    def _convert_slot(self, window: TimeWindowAggregation, key: bytes, slot: Slot | None, settled: int) -> None:
        store = self._store
        limit = store.get(window.prefix + b"Cf")[0] if slot is None else slot.gone
        if not window.plan.follows_window:
            lateness, gone_until = store.get(window.prefix + b"h") or (0, NO_TIME)
            lag = store.get(window.prefix + b"Co") or 0
            capped = min(window.watermark, self._progress.capped - lag)
            limit = max(limit, min(capped - lateness, settled - lag), min(gone_until, settled))
        window.closed.history.begin_after(limit, key)
        if isinstance(window.gate, KeyGate):
            window.gate.rows([key])[key][CLOCK] = settled
        for closes, start, is_held in () if slot is None else slot.kept:
            if is_held:
                stored = window.index.key(closes, time_bytes(start) + key)
                store.put(stored, store.get(stored) or [])

    def _convert_closed(self, operator: TimeWindowAggregation, rows: StoredValues, _limit: int) -> None:
        closed = operator.closed
        self._store.load(operator.prefix + b"t" + window for window in rows)
        for window, kept in rows.items():
            due = self._store.values[operator.prefix + b"t" + window]
            if due is not None:
                closed.put_reopened({window: due or kept})
            elif closed.are_kept and not closed.history.may_have_dropped(time_at(window, 0), window[KEY_AT:]):
                closed.close([window], [kept])
            else:  # later steps may have taken its result for final
                operator.drop(kept)

    def _convert_members(self, operator: Aggregate, rows: StoredValues, _limit: int) -> None:
        entries = {}
        for stored, members in rows.items():
            key, time, name = _split(stored)
            entries[entry_name(time, key, name)] = pack(list(map(unpack, members)))
        operator.members.log.history.update(entries)
        operator.members.log.save()
        operator.edit_groups(sorted(entries.items()), operator.members.adopt)

    def _convert_routes(self, routes: Routes, rows: StoredValues, _limit: int) -> None:
        sent = list(map(_split, rows))
        names = [entry_name(time, source_of(result), result) for result, time, _ in sent]
        origins = [Origin("aggregate", -1, -1, time_at(time, 0), key) for _, time, key in sent]
        routes.log.append(names, [key for _, _, key in sent], origins)
        routes.log.save()


def _behind(start: bytes) -> bytes:
    """Returns the first key behind all keys with a beginning."""
    return start[:-1] + bytes([start[-1] + 1])


def _split(stored: bytes) -> tuple[bytes, bytes, bytes]:
    """Returns the three parts of an old row's key: bytes that follow their length, a time of 8 bytes, and a name."""
    end = 4 + int.from_bytes(stored[:4])
    return stored[4:end], stored[end : end + 8], stored[end + 8 :]
