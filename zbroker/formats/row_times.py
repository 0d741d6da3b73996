"""Reads the times in a file's rows as milliseconds since the epoch, for `zbroker produce --time-field`. Pure.

A wrong guess would silently store records under wrong times. So a text that could mean two times is refused, with the
option that settles it:

- A time without a zone needs `--time-zone`.
- `03/04/2026` needs `--time-format`, unless other rows show whether the day or the month comes first.
- A number's unit is told from its digits: 10 for seconds, 13 for ms, and so on. Any other needs `--time-format`.
- The hour that is repeated when summer time ends needs `--in-order`. In that hour, the first row whose time is not
  later than that of its key's previous row begins the key's second pass.

Blocks of plain ISO times or whole numbers take a fast path.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from functools import cache, partial
from operator import add

from zbroker.formats.datetimes import AmbiguousDate, DateOrder, parse_written
from zbroker.formats.rows import DIGITS_AS_ZEROS, ReadOptions, shown
from zbroker.formats.zones import both_readings, offset_at, parse_zone
from zbroker.protocol.timestamps import LIKELY_SECONDS, TIMESTAMP_MAX

UNITS = {"s": Decimal(1000), "ms": Decimal(1), "us": Decimal("0.001"), "ns": Decimal("0.000001")}
"""Milliseconds in each unit of a number since the epoch."""
_UNIT_BY_DIGITS = {10: "s", 13: "ms", 16: "us", 19: "ns"}
"""Of the years 2001 to 2286."""

_EPOCH, _MS = datetime(1970, 1, 1, tzinfo=UTC), timedelta(milliseconds=1)
_EXCEL_EPOCH = datetime(1899, 12, 30)

_NUMBER = re.compile(r"([0-9]{1,20})(?:[.,][0-9]{1,20})?")
_MIXES_MONTHS_AND_MINUTES = re.compile(r"%[HI]:%m|%[Yy][-./]?%M|%d[-./]?%M|^%M[-./]")
_DATE_AND_HOUR = re.compile(r"20\d\d(0[1-9]|1[0-2])[0-3]\d[0-2]\d")
# The groups are atomic, because `(?:…)*+` accepts incomplete repetitions before Python 3.11.5.
_PLAIN = r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?>\.\d++)?+"
_ALL_WITH_ZONE = re.compile(rf"(?>{_PLAIN}(?:Z|[+-]\d\d:\d\d)\n)*+", re.ASCII)
_ALL_WITHOUT_ZONE = re.compile(rf"(?>{_PLAIN}\n)*+", re.ASCII)
_ROUNDING = 0.0005
"""Half a microsecond, in ms: more than a float of this century's seconds is off by."""


def check_format(form: str) -> str:
    """Refuses a format that cannot give a day, or that would give wrong times."""
    if form not in (*UNITS, "excel") and not re.search("%[YyGcx]", form):
        raise ValueError(
            f"found {form!r}, expected a format with a year, such as '%d/%m/%Y %H:%M', or {', '.join(UNITS)} or excel"
        )
    if "%Z" in form:
        raise ValueError("%Z would ignore the zone; write its letters in the format, and give --time-zone")
    try:
        datetime.strptime(_EPOCH.strftime(form), form)
    except re.error:
        raise ValueError(f"found {form!r}, which has a field twice; months are %m, and minutes %M") from None
    if _MIXES_MONTHS_AND_MINUTES.search(form):
        raise ValueError(f"found {form!r}; months are %m, and minutes %M")
    if "%d" in form and not re.search("%[mbBjUWVcx]", form):
        raise ValueError(f"found {form!r}, which would put every day into January; add the month, such as %m")
    if "%I" in form and "%p" not in form:
        raise ValueError(f"found {form!r}, which would read noon as midnight; write %H for the hour, or add %p")
    return form


def _parse_with(text: str, form: str) -> datetime:
    """Returns the time of a text. Unlike `strptime`, it heeds AM and PM after %H."""
    if "%p" in form and "%H" in form:
        with suppress(ValueError):  # 13:00 PM
            return datetime.strptime(text, form.replace("%H", "%I"))
    return datetime.strptime(text, form)


