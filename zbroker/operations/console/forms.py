"""Turns a record's bytes into text for a page of the console, and typed text into bytes. Pure.

A *form* is one way to show the bytes: JSON, text, MessagePack, Protobuf or hex. Any client may have written them, so
each conversion has limits for size and depth.

The browser never parses a record: it would round large numbers.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Callable, Sized
from itertools import accumulate, islice
from typing import Any, Literal, TypeVar

import msgpack
import msgspec

from zbroker.client.records import Record
from zbroker.errors import InvalidRequest
from zbroker.formats import fields
from zbroker.formats.page_values import CONVERTED_BYTES_MAX
from zbroker.formats.values import as_json, decode_leniently, is_messagepack, is_protobuf, json_of
from zbroker.protocol.messages import TopicSchema

PREVIEW_BYTES = 4 << 10
KEY_PREVIEW_BYTES = 256
WHOLE_CHARACTERS = 1 << 20
"""The most that "show all" gives to a browser. A larger value is downloaded."""
INDENT_BYTES_MAX, INDENT_DEPTH_MAX = 32 << 10, 32
"""Larger and deeper values are not indented: deep nesting makes them thousands of times as long."""
ITEMS_MAX = 50_000
"""MessagePack with more items is not shown as such: each of its bytes can become an object."""
STRUCTURE_BYTES_MAX = 256 << 10
"""Of typed JSON that becomes objects."""
HEADERS_MAX = 100
CELLS_MAX, CELL_CHARACTERS = 30, 120

Encoding = Literal["text", "hex", "msgpack", "null"]
T = TypeVar("T", bound=Sized)

_BINARY = re.compile(r"[\x00-\x08\x0e-\x1a]")
_INVISIBLE = re.compile("[\x00-\x08\x0b-\x1f\x7f-\x9f\u200b\u202a-\u202e\u2066-\u2069\ud800-\udfff\ufeff]")
_BRACKET_OR_STRING = re.compile(r'[][{}]|"(?:[^"\\]|\\.)*+"')
_NESTING = {"[": 1, "{": 1, "]": -1, "}": -1}
_NOT_THIS_FORM = (ValueError, TypeError, RecursionError, msgpack.UnpackException, msgspec.DecodeError)


class Shown(msgspec.Struct, frozen=True):
    """Bytes in one form. `size` counts all of them, and `cut` says that `text` is only the beginning."""

    form: str
    text: str
    size: int
    cut: bool


class Cell(msgspec.Struct, frozen=True, array_like=True):
    """A field in a list. `time` is the one that it holds, in ms since the epoch."""

    name: str
    kind: Literal["number", "text", "other"]
    text: str
    time: float | None


class _Digits(str):
    """A number as its JSON has it."""

    __slots__ = ()


_EXACT = json.JSONDecoder(parse_float=_Digits, parse_int=_Digits, parse_constant=_Digits)


class Row(msgspec.Struct, frozen=True):
    """A record in a list. None is a missing key, or a tombstone. A value that is an object has `cells`."""

    partition: int
    offset: int
    timestamp: int
    key: Shown | None
    value: Shown | None
    headers: int
    cells: list[Cell]


def row_of(record: Record, schema: TopicSchema | None = None, limit: int = PREVIEW_BYTES) -> Row:
    """A record with the beginning of its key and value."""
    key = preview(record.key, KEY_PREVIEW_BYTES)
    if record.value is not None and (message := _message_in(record.value, schema, INDENT_BYTES_MAX)):
        value: Shown | None = _shown_message(message.decode(), len(record.value), limit)
        cells = cells_of(message)
    else:
        value = preview(record.value, limit, schema)
        cells = cells_of(record.value)
    return Row(record.partition, record.offset, record.timestamp, key, value, len(record.headers), cells)


def _message_in(data: bytes, schema: TopicSchema | None, size_max: int) -> bytes | None:
    """Returns the JSON of a value that is its topic's Protobuf message, unless the value is too large."""
    if not is_protobuf(schema) or len(data) > size_max:
        return None
    text = as_json(data, schema)
    return None if text is data else text


