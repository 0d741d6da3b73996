"""Decides when one key's readings raise and clear an alarm, for `Stream.alarm`. It does no I/O and reads no clock.

An alarm is one record when a key's value has been beyond a limit for the time `after`, and an *all-clear* when the
value is back. An *excursion* is a run of readings beyond the limit. It begins by *counting* towards `after`, and is
*raised* once its alarm is written. With `above=-15, after="20m"`:

======= ======= =======================================================
time    value   effect
======= ======= =======================================================
10:00   -18     none
10:05   -12     an excursion begins
10:15   -10     it goes on counting
10:25   -11     the alarm, with `since` 10:05 and `worst` -10
10:40   -17     the all-clear, with `since` 10:05 and `until` 10:40
======= ======= =======================================================

The count begins again if two readings are more than `max_gap` apart, or if time goes backwards. An excursion gives at
most one alarm, and gives an all-clear only if it has given an alarm.

The rule takes readings in order, and compares only the timestamps of one key. So neither the time of an upload nor the
clock of another device matters. `alarm_backlogs` puts the readings in order, and `alarm_operators` runs both modules in
a task.
"""

from __future__ import annotations

import copy
import math
from collections.abc import Iterator
from decimal import Decimal
from numbers import Real
from typing import Any, Literal, NotRequired, TypedDict, TypeGuard

from zbroker.base.units import format_duration
from zbroker.errors import InvalidApp
from zbroker.streams.aggregates import Field, getter
from zbroker.streams.malformed import blame_record
from zbroker.streams.operators.key_clocks import UNSET_CLOCK_MAX, is_unset
from zbroker.streams.values import from_numpy

Side = Literal["above", "below", "within"]
Zone = Literal[Side, "near"]
"""A number is near if it is within the limit, and yet does not clear an alarm."""
Reading = tuple[int, float]
"""A timestamp and a number."""
Notice = tuple[int, dict[str, Any]]
"""The timestamp and the value of an alarm or an all-clear."""
CLEARED_KEPT = 32
"""So many of a key's last alarms are recognised if the device sends its readings again."""
_FILL_IN = (
    ".map(lambda row: {{{field!r}: row.get('OTHER_NAME'), **row}}) before the alarm (with the name that such records "
    "use; the alarm ignores a record that has neither field)"
)


class Excursion(TypedDict):
    """The stored state of one key. Between excursions, `side` is "within", and only `cleared` has a meaning.

    Attributes:
        side: which limit the value has crossed.
        since: the timestamp of the excursion's first reading.
        last: the timestamp of its last reading.
        arrival: the broker's time at its last reading, or 0 if that is not known.
        worst: the value that was furthest beyond the limit.
        text: the alarm's text, or None until the alarm is raised. It is stored, because the program's limits may change
            before the all-clear.
        before: `since`, `last` and `worst` of the previous count, if a jump in the timestamps has interrupted it. That
            count goes on if the jump proves to be a wrong timestamp.
        cleared: `since` and `until` of the key's last alarms, so that readings which are sent again raise no second
            alarm.
    """

    side: Side
    since: int
    last: int
    arrival: int
    worst: float
    text: str | None
    before: NotRequired[list[Any]]
    cleared: NotRequired[list[list[int]]]


