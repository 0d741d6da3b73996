"""Finds the fields of a value in JSON, MessagePack or Protobuf, and reads them as numbers or times. Pure.

Filters, the console's plots and `zbroker notify` use this to look at values of any shape.

`oven.celsius` names a field inside another, and `joints.0` the first item of a list. A value that is no object, such as
`21.5`, has the one field `value`. It can also be called `_value`, as in exports.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime, tzinfo
from typing import Any

import msgspec

from zbroker.formats import record_json, values
from zbroker.formats.datetimes import parse_datetime
from zbroker.formats.record_json import VALUE
from zbroker.formats.values import MESSAGEPACK_MAPS, UNREADABLE, escaped_text
from zbroker.protocol.messages import TopicSchema

DECODED_BYTES_MAX = 256 << 10
"""Of a larger value, only the wanted fields are decoded, and only those up to this size.

That bounds the memory, since every few bytes of a value can become a Python object.
"""
NAME_MAX = record_json.NAME_MAX
DEPTH_MAX = 4
"""The most levels of nested objects that `flatten` lists."""
MISSING: Any = object()
WHOLE = "value"

_NUMBER = re.compile(r"[-+]?(?:[0-9]{1,40}(\.[0-9]{0,40})?|(\.[0-9]{1,40}))([eE][-+]?[0-9]{1,3})?")
_INDEX = re.compile(r"[0-9]{1,9}")
_TIME_SHAPE = re.compile(r"\d{4}-\d\d-\d\d|.{8,30}[ Tt]\d\d?:\d\d.{0,30}", re.ASCII)
"""Only a time of day tells other dates from versions and codes, such as 1.2.2024."""
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_TIME_WORDS = frozenset(
    {
        "at",
        "begin",
        "created",
        "date",
        "datetime",
        "end",
        "epoch",
        "expires",
        "finished",
        "modified",
        "received",
        "seen",
        "sent",
        "since",
        "stamp",
        "start",
        "started",
        "t",
        "time",
        "timestamp",
        "ts",
        "until",
        "updated",
        "when",
    }
)
_decode_json = msgspec.json.Decoder().decode


class FieldReader:
    """Decodes values of which some fields are wanted."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        starts = {name[: dot.start()] for name in names for dot in re.finditer(r"\.|\Z", name)}
        # msgspec takes no other names.
        self._starts = sorted(name for name in starts if name.isprintable() and not {'"', "\\"} & {*name})
        self._wants_value = VALUE in starts
        self._outline: type[msgspec.Struct] | None = None

    def read(self, value: bytes | None, schema: TopicSchema | None = None) -> dict[Any, Any]:
        r"""Returns a value's fields; none if it has no meaning.

        >>> [FieldReader().read(value) for value in (b'{"a": NaN}', b"\x81\xa1a\x01", b"21.5\n", b"on")]
        [{'a': nan}, {'a': 1}, {'value': 21.5}, {}]
        """
        is_packed = False
        if schema is not None and schema.encoding != "json" and value is not None:
            value = values.as_json(value, schema)
            is_packed = value >= b"\x80"  # the JSON decoder's refusal would be slow
        if not value:
            return {}
        try:
            if len(value) > DECODED_BYTES_MAX:
                return self._read_large(value)
            try:
                found = values.decode_leniently(value, schema=schema) if is_packed else _decode_json(value)
            except UNREADABLE:
                found = values.decode_leniently(value, schema=schema)
        except UNREADABLE:
            return {VALUE: escaped_text(value)} if self._wants_value else {}
        if type(found) is dict:
            return found
        return {WHOLE: found, VALUE: found} if self._wants_value else {WHOLE: found}

    def _read_large(self, value: bytes) -> dict[str, Any]:
        if self._outline is None:
            names = {f"field{number}": name for number, name in enumerate(self._starts)}
            self._outline = msgspec.defstruct("Outline", [(one, msgspec.Raw, b"") for one in names], rename=names)
        codec: Any = msgspec.msgpack if value[:1] in MESSAGEPACK_MAPS else msgspec.json
        try:
            outline = codec.decode(value, type=self._outline)
        except msgspec.ValidationError:
            raise
        except UNREADABLE:
            repaired = values.standard_json(values.repaired_json(value))
            outline = msgspec.json.decode(repaired, type=self._outline)
        parts = msgspec.structs.astuple(outline)
        decode = codec.decode if codec is msgspec.msgpack else values.decode
        wanted = zip(self._starts, parts, strict=True)
        return {name: decode(bytes(part)) for name, part in wanted if 0 < len(part) <= DECODED_BYTES_MAX}


def look_up(fields: dict[Any, Any], name: str) -> Any:
    """Returns a field's value, or `MISSING`.

    >>> look_up({"a": {"b.c": 1}}, "a.b.c"), look_up({"q": [5, {"x": 6}]}, "q.1.x")
    (1, 6)
    """
    found, dot = fields.get(name, MISSING), 0
    while found is MISSING and (dot := name.find(".", dot) + 1):
        if type(inner := fields.get(name[: dot - 1])) is dict:
            found = look_up(inner, name[dot:])
        elif type(inner) is list and (index := _INDEX.match(name, dot)) and int(index[0]) < len(inner):
            found = look_up({index[0]: inner[int(index[0])]}, name[dot:])
    return found


def flatten(fields: dict[Any, Any]) -> Iterator[tuple[str, Any]]:
    """Yields the fields that are listed, with the names that `look_up` takes."""
    return record_json.flatten(fields, depth_max=DEPTH_MAX)


def as_number(value: Any) -> int | float | None:
    """A number, also one in quotes.

    >>> [as_number(value) for value in (7, "21.5", "9007199254740993", "1_0", True)]
    [7, 21.5, 9007199254740993, None, None]
    """
    if type(value) is float or type(value) is int:
        return value
    if isinstance(value, str) and (found := _NUMBER.fullmatch(value)):
        return float(value) if found.lastindex else int(value)
    return None


def parse_time(text: str) -> datetime | None:
    """Returns the time in a text that is an ISO 8601 date, or any date with a time of day."""
    try:
        return parse_datetime(text) if _TIME_SHAPE.fullmatch(text) else None
    except ValueError:
        return None


def as_time(value: Any, zone: tzinfo | None = UTC) -> float | None:
    """Milliseconds since the epoch, of ISO 8601 or of s, ms, µs or ns between 2001 and 2096.

    Args:
        zone: that of a time which names none. With None, that is no time.

    >>> [as_time(value) for value in (1700000000.5, 1700000000123456000, "2023-11-14T23:13:20+01:00", 17)]
    [1700000000500.0, 1700000000123.456, 1700000000000.0, None]
    """
    if (number := as_number(value)) is not None:
        for per_second in (1, 10**3, 10**6, 10**9):
            if 10**9 * per_second <= number < 4 * 10**9 * per_second:
                return number * 1000 / per_second
        return None
    time = value if isinstance(value, datetime) else parse_time(value) if isinstance(value, str) else None
    if time is None or not (zone := time.tzinfo or zone):
        return None
    return round(time.replace(tzinfo=zone).timestamp() * 1000, 3)


def time_in(name: str, value: Any) -> float | None:
    """The time that a field clearly has. A number needs a fitting name, since it may be a count or a bar code.

    >>> time_in("createdAt", 1700000000), time_in("ean", 1700000000123)
    (1700000000000.0, None)
    """
    time = as_time(value, None)
    if time is None or as_number(value) is None:
        return time
    return None if _TIME_WORDS.isdisjoint(map(str.lower, _WORD.findall(name))) else time
