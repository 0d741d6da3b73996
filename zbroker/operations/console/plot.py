"""Computes the console's plot of a numeric field over time, with a line for each key, in bounded memory. Pure.

A topic may have millions of records in the period. So time is cut into *buckets*, about one for each pixel. Of a bucket
only the lowest and the highest record are kept, with their exact times, so a line looks as it would with all records.
The period `all` is *open*: it grows with the records, and its buckets are merged as it does. Times are ms since the
epoch.

A record with a *row id*, such as a window's result, can be replaced by a later version. A bucket cannot take a point
back, so the last `ROWS_MAX` such points are also kept one by one, and a line with a replaced point is redrawn from
them. Older points become final.

In an app's table, a key's first updates may be *plain*, without a row id, and are replaced only if a table record with
that key follows (`formats.row_versions`). They are kept under a *provisional* id, made of their partition and offset,
until such a record says which row they belong to.
"""

from __future__ import annotations

import math
import re
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Sequence
from typing import Annotated, Any

import msgspec

from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.formats import fields
from zbroker.formats.row_versions import (
    ROW_HEADER,
    TableKeys,
    has_rows,
    has_table_rows,
    is_newer,
    is_plain,
    key_id,
    kind_in,
    newest_versions,
    replaced_in,
    row_in,
    shown_key,
)
from zbroker.gateways.http.parameters import parse_number
from zbroker.operations.console.forms import preview, visible
from zbroker.operations.console.plot_fields import offered, read_line
from zbroker.operations.console.plot_line import Line
from zbroker.protocol.messages import TopicSchema

BUCKETS = 800
LINES_MAX = 50
"""Further keys share one more line, so that their peaks are seen too."""
ROWS_MAX = 50_000
"""So many of the results that were read last can be replaced."""
CHOICES_MAX = 100
LABEL_BYTES = 100
TIME_MAX = 253_370_764_800_000
"""The year 9999."""
VALUE_MAX = 1e300
"""An axis needs the difference of two values."""
AHEAD = 0.05
"""The share of a moving period by which a device's clock may be ahead."""
HOUR = 3_600_000

Name = Annotated[str, msgspec.Meta(max_length=fields.NAME_MAX)]
_UNITS = {"s": 1000, "m": 60_000, "h": HOUR, "d": 24 * HOUR}
_OTHERS = object()
_KINDS = ("null", "text", "whole", "float", "time")
"""A field has the last of these that any of its values has, so "n/a" among numbers does not make it text."""


class PlotQuery(msgspec.Struct, frozen=True):
    """What to plot of the records that a `Query` selects.

    Attributes:
        field: the number; empty: the first that the newest records have.
        by, time: the fields that give a record's line and time; empty: its key and its timestamp.
        period: how far back, such as `15m`; `all`; or `START-END`. Empty: an hour, or all if that has no records.
    """

    field: Name = ""
    by: Name = ""
    time: Name = ""
    period: str = ""


class Choices(msgspec.Struct):
    """The names of the fields that can be a plot's `field`, `time` and `by`.

    Attributes:
        others: the fields that have no number in the newest records. They may have numbers in older records.
    """

    numbers: list[str]
    times: list[str]
    labels: list[str]
    others: list[str]


def choices_in(records: Iterable[Record], schema: TopicSchema | None = None) -> Choices:
    """Returns the fields of some records, in the order in which they occur; measurements before whole numbers."""
    kinds: dict[str, str] = {}
    reader = fields.FieldReader()
    for record in records:
        for name, value in offered(reader.read(record.value, schema) or read_line(record.value, reader)[1]):
            if len(kinds) >= CHOICES_MAX:
                break
            if len(name) > fields.NAME_MAX or visible(name) != name or not name:
                continue
            if kind := _kind_of(name, value):
                kinds[name] = max(kind, kinds.get(name, kind), key=_KINDS.index)

    def named(*wanted: str) -> list[str]:
        return [name for kind in wanted for name in kinds if kinds[name] == kind]

    return Choices(named("float", "whole"), named("time"), named("text", "whole"), named("text", "null"))


