"""Recognizes values in formats that readers do not take apart, and words the advice for them. Pure.

A format is guessed from one value. So a guess only chooses the advice of a message, and never how a value is read.
"""

from __future__ import annotations

import codecs
import re
from collections import Counter
from collections.abc import Iterable
from itertools import islice
from typing import Any, Literal

import msgspec

from zbroker.protocol.messages import TopicSchema

ForeignFormat = Literal["envelope", "registry", "binary"]

ADVICE: dict[ForeignFormat, str] = {
    "envelope": "the data is in an envelope of Debezium or Kafka Connect; for plain rows, see docs/guides/debezium.md",
    "registry": "the data seems to have a schema registry's prefix; to convert Avro, see docs/guides/avro.md",
    "binary": (
        "the data is binary; for Protobuf see docs/guides/protobuf.md, "
        "and for other formats `deserializer=` in docs/guides/avro.md"
    ),
}
JSON_NULL = b"null"
NULL_ADVICE = (
    "the value is the JSON null, which is no tombstone; if Debezium wrote it for a deleted row, set "
    "delete.tombstone.handling.mode=delete-to-tombstone (see docs/guides/debezium.md)"
)
SAMPLE_VALUES = 9

_REGISTRY_PREFIX = re.compile(rb"\0\0(?!\0\0\0)[\0-\x0f]...", re.DOTALL)
"""A zero byte, a schema's id in four bytes, and data. An id of 0 or of over a million is more likely other data."""
_CONTROL_CHARACTER = re.compile(rb"[\x00-\x08\x0e-\x1a\x1c-\x1f]")
"""Without white space, and without the escape that colors a log's lines."""
_SAMPLE_BYTES = 1024
_DECODE_ERRORS = (ValueError, RecursionError, msgspec.DecodeError)


class _Source(msgspec.Struct):
    connector: str


class _Change(msgspec.Struct):
    """What Debezium writes for a change of a row."""

    op: str
    source: _Source
    after: msgspec.Raw


class _ConnectSchema(msgspec.Struct):
    type: str
    optional: bool


class _WithSchema(msgspec.Struct, forbid_unknown_fields=True):
    """What Kafka Connect's JSON converter writes by default."""

    schema: _ConnectSchema
    payload: msgspec.Raw


_ENVELOPES: tuple[msgspec.json.Decoder[Any], ...] = (msgspec.json.Decoder(_WithSchema), msgspec.json.Decoder(_Change))
_MESSAGEPACK = msgspec.msgpack.Decoder(msgspec.Raw)


def looks_like(value: bytes | None) -> ForeignFormat | None:
    r"""Returns the foreign format that a value seems to have. Plain JSON, MessagePack and text have none.

    >>> [looks_like(value) for value in (b"\0\0\0\0\1\6Ann", b"\x08\x96\x01", b'{"op": "c"}', b"25 \xb0C\0")]
    ['registry', 'binary', None, None]
    """
    if not value:
        return None
    if any(_decodes(envelope, value) for envelope in _ENVELOPES):
        return "envelope"
    if _REGISTRY_PREFIX.match(value) and len(value) != 8:  # or it is more likely a big-endian integer
        return "registry"
    if _is_text(value) or _decodes(_MESSAGEPACK, value):
        return None
    return "binary"


def format_of(values: Iterable[bytes | None], schema: TopicSchema | None = None) -> ForeignFormat | None:
    """Returns the foreign format that most of the first values seem to have. A topic's schema explains binary data."""
    counts = Counter(map(looks_like, islice(filter(None, values), SAMPLE_VALUES)))
    found = max(counts, key=counts.__getitem__, default=None)
    return None if found == "binary" and schema is not None else found


def with_advice(message: str, values: Iterable[bytes | None], schema: TopicSchema | None = None) -> str:
    """Returns a message about values that could not be read, with the advice for their format if it is foreign."""
    found = format_of(values, schema)
    return f"{message}; {ADVICE[found]}" if found else message


def _decodes(decoder: msgspec.json.Decoder[Any] | msgspec.msgpack.Decoder[Any], value: bytes) -> bool:
    try:
        decoder.decode(value)
    except _DECODE_ERRORS:
        return False
    return True


def _is_text(value: bytes) -> bool:
    """Returns whether a value is text in some encoding, perhaps with the terminator of C."""
    if value.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        return True
    start = value.removesuffix(b"\0")[:_SAMPLE_BYTES]
    if _CONTROL_CHARACTER.search(start):
        return False
    # In Protobuf, the tags of the first field are a tab, a line feed and a carriage return.
    return not start[:1].isspace() or "\ufffd" not in start.decode(errors="replace")[:-1]