class AlarmRule:
    """The arguments of one `Stream.alarm`, and the functions that apply them. Durations are in ms.

    Attributes:
        sorts: whether timestamps give the order of a key's values. Those of a running total do not.
        patience: the longest wait for the missing readings of an upload (`alarm_backlogs`).
        allowed: a number that clears an alarm. It stands in for the value of a tombstone.
        hold: whether a value holds until the next. None: the program leaves that to its topics.
        is_last_present: whether a key's last record is its present value even if its timestamp is old.
    """

    def __init__(
        self, field: Field, above: Any, below: Any, clear: Any, *, after: int, max_gap: int, hold: bool | None,
        sorts: bool,
    ) -> None:  # fmt: skip
        self._get = getter(field, _FILL_IN)
        self._name = _name_of(field)
        self._limits = _check_limits(above, below)
        self._clear = None if clear is None else _check_clear(clear, self._limits)
        self.after = after
        self.max_gap = math.inf if hold else max_gap
        self.hold = hold
        self.sorts = sorts
        self.is_last_present = False
        self.patience = max_gap
        self.allowed = min(self._limits.values()) if self._clear is None else self._clear

    def __str__(self) -> str:
        return f"{' or '.join(map(self._text, self._limits))}, clear={self._clear}, max_gap={self.max_gap}"

    def holding(self) -> AlarmRule:
        """Returns the same rule for the values of a compacted topic."""
        rule = copy.copy(self)
        rule.hold, rule.max_gap, rule.is_last_present = True, math.inf, True
        return rule

    def zone(self, number: float) -> Zone:
        """Returns where a number lies relative to the limits. Nothing else about it affects the times of alarms."""
        for side, limit in self._limits.items():
            if _is_beyond(number, side, limit):
                return side
            if self._clear is not None and _is_beyond(number, side, self._clear):
                return "near"
        return "within"

    def read(self, value: Any) -> float | None:
        """Returns the number in a record's value, or None for None and NaN. Raises `TypeError` for anything else."""
        found = self._get(value)
        if found is None:
            return None
        number = _as_number(found)
        if number is None:
            error = TypeError(
                f"the alarm on {self._name} cannot take the {type(found).__name__} {found!r:.80}; give it a function "
                "that returns a number, such as lambda row: float(row['x']), or lambda row: row['door'] == 'open'"
            )
            raise blame_record(error)
        return None if number != number else number

    def step(
        self, excursion: Excursion | None, time: int, number: float, arrival: int = 0
    ) -> tuple[Excursion | None, list[Notice]]:
        """Returns a key's state after its next reading, and the reading's results. It may change the given state."""
        values: list[dict[str, Any]] = []
        if excursion is None or excursion["side"] == "within":
            excursion = self._begin(number, time, excursion)
        else:
            self._resume_interrupted_count(excursion, time)
            if self.hold and self._follows(excursion["last"], time):
                # The earlier value has lasted until now, whether or not its timer has fired.
                values += self._raise_if_due(excursion, time)
            if self._goes_on(excursion, number, time):
                excursion["worst"] = _worst(excursion, number)
                if not is_unset(time, excursion["last"]):
                    excursion["last"] = time
            else:
                values += all_clear(excursion, time)
                excursion = self._begin(number, time, excursion)
        if excursion is not None and excursion["side"] != "within":
            excursion["arrival"] = arrival
            values += self._raise_if_due(excursion, time)
        return excursion, [(time, value) for value in values] if values else []

    def raise_held(self, excursion: Excursion) -> list[Notice]:
        """Returns the alarm for a value that has held for long enough, unless it has been raised."""
        due = excursion["since"] + self.after
        return [(due, value) for value in self._raise_if_due(excursion, due)]

    def _follows(self, last: int, time: int) -> bool:
        """Returns whether the time between two readings counts for `after`."""
        return 0 <= time - last <= self.max_gap and not is_unset(last, time)

    def _resume_interrupted_count(self, excursion: Excursion, time: int) -> None:
        """Resumes an interrupted count, if a time shows that the readings since then had wrong times."""
        if (before := excursion.get("before")) is None or excursion["text"] is not None:
            return
        since, last, worst = before
        if self._follows(last, time) and not self._follows(excursion["last"], time):
            excursion.update({"since": since, "last": last, "worst": _worst(excursion, worst)})
            del excursion["before"]

    def _begin(self, number: float, time: int, ended: Excursion | None) -> Excursion | None:
        """Returns the state after a reading that continues no excursion, or None if there is nothing to remember."""
        begun: Excursion = {"side": "within", "since": 0, "last": 0, "arrival": 0, "worst": 0, "text": None}
        for side, limit in self._limits.items():
            if _is_beyond(number, side, limit):
                begun.update({"side": side, "since": time, "last": time, "worst": number})
        if ended is not None and "cleared" in ended:
            begun["cleared"] = ended["cleared"]
        if begun["side"] == "within":
            return begun if "cleared" in begun else None
        if ended is not None and ended["side"] == begun["side"]:
            begun["before"] = [ended["since"], ended["last"], ended["worst"]]
        return begun

    def _goes_on(self, excursion: Excursion, number: float, time: int) -> bool:
        """Returns whether a reading belongs to an excursion."""
        side = excursion["side"]
        if side not in self._limits:  # the program has changed
            return False
        if excursion["text"] is not None or _is_repeated(excursion, time):
            return _is_beyond(number, side, self._limits[side] if self._clear is None else self._clear)
        return _is_beyond(number, side, self._limits[side]) and self._follows(excursion["last"], time)

    def _raise_if_due(self, excursion: Excursion, time: int) -> Iterator[dict[str, Any]]:
        """Yields an excursion's alarm, if it is due by a time and has not been raised."""
        is_due = time - excursion["since"] >= self.after and not _is_repeated(excursion, time)
        if is_due and excursion["text"] is None and excursion["side"] in self._limits:
            excursion["text"] = self._text(excursion["side"])
            yield {"alarm": excursion["text"], "since": excursion["since"], "worst": excursion["worst"]}

    def _text(self, side: Side) -> str:
        duration = f" for {format_duration(self.after)}" if self.after else ""
        return f"{self._name} {side} {self._limits[side]}{duration}"