def _shown_message(text: str, size: int, limit: int) -> Shown:
    return Shown("Protobuf", visible(text[:limit]), size, len(text) > limit)


def cells_of(value: bytes | None) -> list[Cell]:
    """The first fields of a small object.

    >>> [(cell.name, cell.text) for cell in cells_of(b'{"total": 17.50, "to": {"city": "Ulm"}, "tags": [1.0, "a"]}')]
    [('total', '17.50'), ('to.city', 'Ulm'), ('tags', '[1.0, "a"]')]
    """
    try:
        found = decode_leniently(value, _EXACT) if value and len(value) <= INDENT_BYTES_MAX else None
        return [_cell(*one) for one in islice(fields.flatten(found), CELLS_MAX)] if type(found) is dict else []
    except _NOT_THIS_FORM:
        return []


def _cell(name: str, value: Any) -> Cell:
    text = value if isinstance(value, str) else _as_json(value, CELL_CHARACTERS)
    return Cell(
        visible(name[: fields.NAME_MAX]),
        "number" if type(value) in (_Digits, int, float) else "text" if isinstance(value, str) else "other",
        visible(text[:CELL_CHARACTERS]) + ("…" if len(text) > CELL_CHARACTERS else ""),
        fields.time_in(name[: fields.NAME_MAX], value),
    )


def _as_json(value: Any, limit: int) -> str:
    """Text of which the first `limit` characters are right."""
    if type(value) is _Digits:
        return value
    if not isinstance(value, dict | list):
        return json.dumps(value, ensure_ascii=False, default=str)
    text = ""
    for item in value:
        if len(text) >= limit:
            break
        name, inner = (f"{_as_json(item, limit)}: ", value[item]) if isinstance(value, dict) else ("", item)
        separator = ", " if text else ""
        text += f"{separator}{name}{_as_json(inner, limit - len(text) - 1)}"
    return f"{{{text}}}" if isinstance(value, dict) else f"[{text}]"


