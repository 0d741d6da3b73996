"""Collects a task's late records, and words the warning and the health finding that explain them.

A record is late if it arrives after its window or join has stopped taking records of that time. A bare count would not
tell the user what to change. So the text names a record, says how late it was, and gives the likely cause with its
remedy: a wrong clock at the producer, records out of order, or a partition that was silent for longer than `idle`.

Three times are compared: the record's own `time`; its `mark`, which is the highest time that its partition had reached
with it, or `END_OF_TIME` for a record from the future; and the task's `watermark`.

The warning in the log covers all late records since the last warning, and shows the worst one. The finding covers only
the *dropped* ones, which no topic for late records keeps.
"""

from __future__ import annotations

from collections import Counter
from datetime import UTC, datetime, timedelta

from zbroker.base.units import format_duration
from zbroker.protocol.timestamps import CLOCK_DIFFERENCE_MAX_MS, TIMESTAMP_MAX
from zbroker.shared.topics import DAY, HOUR
from zbroker.streams.events import END_OF_TIME, NO_TIME, Events, Origin
from zbroker.streams.operators.future import TIME_MAX
from zbroker.streams.operators.key_clocks import UNSET_CLOCK_MAX
from zbroker.streams.task.late_keys import LateKeys, show_key


class LateRecords:
    """The late records of one task since its last warning."""

    def __init__(self) -> None:
        self._lateness = -1
        self._worst = ""
        self._wrong_clock = ""
        self._keys = LateKeys()
        self._dropped = LateKeys()

    def add_dropped(self, events: Events, watermark: int, why: str | None) -> None:
        """Counts late events that no topic keeps, for the finding. Call `add` for them too."""
        last: dict[bytes | None, int] = {key: index for index, key in enumerate(events.keys)}
        self._dropped.add(Counter(events.keys), lambda key: _describe_dropped(events, last[key], watermark, why))

    def take_dropped(self) -> LateKeys:
        """Returns the dropped records since the last call, for the finding."""
        dropped, self._dropped = self._dropped, LateKeys()
        return dropped

    def add(self, events: Events, watermark: int, why: str | None) -> None:
        """Counts late events for the warning. `why` is the cause, if the operator knows it."""
        marks = events.watermarks or [NO_TIME] * len(events)
        self._keys.add(Counter(events.keys))
        worst = wrong_clock = None
        for index, (time, mark) in enumerate(zip(events.times, marks, strict=True)):
            lateness = max(time, mark, watermark) - time
            if fault := _clock_fault(time, mark, watermark, why):
                wrong_clock = index, fault
            elif lateness > self._lateness:
                self._lateness = lateness
                worst = index
        if worst is not None:
            time = events.times[worst]
            cause = _why_late(time, max(time, marks[worst]), watermark, why)
            self._worst = f"{_name(events, worst)} {cause}"
        if wrong_clock is not None:
            index, fault = wrong_clock
            self._wrong_clock = f"{_name(events, index)} {fault}"

    def take_description(self) -> str:
        """Returns the text for a warning, and forgets the records."""
        sentences = [f"they are {self._keys.describe()}"] if self._keys.has_several else []
        self._keys = LateKeys()
        if self._worst:
            sentences.append(
                f"the worst one is {self._worst}. To process old data in any order, stop the app, and start it "
                "with --afresh --backfill, which replaces all its results; see docs/guides/backfill.md"
            )
        if self._wrong_clock:
            sentences.append(f"one is {self._wrong_clock}; check the clock of its producer")
        self._lateness = -1
        self._worst = self._wrong_clock = ""
        return "; ".join(sentences)


def rounded_up(milliseconds: int) -> str:
    """Returns a duration that is easy to read, and long enough for `grace=` or `allowed_lateness=`.

    >>> rounded_up(250), rounded_up(61_001), rounded_up(3 * HOUR), rounded_up(9 * DAY + 1)
    ('250ms', '62s', '3h', '10d')
    """
    # With at least three units, rounding up adds less than a third.
    unit = next((unit for unit in (DAY, HOUR, 60_000, 1000) if milliseconds >= 3 * unit), 1)
    return format_duration(-(-milliseconds // unit) * unit)


def _describe_dropped(events: Events, index: int, watermark: int, why: str | None) -> str:
    """Returns the name of a dropped record, and the cause."""
    time = events.times[index]
    mark = events.watermarks[index] if events.watermarks else NO_TIME
    if fault := _clock_fault(time, mark, watermark, why):
        return f"{_name(events, index)} {fault}; check the clock of its producer"
    cause = _why_late(time, max(time, mark), watermark, why)
    return f"{_name(events, index)} {cause}{_fast_clock(max(mark, watermark), events.origins[index])}"


def _clock_fault(time: int, mark: int, watermark: int, why: str | None) -> str:
    """Returns what is wrong with a late record's own clock, or empty text. `mark` is from `Events.watermarks`."""
    if mark == END_OF_TIME:
        return "is too far in the future" + (f", and {why}" if why and time <= TIME_MAX else "")
    if time < UNSET_CLOCK_MAX < max(mark, watermark) - time:
        return "is from a clock that was never set"
    return ""


def _fast_clock(event_time: int, origin: Origin) -> str:
    """Returns a further sentence if event time was in the future when a record arrived, and else empty text."""
    lead = event_time - origin.append_time
    if not origin.append_time or lead <= CLOCK_DIFFERENCE_MAX_MS:
        return ""
    return f". Event time was {rounded_up(lead)} ahead of the broker's clock, so a producer's clock is fast"


def _name(events: Events, index: int) -> str:
    return f"{events.origins[index]}, {show_key(events.keys[index])}, whose time {_format_time(events.times[index])}"


def _format_time(milliseconds: int) -> str:
    moment = datetime(1970, 1, 1, tzinfo=UTC) + timedelta(milliseconds=min(max(0, milliseconds), TIMESTAMP_MAX))
    return f"{moment:%Y-%m-%d %H:%M:%S} UTC"


def _why_late(time: int, highest: int, watermark: int, why: str | None) -> str:
    """Returns the lateness and the cause of a late record. `highest` is the time that its partition had reached."""
    behind = f"is {rounded_up(max(highest, watermark) - time)} behind event time"
    if why is not None:
        return f"{behind}, and {why}"
    if watermark - highest > highest - time:
        return (
            f"{behind}, which went on while its partition was silent for longer than idle=; raise idle= above the "
            "pause between uploads, or have windows corrected with allowed_lateness="
        )
    if highest > time:
        return (
            f"{behind}, as newer records came before it in its partition; for live data, check the clocks of all "
            "producers, and raise grace=, or have windows corrected with allowed_lateness="
        )
    return "belongs to a window that a run with until_end has closed"
