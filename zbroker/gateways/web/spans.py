"""Selects the fetched records that a request wants, by key and filter, and encodes each as a line of JSON. Pure.

A *span* is the records that were read between two positions of a partition. Streams share these records, so each is
encoded only once if they ask for the same form.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

import msgspec

from zbroker.client.records import Record
from zbroker.formats import page_values
from zbroker.formats.fields import FieldReader
from zbroker.formats.filters import parse_filter
from zbroker.formats.record_json import to_text
from zbroker.gateways.reading.spans import Entry, Span
from zbroker.protocol.messages import TopicSchema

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
    value = None if as_text else record.value
    structure, needs_stored = (None, False) if value is None else page_values.show(value, schema)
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

    def select(self, span: Span, schema: TopicSchema | None, count_max: int | None = None) -> Span:
        """Returns the span with only the wanted records, encoded. It ends early if there are too many."""
        matches = (entry for entry in span.entries if self.matches(entry, schema))
        entries = [_encoded(entry, schema, as_text=self.as_text) for entry in islice(matches, count_max)]
        if len(entries) == count_max and entries[-1].record is not span.entries[-1].record:
            return Span(entries, entries[-1].position, span.gaps)
        return msgspec.structs.replace(span, entries=entries)


def _encoded(shared: Entry, schema: TopicSchema | None, *, as_text: bool) -> Entry:
    """Returns the entry with `json` and `position_text`. Requests share entries, so another form is a copy."""
    is_other = as_text or (shared.json and shared.schema != schema)
    entry = Entry(shared.record, shared.epoch, shared.excused_below) if is_other else shared
    if not entry.json:
        entry.schema = schema
        entry.position_text = shared.position.format()
        entry.json = encode_record(shared.record, schema, as_text=as_text)
    return entry