def preview(data: bytes | None, limit: int, schema: TopicSchema | None = None) -> Shown | None:
    r"""The beginning of some bytes, in the likeliest form.

    >>> [preview(data, 20).text for data in (b"17.50", b"\x81\xa1a\x01", b"\x00\xff")]
    ['17.50', '{"a": 1}', '00 ff']
    """
    if data is None:
        return None
    size = len(data)
    text = _attempt(lambda: codecs.getincrementaldecoder("utf-8")().decode(data[:limit], size <= limit))
    is_packed = is_messagepack(data, schema)
    if text is not None and not is_packed and not _is_binary(text, data):
        return Shown("text", visible(text), size, size > limit)
    if (is_packed or size > 1) and size <= INDENT_BYTES_MAX and (text := _attempt(lambda: _from_msgpack(data, limit))):
        return Shown("MessagePack", visible(text[:limit]), size, len(text) > limit)
    return Shown("hex", data[: limit // 3].hex(" "), size, size > limit // 3)


def _is_binary(text: str, data: bytes) -> bool:
    """Returns whether the beginning of some bytes has control characters, other than the NUL behind a device's JSON."""
    return bool(_BINARY.search(text)) and (len(data) > PREVIEW_BYTES or json_of(data) is None)


def detail_of(record: Record, schema: TopicSchema | None = None, *, whole: bool) -> dict[str, Any]:
    """One record with all forms of its key and value."""
    limit = WHOLE_CHARACTERS if whole else PREVIEW_BYTES
    headers = record.headers[:HEADERS_MAX]
    return {
        "row": row_of(record, schema),
        "key": all_forms(record.key, limit),
        "value": all_forms(record.value, limit, schema),
        "headers": [(visible(name[:KEY_PREVIEW_BYTES]), preview(value, PREVIEW_BYTES)) for name, value in headers],
    }


def all_forms(data: bytes | None, limit: int, schema: TopicSchema | None = None) -> list[Shown] | None:
    """Every form that some bytes have, the likeliest first, each up to `limit` characters."""
    if data is None:
        return None
    is_small = len(data) <= INDENT_BYTES_MAX
    texts = {
        "JSON": _attempt(lambda: _from_json(data, may_indent=is_small)),
        "text": _attempt(data.decode),
        "MessagePack": _attempt(lambda: _from_msgpack(data, limit, may_indent=is_small)),
        "hex": _hex_dump(data[: limit // 4]),
    }
    if is_messagepack(data, schema):
        texts = {form: texts[form] for form in ("MessagePack", "hex")}
    elif message := _message_in(data, schema, CONVERTED_BYTES_MAX):
        text = _attempt(lambda: _from_json(message, may_indent=len(message) <= INDENT_BYTES_MAX))
        texts = {"Protobuf": text or message.decode(), "hex": texts["hex"]}  # NaN is no standard JSON
    return [
        Shown(form, visible(text[:limit]), len(data), len(text) > limit)
        for form, text in texts.items()
        if text is not None
    ]


def to_bytes(text: str, encoding: Encoding, what: str) -> bytes | None:
    """The bytes that somebody has typed. Raises `InvalidRequest`, whose sentence begins with `what`."""
    if encoding == "msgpack" and len(text) > STRUCTURE_BYTES_MAX:
        raise InvalidRequest(f"{what}: the console encodes at most {STRUCTURE_BYTES_MAX:,} characters of JSON")
    try:
        if encoding == "hex":
            return bytes.fromhex(text)
        if encoding == "msgpack":
            return bytes(msgpack.packb(json.loads(text)))
    except (ValueError, OverflowError, RecursionError) as error:
        expected = "pairs of hex digits, such as 00 ff" if encoding == "hex" else f"JSON to encode ({error})"
        raise InvalidRequest(f"{what}: expected {expected}") from None
    return None if encoding == "null" else text.encode()


def _attempt(convert: Callable[[], str]) -> str | None:
    try:
        return convert()
    except _NOT_THIS_FORM:
        return None


def visible(text: str) -> str:
    """Text with escapes for the characters that cannot be seen or sent."""
    return _INVISIBLE.sub(lambda found: f"\\u{ord(found[0]):04x}", text)


def _from_json(data: bytes, *, may_indent: bool) -> str:
    text = msgspec.json.format(data, indent=0).decode()
    return msgspec.json.format(text, indent=2) if may_indent and _is_shallow(text) else text


def _from_msgpack(data: bytes, limit: int, *, may_indent: bool = False) -> str:
    """Text of which the first `limit` characters are right."""
    items = 0

    def counted(container: T) -> T:
        nonlocal items
        items += len(container)
        if items > ITEMS_MAX:
            raise ValueError
        return container

    def as_text(other: object) -> str:
        return repr(other[:limit] if isinstance(other, bytes) else other)

    # `unpackb` makes each array as long as it claims to be. This checks first that the items are there.
    msgspec.msgpack.decode(data, type=msgspec.Raw)
    value = msgpack.unpackb(
        data,
        strict_map_key=False,
        use_list=False,
        list_hook=counted,
        object_pairs_hook=lambda pairs: dict(counted(pairs)),
        max_array_len=ITEMS_MAX,
        max_map_len=ITEMS_MAX,
    )
    try:
        text = json.dumps(value, ensure_ascii=False, default=as_text)
    except TypeError:  # keys that JSON cannot have
        return repr(value)
    return (
        json.dumps(value, indent=2, ensure_ascii=False, default=as_text) if may_indent and _is_shallow(text) else text
    )


def _is_shallow(json_text: str) -> bool:
    steps = (_NESTING.get(token, 0) for token in _BRACKET_OR_STRING.findall(json_text))
    return all(depth <= INDENT_DEPTH_MAX for depth in accumulate(steps))


def _hex_dump(data: bytes) -> str:
    lines = []
    for at in range(0, len(data), 16):
        part = data[at : at + 16]
        lines.append(
            f"{at:08x}  {part.hex(' '):47}  {''.join(chr(byte) if 32 <= byte < 127 else '.' for byte in part)}"
        )
    return "\n".join(lines)
