"""Records that were read from one partition: which of them a request wants, and their JSON. Pure."""

from __future__ import annotations

import contextlib
from bisect import bisect_left
from itertools import islice
from typing import Any

import msgspec

from zbroker.client.records import Record
from zbroker.formats.fields import FieldReader
from zbroker.formats.filters import parse_filter
from zbroker.formats.record_format import DEPTH_MAX, is_deeper
from zbroker.formats.record_json import UNREADABLE, VALUE, fields_of, to_text
from zbroker.web.bookmarks import NONE, Gap, Position

CONVERTED_BYTES_MAX = 1 << 20
"""Of a value that has to be decoded to become JSON. Every few bytes can become an object."""
ENTRY_BYTES = 200
"""What a record counts as, beside its key and value."""

_encode = msgspec.json.Encoder().encode
_LINE_BREAKS = {character.encode(): b"\\u%04x" % ord(character) for character in "\x85\u2028\u2029"}
"""JSON needs no escapes for these characters, but clients that use `str.splitlines` would cut an event at them."""


def encode_record(record: Record) -> bytes:
    r"""Returns a record as one line of JSON.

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
    if record.value and (structure := _as_json(record.value)):
        fields["value"] = msgspec.Raw(structure)
    else:
        _put_text(fields, "value", "value_base64", record.value)
    fields["headers"] = [(name, to_text(value)) for name, value in record.headers]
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


def _as_json(value: bytes) -> bytes | None:
    """Returns a value in JSON or MessagePack as JSON without line breaks, and None for any other value."""
    try:
        value.decode()  # msgspec does not look at the text of strings that it only copies
        text = msgspec.json.format(value, indent=-1)
    except UNREADABLE:
        text = _converted(value)
    if not text or is_deeper(text, DEPTH_MAX):  # the reader's parser would fail on the whole page
        return None
    return text


def _converted(value: bytes) -> bytes:
    if len(value) <= CONVERTED_BYTES_MAX:
        with contextlib.suppress(*UNREADABLE):
            fields = fields_of(value)
            if fields.keys() != {VALUE}:
                return _encode(fields)
    return b""


class Entry:
    """A record, which is encoded once however many streams send it."""

    __slots__ = ("epoch", "json", "position_text", "record")

    def __init__(self, record: Record, epoch: int = NONE) -> None:
        self.record = record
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

    def encode(self) -> None:
        """Sets `json` and `position_text`."""
        if not self.json:
            self.position_text = self.position.format()
            self.json = encode_record(self.record)


class Selection:
    """The records that have a key and pass a filter. The constructor raises `InvalidRequest` for a bad filter."""

    def __init__(self, key: bytes | None = None, where: str = "") -> None:
        self._key = key
        self._filter = parse_filter(where) if where.strip() else None
        self._fields = FieldReader(self._filter.names if self._filter else ())
        self.takes_all = key is None and self._filter is None

    def matches(self, entry: Entry) -> bool:
        """Returns whether a record is wanted."""
        record = entry.record
        if self._key is not None and record.key != self._key:
            return False
        if self._filter is None:
            return True
        fields = self._fields.read(record.value) if self._filter.names else {}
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

    def select(self, selection: Selection, count_max: int | None = None) -> Span:
        """Returns the span with only the wanted records, encoded. It ends early if there are too many."""
        entries = list(islice(filter(selection.matches, self.entries), count_max))
        for entry in entries:
            entry.encode()
        if len(entries) == count_max and entries[-1] is not self.entries[-1]:
            return Span(entries, entries[-1].position, self.gaps)
        return msgspec.structs.replace(self, entries=entries)

    def _index_of(self, offset: int) -> int:
        return bisect_left(self.entries, offset, key=lambda entry: entry.record.offset)