class TimeReader:
    """Reads the times of one input, in its order. The input may be read several times, with `restart` before each."""

    def __init__(self, options: ReadOptions) -> None:
        self._options = options
        self._zone = parse_zone(options.time_zone) if options.time_zone else None
        self._repeated: dict[bytes | None, datetime] = {}
        """Each key's last time in an hour that the clocks repeat."""
        self._offset_on = cache(partial(self._offset_from, length=timedelta(days=1)))
        self._order = DateOrder()
        self._postpones = False
        self._has_postponed = False

    def restart(self, *, postpones: bool = False) -> None:
        """Begins a pass over the input. What earlier passes have shown about day and month still counts.

        Args:
            postpones: whether an ambiguous date is no problem yet, because a later row may decide it.
        """
        self._repeated.clear()
        self._postpones = postpones

    @property
    def needs_second_check(self) -> bool:
        """Whether a pass has met dates before the rows that decide their order, or that cast doubt on it."""
        return self._has_postponed or self._order.is_mixed

    def _usual(self, texts: Sequence[str]) -> list[datetime] | None:
        """Returns the moments, if all are plain ISO times that have a zone, or that the clocks showed exactly once."""
        joined = "\n".join(texts) + "\n"
        try:
            if self._options.time_format or joined.count("\n") != len(texts):
                return None
            if not (min(texts) >= "20" and max(texts) < "21"):
                return None
            shapes = b"\n".join({*joined[:-1].encode().translate(DIGITS_AS_ZEROS).split(b"\n")}).decode() + "\n"
            if _ALL_WITH_ZONE.fullmatch(shapes):
                return list(map(datetime.fromisoformat, texts))
            if self._options.time_zone and _ALL_WITHOUT_ZONE.fullmatch(shapes):
                offsets = [self._offset_on(text[:10]) or self._offset_from(text) for text in texts]
                if all(offsets):
                    return list(map(datetime.fromisoformat, map(add, texts, offsets)))
        except ValueError:
            pass  # such as the 30th of February, which `read` names
        return None

    def _offset_from(self, text: str, length: timedelta = timedelta()) -> str:
        """Returns the zone's offset from a time on, such as `+01:00`. It is empty if the clocks are changed then."""
        start = datetime.fromisoformat(text)
        offset, *others = {
            round(end.replace(tzinfo=UTC).timestamp() - seconds)
            for end in (start, start + length)
            for seconds in both_readings(end, self._zone)
        }
        return "" if others else datetime.fromtimestamp(0, timezone(timedelta(seconds=offset))).isoformat()[19:]

    def _usual_numbers(self, texts: Sequence[str]) -> list[int] | None:
        """The times, if all are whole seconds or ms of the years 2001 to 2033."""
        unit = {10: "s", 13: "ms"}.get(len(texts[0]))
        if unit is None or self._options.time_format not in (None, unit) or len(set(map(len, texts))) > 1:
            return None
        digits, factor = "".join(texts), int(UNITS[unit])
        if not (digits.isascii() and digits.isdigit() and min(texts)[0] == max(texts)[0] == "1"):
            return None
        return [int(text) * factor for text in texts]

    def check_all(
        self, texts: Sequence[str], keys: Sequence[bytes | None] | None, lines: Sequence[int], problems: dict[int, str]
    ) -> None:
        """As `read_all`, but quicker."""
        if texts and not self._usual(texts):
            self.read_all(texts, keys, lines, problems)

    def read_all(
        self, texts: Sequence[str], keys: Sequence[bytes | None] | None, lines: Sequence[int], problems: dict[int, str]
    ) -> list[int]:
        """A time for each text. One that has none is added to `problems`."""
        if moments := self._usual(texts):
            return [int(seconds * 1000 + _ROUNDING) for seconds in map(datetime.timestamp, moments)]
        if numbers := self._usual_numbers(texts):
            return numbers
        if not self._options.time_format:
            self._order.observe(texts)
        times = []
        for at, text in enumerate(texts):
            try:
                times.append(self.read(text, keys[at] if keys else None))
            except (ValueError, OverflowError) as problem:
                times.append(0)
                if self._postpones and isinstance(problem, AmbiguousDate):
                    self._has_postponed = True
                    continue
                found = f"has {shown(text)}: {problem}" if text else "is empty, expected a time"
                problems.setdefault(lines[at], f"{' and '.join(map(repr, self._options.time_fields))} {found}")
        return times

    def read(self, text: str, key: bytes | None = None) -> int:
        """One time.

        >>> TimeReader(ReadOptions(time_zone="+01:00")).read("1.1.1970 01:00:02,5")
        2500
        """
        form = self._options.time_format
        number = _NUMBER.fullmatch(text)
        if form in UNITS or form == "excel" or (number and not form):
            if not number:
                raise ValueError(f"expected a number, since --time-format is {form}")
            value = Decimal(text.replace(",", "."))
            if form == "excel":
                found = self._in_zone(_EXCEL_EPOCH + round(value * 86_400_000) * _MS, key)
            else:
                found = int(value * UNITS[form or _unit_of(number[1])])
        else:
            moment = _parse_with(text, form) if form else parse_written(text, self._order)
            found = (moment - _EPOCH) // _MS if moment.tzinfo else self._in_zone(moment, key)
        if not 0 <= found <= TIMESTAMP_MAX:
            raise ValueError("a record's time must be between the years 1970 and 5138")
        if found in LIKELY_SECONDS:
            raise ValueError("that is in January 1970, and looks like seconds that were taken for ms")
        return found

    def _in_zone(self, moment: datetime, key: bytes | None) -> int:
        if not self._options.time_zone:
            raise ValueError("it has no time zone; give one, such as --time-zone Europe/Berlin, UTC or local")
        first, second = both_readings(moment, self._zone)
        if first > second:
            winter = f"{_EPOCH.replace(tzinfo=timezone(offset_at(int(second), self._zone))):%z}"
            raise ValueError(
                f"the clocks of {self._options.time_zone} skipped that time; for a clock that stays on winter time, "
                f"give its offset: --time-zone {winter[:3]}:{winter[3:5]}"
            )
        if first < second and self._is_second_time(moment, key):
            first = second
        return round(first * 1e6) // 1000

    def _is_second_time(self, moment: datetime, key: bytes | None) -> bool:
        if not self._options.in_order:
            raise ValueError(
                f"the clocks of {self._options.time_zone} showed that time twice; --in-order decides if the rows of "
                "each key are in the order of time"
            )
        last = self._repeated.get(key)
        is_second = last is not None and last.date() == moment.date() and (last.fold == 1 or moment <= last)
        self._repeated[key] = moment.replace(fold=is_second)
        return is_second


def _unit_of(digits: str) -> str:
    if len(digits) not in _UNIT_BY_DIGITS or _DATE_AND_HOUR.fullmatch(digits):
        raise ValueError(
            f"the number's meaning is not certain; give --time-format with {', '.join(UNITS)} (since 1970), "
            "excel (days), or a format such as '%Y%m%d'"
        )
    return _UNIT_BY_DIGITS[len(digits)]
