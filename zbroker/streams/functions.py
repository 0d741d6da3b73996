"""Finds out how to call the functions that an app gives to its steps, and defines the types that they use.

A function asks for what it needs by the annotations of its parameters. `def check(reading, seen: State[int])` gets each
record's value and its key's state, and `def check(record: Record)` gets the whole record. `Function` reads the
signature once, when the step is defined, so that a function with wrong parameters is refused before any record is read.
`State`, `Timer` and `Out` are the public types that such functions receive and return.

The module also converts the times that an app gives, such as a field with ISO 8601 text, to ms since the epoch
(`event_time` and `in_zone`).
"""

from __future__ import annotations

import contextlib
import inspect
import re
from collections.abc import Callable
from datetime import datetime, tzinfo
from operator import attrgetter, itemgetter
from typing import Any, Generic, TypeVar, get_origin

import msgspec

from zbroker.base.units import to_milliseconds
from zbroker.client.records import Record
from zbroker.errors import InvalidApp, InvalidTimestamp
from zbroker.formats.datetimes import parse_datetime
from zbroker.protocol.timestamps import check_timestamp
from zbroker.streams.events import Events
from zbroker.streams.values import from_numpy
from zbroker.streams.windows import Duration, milliseconds

T = TypeVar("T")
FIELD = "__zbroker_field__"
"""The name of an attribute that `aggregates.getter` sets on the function which it makes for a field's name.

For `mean("celsius")`, the attribute is "celsius". `Function.read_field` can then read that field without the function.
"""


class State(msgspec.Struct, Generic[T]):
    """The stored state of one key. To receive it, give your function a parameter of this type.

        @app.each(faults, to="alarms")
        def third_fault(fault, seen: State[int]):
            seen.value = (seen.value or 0) + 1

    Attributes:
        value: the state, which is None at first. Assign a new value, or change the value in place. Assigning None
            deletes the key's state.
    """

    key: bytes = b""
    value: T | None = None

    def __bool__(self) -> bool:
        return bool(self.value)


class Timer(msgspec.Struct):
    """The timer of one key, in event time. To receive it, give your function a parameter of this type.

    Each key has one timer. When it is due, the function that you gave as `on_timer=` to `App.each` or `Stream.process`
    is called. For example, call `timer.after("5m")` for each reading of a device. Each call replaces the previous one,
    so `on_timer` runs only after five minutes without a reading.

    Attributes:
        now: the key's event time, in ms since the epoch. This is the key's highest timestamp or, in `on_timer`, the
            time for which the timer was set. A timer also fires while its key sends nothing. If that key's delayed
            records arrive afterwards, `now` may be earlier than it was in `on_timer`.
        due: when the timer fires, or None if it is not set.
    """

    key: bytes = b""
    now: int = 0
    due: int | None = None

    def after(self, duration: Duration) -> None:
        """Sets the timer to a duration after `now`, such as `"30s"`. This replaces an earlier setting."""
        self.due = self.now + milliseconds("timer.after", duration, least=1)

    def at(self, time: int | datetime) -> None:
        """Sets the timer to a time, in ms since the epoch.

        If the time has already passed, the timer is set to 1 ms after `now`.
        """
        self.due = max(event_time(time), self.now + 1)

    def cancel(self) -> None:
        """Unsets the timer."""
        self.due = None


class Out(msgspec.Struct, frozen=True):
    """A result whose key differs from the key of the input record: `yield Out(alarm, key=alarm.hall)`."""

    value: Any
    key: Any = msgspec.UNSET


def event_time(time: Any) -> int:
    """A time that the application gives, in ms since the epoch. Raises `InvalidTimestamp` for other units."""
    time = from_numpy(time)
    if isinstance(time, str):
        with contextlib.suppress(ValueError):
            time = parse_datetime(time)
    if isinstance(time, datetime):
        if time.tzinfo is None:  # workers in different zones would disagree
            raise InvalidTimestamp(
                f"the time {time} has no time zone; give app.stream() a time_zone=, or add a zone, as with "
                ".replace(tzinfo=datetime.UTC)"
            )
        time = to_milliseconds(time)
    if isinstance(time, bool) or not isinstance(time, int | float) or not time >= 0:
        raise InvalidTimestamp(f"found the time {time!r}, expected a datetime, ISO 8601 or ms since the epoch")
    check_timestamp(int(time), now=0)
    return int(time)