def _kind_of(name: str, value: Any) -> str | None:
    number = fields.as_number(value)
    if fields.time_in(name, value) is not None or (isinstance(value, str) and fields.parse_time(value)):
        return "time"
    if number is not None or isinstance(value, bool):
        return "float" if isinstance(number, float) else "whole"
    return "text" if isinstance(value, str) else "null" if value is None else None


def with_defaults(query: PlotQuery, choices: Choices, newest: int, now: float) -> PlotQuery:
    """The query with a field and a period, for a topic whose newest record has some timestamp."""
    period = query.period or ("1h" if abs(now - newest) < HOUR * AHEAD or now - HOUR < newest < now else "all")
    return msgspec.structs.replace(query, field=query.field or next(iter(choices.numbers), ""), period=period)


class _Version(msgspec.Struct, gc=False):
    """The newest version of a window's result, and its line if it is plotted."""

    partition: int
    offset: int
    arrival: int | None
    line: Line | None = None
    plain_key: tuple[str, bytes] | None = None


class Plot:
    """One page's plot.

    Attributes:
        start, end: the period so far. `is_live`: whether records that come later can belong to it.
    """

    def __init__(self, query: PlotQuery, now: float, newest: Sequence[Record] = ()) -> None:
        """Raises `InvalidRequest` if the period is malformed. The topic's `newest` records show if it is a table."""
        self._tables = TableKeys(newest)
        self._is_table = has_table_rows(newest)
        self._plain: dict[tuple[str, bytes], dict[bytes, int]] = {}
        """The provisional ids and the timestamps of each key's records that a table record may yet replace."""
        self._query, self._span, self._is_open = query, 0, query.period == "all"
        self._reader = fields.FieldReader(filter(None, (query.field, query.by, query.time)))
        self._lines: dict[Any, Line] = {}
        self._versions: OrderedDict[bytes, _Version] = OrderedDict()
        self._counts: Counter[str] = Counter()
        self._lines_made = 0
        self._is_fresh = True
        self.start: float
        self.end: float
        if self._is_open:
            self.start, self.end = math.inf, -math.inf
        elif back := re.fullmatch(r"([1-9][0-9]{0,3})([smhd])", query.period):
            self._span = int(back[1]) * _UNITS[back[2]]
            self.start, self.end = max(0, now - self._span), now
        elif fixed := re.fullmatch(r"([0-9]{1,15})-([0-9]{1,15})", query.period):
            self.start, self.end = (min(parse_number(one, "period"), TIME_MAX) for one in fixed.groups())
            if self.start >= self.end:
                raise InvalidRequest("period: it has to end after it begins")
        else:
            raise InvalidRequest(f"period: found {query.period[:40]!r}, expected all, or a length such as 15m or 7d")
        self._width = 1 if self._is_open else math.ceil((self.end - self.start) / BUCKETS)
        self.is_live = self._is_open or self.end >= now

    @property
    def first_timestamp(self) -> int | None:
        """No record with an earlier timestamp is needed."""
        return None if self._is_open or self._query.time else int(self.start)

    @property
    def timestamps(self) -> Period:
        """No record with another timestamp is needed. A period that ends now also counts the records ahead of it."""
        if (first := self.first_timestamp) is None:
            return ALWAYS
        if self._is_table:  # a record with any timestamp may replace a row of the period
            return ALWAYS
        return Period(first) if self._span else Period(first, int(self.end))

    def move_to(self, now: float) -> None:
        """Lets a period that ends now go on, and forgets what has left it."""
        if not self._span:
            return
        before, self.start, self.end = self.start // self._width, max(0, now - self._span), now
        if (first := self.start // self._width) == before:
            return
        last = (now + self._span * AHEAD) // self._width  # the clock may have been set back
        for key, line in list(self._lines.items()):
            line.keep(first, last)
            if not line.buckets:
                del self._lines[key]

    def add(
        self,
        records: list[Record],
        schema: TopicSchema | None = None,
        matching: Callable[[list[Record]], list[Record]] = list,
    ) -> None:
        """Takes records, in any order. A correction replaces its earlier version even if `matching` leaves it out."""
        self._is_table = self._is_table or has_table_rows(records)
        plain: list[Record] = []
        if self._is_table:
            records, plain = self._identify(records)
        if has_rows(records):
            for record in records:  # a record that is itself replaced still removes rows
                for removed in replaced_in(record.headers):
                    self._take_version(record, removed)
            records = [one for one in newest_versions(records) if self._take_version(one, row_in(one.headers))]
        self._add_points(matching([*records, *plain]), schema)
        ids_max = 2 * ROWS_MAX if self._is_table else ROWS_MAX  # a table's row also has an implied id
        while len(self._versions) > ids_max:
            row, version = self._versions.popitem(last=False)
            self._forget_plain(row, version)
            if version.line is not None:
                time, value = version.line.rows.pop(row)
                if (index := int(time // self._width)) in version.line.buckets:
                    version.line.add_final(index, time, value)

    def _identify(self, records: list[Record]) -> tuple[list[Record], list[Record]]:
        """Returns records with the ids that their table implies, and apart from them those with provisional ids."""
        self._tables.trim(ROWS_MAX)
        self._tables.add(records)
        records = list(map(self._tables.identified, records))
        if self._plain:
            for record in {one.key: one for one in records if kind_in(one.headers)}.values():
                self._adopt(record)
        return [one for one in records if not is_plain(one)], [self._hold(one) for one in records if is_plain(one)]

    def _hold(self, record: Record) -> Record:
        """Returns a record with a provisional id."""
        row = b"%d %d" % (record.partition, record.offset)
        key = key_id(record)
        self._take_version(record, row)
        self._versions[row].plain_key = key
        self._plain.setdefault(key, {})[row] = record.timestamp
        return msgspec.structs.replace(record, headers=(*record.headers, (ROW_HEADER, row)))

    def _adopt(self, of_table: Record) -> None:
        """Gives the earlier updates of a table record's key their implied ids, so that they replace each other."""
        for provisional, timestamp in list(self._plain.get(key_id(of_table), {}).items()):
            held = self._versions[provisional]
            update = Record(of_table.topic, held.partition, held.offset, timestamp, of_table.key, b"", ())
            update = self._tables.identified(msgspec.structs.replace(update, arrival=held.arrival))
            if (row := row_in(update.headers)) is None:
                continue
            if self._take_version(update, row) and held.line is not None:
                held.line.rows[row] = held.line.rows.pop(provisional)
                self._versions[row].line = held.line
            else:
                self._take_version(update, provisional)
            self._forget_plain(provisional, self._versions.pop(provisional))

    def _forget_plain(self, row: bytes, version: _Version) -> None:
        if version.plain_key is not None:
            del self._plain[version.plain_key][row]
            if not self._plain[version.plain_key]:
                del self._plain[version.plain_key]

    def _take_version(self, record: Record, row: bytes | None) -> bool:
        """Removes the version of a row that a record replaces. Returns False if the row has a newer version."""
        if row is None:
            return True
        known = self._versions.get(row)
        if known is not None and not is_newer(record, known.partition, known.offset, known.arrival):
            return False
        if known is not None:
            self._forget_plain(row, known)
        if known is not None and known.line is not None:
            del known.line.rows[row]
            known.line.is_stale = True
            self._counts["plotted"] -= 1
        self._versions[row] = _Version(record.partition, record.offset, record.arrival)
        self._versions.move_to_end(row)
        return True

    def _add_points(self, records: list[Record], schema: TopicSchema | None) -> None:
        query, lines, counts, read, look_up = self._query, self._lines, self._counts, self._read, fields.look_up
        name, by, time_name, is_open = query.field, query.by, query.time, self._is_open
        earliest, latest = (0, TIME_MAX) if is_open else (self.start, self.end + self._span * AHEAD)
        if not (is_open or self._span):
            latest = math.nextafter(latest, 0)  # a period does not include its end
        plotted = 0
        for record in records:
            time: float | None = record.timestamp
            key = found = None
            if time_name:
                key, found = read(record, schema)
                time = fields.as_time(look_up(found, time_name))
            if time is None or not earliest <= time <= latest:
                counts["without_time"] += time is None or is_open
                counts["ahead"] += time is not None and time > latest and self._span > 0
                continue
            if found is None:
                key, found = read(record, schema)
            value = look_up(found, name)
            if type(value) is not float:
                value = int(value) if type(value) is bool else fields.as_number(value)
            if value is None or not -VALUE_MAX < value < VALUE_MAX:
                counts["without_number"] += 1
                continue
            if is_open and not self.start <= time <= self.end:
                self._include(time)
            if by:
                key = _as_key(look_up(found, by))
            line = lines.get(key) or self._line_of(key)
            index = int(time // self._width)
            if record.headers and (row := row_in(record.headers)):
                line.allow_rows(self._width)
                line.rows[row] = (time, value)
                self._versions[row].line = line
            elif line.final is not None:
                line.add_final(index, time, value)
            line.add(index, time, value)
            line.count(index, value)
            plotted += 1
        counts["plotted"] += plotted

    def _read(self, record: Record, schema: TopicSchema | None) -> tuple[bytes | None, dict[Any, Any]]:
        """Returns the key of a record's line, and its fields. Named text, such as `error 5`, gets its own line."""
        if found := self._reader.read(record.value, schema):
            return record.key, found
        name, found = read_line(record.value, self._reader)
        return b" ".join(filter(None, (record.key, name))) or None, found

    def _line_of(self, key: bytes | None) -> Line:
        # Keys are kept, and can have megabytes.
        kept: Any = key if key is None or len(key) <= LABEL_BYTES else hash(key)
        lines_max = LINES_MAX + 1 if _OTHERS in self._lines else LINES_MAX
        if kept not in self._lines and len(self._lines) >= lines_max:
            kept = _OTHERS
        if kept not in self._lines:
            shown = None if kept is _OTHERS else preview(shown_key(key), LABEL_BYTES)
            self._lines[kept] = Line(self._lines_made, shown.text + "…" * shown.cut if shown else None)
            self._lines_made += 1
        return self._lines[kept]

    def _include(self, time: float) -> None:
        self.start, self.end = min(self.start, time), max(self.end, time)
        if self.end - self.start <= self._width * BUCKETS:
            return
        while self.end - self.start > self._width * BUCKETS:
            self._width *= 2
        self._is_fresh = True
        for line in self._lines.values():
            line.widen(self._width)

    def _redraw(self) -> None:
        """Takes the replaced results out of the lines."""
        for key, line in list(self._lines.items()):
            if line.is_stale and line.redraw(self._width):
                self._is_fresh = True  # nothing else removes a bucket from the page
            if not line.buckets:
                del self._lines[key]
        if self._is_fresh:
            for line in self._lines.values():
                line.changed = set(line.buckets)

    def take(self) -> dict[str, Any]:
        """All lines, with the buckets that have changed since the last call. With `fresh`, earlier ones are void."""
        self._redraw()
        lines = [
            {
                "id": line.number,
                "label": line.label,
                "others": key is _OTHERS,
                "last": [line.last_time, float(line.last_value)],
                "mean": line.mean,
                "buckets": [[*map(float, line.buckets[index])] for index in line.changed],
            }
            for key, line in self._lines.items()
        ]
        for line in self._lines.values():
            line.changed = set()
        is_fresh, self._is_fresh = self._is_fresh, False
        period = [self.start, self.end] if self.start <= self.end else None
        return {"fresh": is_fresh, "width": self._width, "period": period, "lines": lines, "counts": {**self._counts}}


def _as_key(value: Any) -> bytes | None:
    if isinstance(value, str):
        return value.encode(errors="backslashreplace")
    if isinstance(value, float) and value.is_integer():
        return b"%d" % value
    return msgspec.json.encode(value) if isinstance(value, int | float) else None
