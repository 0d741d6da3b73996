"""Summarises a key's past readings for an alarm, so that older readings can be sorted in later. It does no I/O.

When a device uploads old readings, the alarm's rule has to be applied again to those and to the readings around them
(`alarm_backlogs`). Keeping every reading for that would take too much room. But the rule needs only the readings'
times, their *zone* (above, below, near or within the limits), and the worst value.

So a *span* stands for consecutive readings in one zone at even intervals, as `[FIRST, LAST, COUNT, WORST, ZONE]`. With
`above=-15`, an hour of readings of -18 and then ten readings between -12 and -10 are two spans:

    [10:00, 10:59, 60, -18, "within"]
    [11:00, 11:09, 10, -10, "above"]

A device needs a new span only when its value changes its zone, or when it pauses. Readings that are not beyond a limit
may also be uneven, as long as no alarm would fit between two of them.

`FIRST <= LAST` always holds, and both times are exact for readings that were added in order. The times in between are
estimated by spreading the readings evenly. `with_readings` splits spans at such times and puts new readings in between,
`joined` merges the parts again, and `replay` finds the alarms.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from functools import partial
from operator import itemgetter
from typing import Any

from zbroker.streams.operators.alarm import AlarmRule, Excursion, Notice, Reading, Zone, is_raised

Span = list[Any]
FIRST, LAST, COUNT, WORST, ZONE = range(5)

UNEVENNESS = 0.2
"""The share by which two intervals may differ, and still count as the same pace."""
SAMPLES = 64
"""So many readings stand for a longer span when the rule is applied to it again."""


def is_same_pace(interval: float, usual: float) -> bool:
    """Returns whether an interval is about as long as the usual interval."""
    return abs(interval - usual) <= usual * UNEVENNESS


def is_next(span: Span, time: int) -> bool:
    """Returns whether a reading follows a span at the span's pace, so that no reading is missing in between."""
    return is_same_pace(time - span[LAST], _interval(span))


def last_interval(spans: Sequence[Span]) -> float:
    """Returns the ms between the last two readings of some spans, whose last span is the newest; 0 for one reading."""
    *earlier, newest = spans
    if newest[COUNT] > 1 or not earlier:
        return _interval(newest)
    interval: int = newest[FIRST] - max(span[LAST] for span in earlier)
    return interval


def span_of(rule: AlarmRule, time: int, number: float) -> Span:
    """Returns the span of one reading."""
    return [time, time, 1, number, rule.zone(number)]


def extend(rule: AlarmRule, span: Span, later: Span) -> bool:
    """Adds a later span to a span, if one span can stand for both. Returns whether it has done so."""
    zone: Zone = span[ZONE]
    if zone != later[ZONE]:
        return False
    gap = later[FIRST] - span[LAST]
    own = _interval(span) if span[COUNT] > 1 else gap
    other = _interval(later) if later[COUNT] > 1 else gap
    is_even = is_same_pace(gap, own) and is_same_pace(gap, other)
    if zone in ("above", "below"):
        if not is_even or gap > rule.max_gap:
            return False
        pick = max if zone == "above" else min
        span[WORST] = pick(span[WORST], later[WORST])
    elif not is_even and max(gap, own, other) > rule.after:  # an alarm fits between two of the readings
        return False
    span[LAST] = later[LAST]
    span[COUNT] += later[COUNT]
    return True


def joined(rule: AlarmRule, spans: Iterable[Span]) -> list[Span]:
    """Returns as few spans as can stand for some ordered spans."""
    found: list[Span] = []
    for span in spans:
        if not (found and extend(rule, found[-1], span)):
            found.append(span.copy())
    return found


def with_readings(rule: AlarmRule, spans: Iterable[Span], readings: Sequence[Reading]) -> list[Span]:
    """Returns the spans in the order of time, with a further span for each of some ordered readings."""
    times = [time for time, _ in readings]
    parts = [part for span in spans for part in _split(span, times)]
    parts += [span_of(rule, *reading) for reading in readings]
    return sorted(parts, key=itemgetter(FIRST, LAST))


def without_readings(spans: Iterable[Span], times: list[int]) -> Iterator[Span]:
    """Yields what is left of spans without their readings at some ordered times."""
    for span in spans:
        indexes, time_at = range(span[COUNT]), partial(_time_at, span)
        first = 0
        for time in times[bisect_left(times, span[FIRST]) : bisect_right(times, span[LAST])]:
            start, end = bisect_left(indexes, time, key=time_at), bisect_right(indexes, time, key=time_at)
            if start < end:
                if first < start:
                    yield _part(span, first, start)
                first = end
        if first < span[COUNT]:
            yield _part(span, first, span[COUNT])


def _part(span: Span, first: int, end: int) -> Span:
    return [_time_at(span, first), _time_at(span, end - 1), end - first, *span[WORST:]]


def _split(span: Span, times: list[int]) -> Iterator[Span]:
    """Yields the parts of a span between some ordered times."""
    inside = times[bisect_left(times, span[FIRST]) : bisect_left(times, span[LAST])]
    indexes = range(span[COUNT])
    ends = {bisect_right(indexes, time, key=lambda index: _time_at(span, index)) for time in inside}
    first = 0
    for end in [*sorted(ends), span[COUNT]]:
        yield _part(span, first, end)
        first = end


def _interval(span: Span) -> float:
    interval: float = (span[LAST] - span[FIRST]) / max(1, span[COUNT] - 1)
    return interval


def _time_at(span: Span, index: int) -> int:
    first: int = span[FIRST]
    return first + round(index * _interval(span))


def hole_behind(spans: Sequence[Span], time: int) -> float:
    """Returns by how many ms the gap after a reading is longer than the gap before it, or 0 if they are alike.

    A longer gap suggests that an upload has not yet sent the readings in it.
    """
    before = max((span[LAST] for span in spans if span[LAST] < time), default=time)
    behind = min((span[FIRST] for span in spans if span[FIRST] > time), default=time)
    hole: int = (behind - time) - (time - before)
    return 0 if is_same_pace(behind - time, time - before) else max(0, hole)


@dataclass
class PastAlarm:
    """An alarm that has ended. `last` is the time of its last reading, and `until` that of the next reading."""

    since: int
    last: int
    until: int
    notices: list[Notice]


def replay(rule: AlarmRule, spans: Iterable[Span]) -> tuple[list[PastAlarm], Excursion | None, list[Notice]]:
    """Applies a rule to ordered spans. Returns the alarms that end, the last state, and any alarm of that state."""
    ended = []
    excursion: Excursion | None = None
    written: list[Notice] = []
    last = 0
    for time, number in _readings(rule, spans):
        excursion, notices = rule.step(excursion, time, number)
        for notice in notices:
            written.append(notice)
            if "cleared" in notice[1]:
                ended.append(PastAlarm(notice[1]["since"], last, time, written))
                written = []
        last = time
    return ended, excursion, written if is_raised(excursion) else []


def _readings(rule: AlarmRule, spans: Iterable[Span]) -> Iterator[Reading]:
    """Yields enough of the spans' readings to give the same alarms as all of them."""
    for span in spans:
        stride = span[COUNT]
        if span[ZONE] in ("above", "below"):
            stride = int(min(span[COUNT] / SAMPLES, rule.max_gap / (_interval(span) + 1)))
        for index in range(0, span[COUNT] - 1, max(1, stride)):
            yield _time_at(span, index), span[WORST]
        yield span[LAST], span[WORST]