def in_zone(read: Callable[[Any], Any], zone: tzinfo, value: Any) -> Any:
    """Returns a value's time, with a zone if it has none. A time that the clocks show twice is the earlier moment."""
    time = from_numpy(read(value))
    if isinstance(time, str):
        with contextlib.suppress(ValueError):
            time = parse_datetime(time)
    return time.replace(tzinfo=zone) if isinstance(time, datetime) and time.tzinfo is None else time


class Function:
    """A function of the application, and what its signature says.

    Attributes:
        takes_record: whether the first parameter is typed `Record`.
        state, timer: the names of the parameters that are typed `State` and `Timer`; empty if there is none.
        state_type: the text between the brackets of `State[…]`, without the names of modules. It describes the step's
            state in the stage's fingerprint, so that an edit of the type is noticed.
    """

    def __init__(self, call: Callable[..., Any]) -> None:
        if not callable(call):
            raise InvalidApp(f"found {call!r}, expected a function")
        self.call = call
        self.name: str = getattr(call, "__name__", type(call).__name__)
        self.is_async = any(
            inspect.iscoroutinefunction(candidate) or inspect.isasyncgenfunction(candidate)
            for candidate in (call, type(call).__call__)
        )
        self.takes_record = False
        self._field: str | None = getattr(call, FIELD, None)
        self.state = self.timer = self.state_type = ""
        try:
            self._signature: inspect.Signature | None = inspect.signature(call)
        except ValueError:  # some built-in functions have none
            self._signature = None
            return
        for index, (name, parameter) in enumerate(self._signature.parameters.items()):
            kind = self._class_of(parameter.annotation)
            self.takes_record |= index == 0 and kind is Record
            if kind is State:
                self.state = name
                self.state_type = re.sub(r"[\w<>]+\.|[ '\"]", "", str(parameter.annotation).partition("[")[2][:-1])
            elif kind is Timer:
                self.timer = name

    def check(self, values: int, *, stateful: bool = False) -> Function:
        """Returns itself if the function can be called with so many values. Raises `InvalidApp` otherwise."""
        extras = dict.fromkeys(filter(None, (self.state, self.timer))) if stateful else {}
        try:
            if self._signature is not None:
                self._signature.bind(*[None] * values, **extras)
        except TypeError as error:
            advice = "other parameters need the type State or Timer" if stateful else "for state, use .process()"
            raise InvalidApp(
                f"{self.name} is called with {'one' if values else 'no'} value ({error}); {advice}"
            ) from None
        return self

    def arguments(self, events: Events) -> list[Any]:
        """The function's first argument for each event."""
        return events.records() if self.takes_record else events.values

    def read_field(self, events: Events) -> list[Any] | None:
        """Returns the function's result for each event without calling it, which is faster.

        That works if the function only reads one top-level field (`FIELD`), and all values have the same type and that
        field. Otherwise it returns None, and the caller calls the function for each event.
        """
        if self._field is None or "." in self._field or len(kinds := set(map(type, events.values))) != 1:
            return None
        read = itemgetter if issubclass(kinds.pop(), dict) else attrgetter
        try:
            found = list(map(read(self._field), events.values))
        except Exception:  # the calls will tell whose error it is
            return None
        return found if len(found) == len(events) else None  # `map` takes a property's StopIteration for the end

    def _class_of(self, annotation: Any) -> Any:
        """An annotation's class. Text is not evaluated as a whole, since it may name local classes."""
        if not isinstance(annotation, str):
            return get_origin(annotation) or annotation
        first, *rest = annotation.strip("'\"").partition("[")[0].split(".")
        names = {"Record": Record, "State": State, "Timer": Timer}
        found = getattr(inspect.unwrap(self.call), "__globals__", {}).get(first, names.get(first))
        for name in rest:
            found = getattr(found, name, None)
        return get_origin(found) or found
