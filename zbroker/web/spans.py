"""Records that were read from one partition: which of them a request wants, and their JSON. Pure."""

from __future__ import annotations

from bisect import bisect_left
from itertools import islice
from typing import Any

import msgspec

from zbroker.client.periods import ALWAYS, Period
from zbroker.client.records import Record
from zbroker.formats import page_values
from zbroker.formats.fields import FieldReader
from zbroker.formats.filters import parse_filter
from zbroker.formats.record_json import to_text
from zbroker.protocol.messages import TopicSchema
from zbroker.web.bookmarks import NONE, Gap, Position

ENTRY_BYTES = 200
"""What a record counts as, beside its key and value."""

_encode = msgspec.json.Encoder().encode
_LINE_BREAKS = {character.encode(): b"\\u%04x" % ord(character) for character in "\x85\u2028\u2029"}
"""JSON needs no escapes for these characters, but clients that use `str.splitlines` would cut an event at them."""


def encode_record(record: Record, schema: TopicSchema | None = None, *, as_text: bool = False) -> bytes:
    r"""Returns a record as one line of JSON. With `as_text`, its value is not decoded.

    >>> encode_record(Record("t", 0, 17, 5, b"a", b'{"celsius": 21.50}\n', ()))
    b'{"topic":"t","partition":0,"offset":17,"timestamp":5,"key":"a","value":{"celsius":21.50},"headers":[]}'
    """
    fields: dict[str, Any] = {
        "topic": record.topic,
        "partition": record.partition,
        "offset": record.offset,
        "timestamp": record.timestamp,
    }
    _put_text(fields, "key", "key_base64", record.key)
    structure, needs_stored = page_values.show(record.value, schema) if record.value and not as_text else (None, False)
    if structure:
        fields["value"] = msgspec.Raw(structure)
    else:
        _put_text(fields, "value", "value_base64", record.value)
    fields["headers"] = [(name, to_text(value)) for name, value in record.headers] if record.headers else ()
    if structure and needs_stored:
        # Readers take `value_base64` to mean that there is no object.
        binary_name = "object_base64" if structure.startswith(b"{") else "value_base64"
        _put_text(fields, "value_text", binary_name, record.value)
    return _without_line_breaks(_encode(fields))


def _without_line_breaks(text: bytes) -> bytes:
    if not text.isascii():
        for character, escape in _LINE_BREAKS.items():
            text = text.replace(character, escape)
    return text


def _put_text(fields: dict[str, Any], name: str, binary_name: str, data: bytes | None) -> None:
    try:
        fields[name] = None if data is None else data.decode()
    except UnicodeDecodeError:
        fields[binary_name] = data


class Entry:
    """A record, which is encoded once however many streams send it."""

    __slots__ = ("epoch", "json", "position_text", "record", "schema")

    def __init__(self, record: Record, epoch: int = NONE) -> None:
        self.record = record
        self.schema: TopicSchema | None = None
        self.epoch = epoch
        self.json = b""
        self.position_text = b""

    @property
    def position(self) -> Position:
        """The position behind the record."""
        return Position.behind(self.record, self.epoch)

    @property
    def size(self) -> int:
        """About how much memory the record takes, in bytes."""
        record = self.record
        headers = sum(ENTRY_BYTES + len(value or b"") for _, value in record.headers)
        return ENTRY_BYTES + len(record.key or b"") + len(record.value or b"") + headers

    def encoded(self, schema: TopicSchema | None, *, as_text: bool) -> Entry:
        """Returns the entry with `json` and `position_text`. Requests share entries, so another form is a copy."""
        is_other = as_text or (self.json and self.schema != schema)
        entry = Entry(self.record, self.epoch) if is_other else self
        if not entry.json:
            entry.schema = schema
            entry.position_text = self.position.format()
            entry.json = encode_record(self.record, schema, as_text=as_text)
        return entry


class Selection:
    """The records that have a key and pass a filter. The constructor raises `InvalidRequest` for a bad filter."""

    def __init__(self, key: bytes | None = None, where: str = "", *, as_text: bool = False) -> None:
        self.as_text = as_text
        self._key = key
        self._filter = parse_filter(where) if where.strip() else None
        self._fields = FieldReader(self._filter.names if self._filter else ())
        self.takes_all = key is None and self._filter is None

    def matches(self, entry: Entry, schema: TopicSchema | None) -> bool:
        """Returns whether a record is wanted."""
        record = entry.record
        if self._key is not None and record.key != self._key:
            return False
        if self._filter is None:
            return True
        fields = self._fields.read(record.value, schema) if self._filter.names else {}
        return self._filter.test(fields, record.key)


class Span(msgspec.Struct, frozen=True):
    """What lies between two positions of a partition.

    Attributes:
        position: behind the span.
        gaps: they come before the entries.
        is_last: whether the partition had no further records.
    """

    entries: list[Entry]
    position: Position
    gaps: tuple[Gap, ...] = ()
    is_last: bool = False

    def starting_at(self, offset: int) -> Span:
        """Returns the span without the records before an offset."""
        if not self.entries or self.entries[0].record.offset >= offset:
            return self
        return msgspec.structs.replace(self, entries=self.entries[self._index_of(offset) :])

    def ending_at(self, offset: int) -> Span:
        """Returns the span without the records from an offset on."""
        if self.position.offset < offset:
            return self
        entries = self.entries[: self._index_of(offset)]
        position = self.position
        if position.offset > offset:
            last = entries[-1].position if entries else Position(offset)
            position = last.moved_to(offset, position.epoch)
        return Span(entries, position, self.gaps, is_last=True)

    def within(self, period: Period) -> Span:
        """Returns the span with only the records of a period."""
        if period == ALWAYS:
            return self
        entries = [entry for entry in self.entries if entry.record.timestamp in period]
        return msgspec.structs.replace(self, entries=entries)

    def select(self, selection: Selection, schema: TopicSchema | None, count_max: int | None = None) -> Span:
        """Returns the span with only the wanted records, encoded. It ends early if there are too many."""
        matches = (entry for entry in self.entries if selection.matches(entry, schema))
        entries = [entry.encoded(schema, as_text=selection.as_text) for entry in islice(matches, count_max)]
        if len(entries) == count_max and entries[-1].record is not self.entries[-1].record:
            return Span(entries, entries[-1].position, self.gaps)
        return msgspec.structs.replace(self, entries=entries)

    def _index_of(self, offset: int) -> int:
        return bisect_left(self.entries, offset, key=lambda entry: entry.record.offset)