def is_raised(excursion: Excursion | None) -> TypeGuard[Excursion]:
    """Returns whether a key's alarm is written, and not yet cleared."""
    return excursion is not None and excursion["text"] is not None


def is_counting(excursion: Excursion | None) -> TypeGuard[Excursion]:
    """Returns whether a key's value is beyond a limit, and its alarm is yet to be written."""
    return excursion is not None and excursion["side"] != "within" and excursion["text"] is None


def _is_repeated(excursion: Excursion, time: int) -> bool:
    """Returns whether an excursion, up to a time, only repeats an alarm that has been cleared already."""
    return any(since == excursion["since"] <= time <= until for since, until in excursion.get("cleared", ()))


def all_clear(excursion: Excursion, time: int) -> Iterator[dict[str, Any]]:
    """Yields the record for the end of an excursion, and remembers its times, if its alarm was raised."""
    if excursion["text"] is None:
        return
    since, last = excursion["since"], excursion["last"]
    # A clock that was never set repeats its times after each boot.
    if UNSET_CLOCK_MAX <= since <= last < time:
        excursion["cleared"] = [*excursion.get("cleared", ()), [since, time]][-CLEARED_KEPT:]
    until = time if time >= since else max(since, last)
    yield {"cleared": excursion["text"], "since": since, "until": until, "worst": excursion["worst"]}


def _worst(excursion: Excursion, number: float) -> float:
    pick = max if excursion["side"] == "above" else min
    return pick(excursion["worst"], number)


def _is_beyond(number: float, side: Side, limit: float) -> bool:
    return number > limit if side == "above" else number < limit


def _as_number(value: Any) -> float | None:
    """Returns a value as Python's own float, int or bool, or None if it is no number."""
    if type(value) not in (float, int, bool):
        value = from_numpy(value)
    if type(value) in (float, int, bool):
        number: float = value
        return number
    return float(value) if isinstance(value, Real | Decimal) else None


def _name_of(field: Field) -> str:
    """Returns what an alarm's text calls a field."""
    name = field if isinstance(field, str) else getattr(field, "__name__", "<lambda>")
    return "value" if name == "<lambda>" else name


def _check_number(name: str, value: Any) -> float:
    number = _as_number(value)
    if number is None or not math.isfinite(number):
        raise InvalidApp(f"alarm: found {name}={value!r}, expected a number")
    return number


def _check_limits(above: Any, below: Any) -> dict[Side, float]:
    given: dict[Side, Any] = {"above": above, "below": below}
    limits = {side: _check_number(side, limit) for side, limit in given.items() if limit is not None}
    if not limits:
        raise InvalidApp("alarm needs a limit: above=, below= or both, as in .alarm('celsius', above=-15)")
    if limits.get("below", -math.inf) > limits.get("above", math.inf):
        raise InvalidApp(
            f"alarm: every value is above {above} or below {below}; to allow the values between them, swap the limits"
        )
    return limits


def _check_clear(clear: Any, limits: dict[Side, float]) -> float:
    if len(limits) > 1:
        raise InvalidApp("alarm: clear= belongs to one limit; make an alarm for each limit, and .merge() them")
    ((side, limit),) = limits.items()
    number = _check_number("clear", clear)
    if _is_beyond(number, side, limit):
        raise InvalidApp(
            f"alarm: clear={clear} is itself {side} {limit}; choose a value within the limit, or leave clear= out"
        )
    return number
