"""Decides what the bytes of a record's value mean, so that all readers of fields agree on it. Pure.

A topic stores only bytes, and may have values from many kinds of devices, and from before it got a schema.

The first row of this table that applies decides:

| the value | its meaning |
|---|---|
| the Protobuf message of the topic's schema | its fields |
| MessagePack, in a topic whose schema has that encoding | its content |
| a map in MessagePack | that map |
| JSON, also as devices print it: see `repaired_json` | its content |
| anything else | none; readers deliver the bytes as text |

So records from before a schema keep their meaning. Only a single digit is both JSON and MessagePack.

`decode` and `readable` apply all rows. A reader with a fast decoder of standard JSON gives it the result of `as_json`,
which applies the first row. If that decoder refuses, the same result goes to `decode_leniently`, `json_of` or
`plain_text`, which apply the other rows.
"""

from __future__ import annotations

import codecs
import json
import re
from collections.abc import Iterable
from datetime import datetime
from typing import Any, TypeGuard

import msgspec

from zbroker.protocol.messages import ProtobufSchema, TopicSchema
from zbroker.shared.schemas.fields import allows_integer
from zbroker.shared.schemas.foreign_values import looks_like as looks_like
from zbroker.shared.schemas.protobuf import decoder_of

MESSAGEPACK_MAPS = frozenset(bytes([first]) for first in (*range(0x80, 0x90), 0xDE, 0xDF))
"""The first byte of a map. No JSON begins with these bytes."""
UNREADABLE = (ValueError, TypeError, OverflowError, RecursionError, msgspec.DecodeError)
"""What decoders raise for bad data."""
STANDARD_DECODER = json.JSONDecoder()

_PADDING = " \t\r\n\0"
_ESCAPE = re.compile(r"\\\\|\\ud[89ab]..\\ud[c-f]..|(?P<half>\\ud[89a-f]..)", re.IGNORECASE)
_CONTROL_CHARACTER = re.compile(rb"[\x01-\x08\x0e-\x1f]")
_JSON_START = re.compile(rb'\s*+(?:[-+0-9{\["tfnNiI\0\xef\xfe\xff]|ovf)')
_STRING_OR_NOT_FINITE = re.compile(
    r'"(?:[^"\\]++|\\.?)*+"?|(?P<sign>[-+]?)(?P<word>nan(?:\(ind\))?|inf(?:inity)?|ovf)',
    re.IGNORECASE | re.DOTALL | re.ASCII,
)
_BINARY_INTEGER = re.compile(rb"[^\0]\0+|(?=.{4}\Z|.{8}\Z)[-0-9\s]+\0\0+", re.DOTALL)
_decode_json = msgspec.json.Decoder().decode
_decode_object = msgspec.json.Decoder(dict).decode
_skip_json = msgspec.json.Decoder(msgspec.Raw).decode
_decode_msgpack = msgspec.msgpack.Decoder().decode
_skip_msgpack = msgspec.msgpack.Decoder(msgspec.Raw).decode


def escaped_text(data: bytes) -> str:
    r"""Returns bytes as text, with `\xNN` for those that are not UTF-8."""
    try:
        return data.decode()
    except UnicodeDecodeError:
        return _with_escaped_bytes(data.decode("utf-8", "surrogateescape"), rb"\x")


def _with_escaped_bytes(text: str, prefix: bytes) -> str:
    """Returns a text with a prefix and two digits in place of each byte that `surrogateescape` has kept.

    Python has a fast path for `backslashreplace` only when it encodes.
    """
    parts = (part.encode("utf-8", "backslashreplace").replace(rb"\udc", prefix) for part in text.split(r"\udc"))
    return rb"\udc".join(parts).decode()


def as_json(value: bytes, schema: TopicSchema | None) -> bytes:
    """Returns the bytes that a JSON decoder may be given for a value. Without a schema, they are the value.

    The decoder either finds the value's meaning in them, or refuses them. They may have `NaN` and `Infinity`.

    >>> as_json(b"5", None), as_json(b"5", TopicSchema("{}", "msgpack"))
    (b'5', b'53')

    Raises:
        ZBrokerError: the schema is for Protobuf, and its extra is missing or its descriptor set is faulty.
    """
    if type(schema) is ProtobufSchema:
        try:
            return decoder_of(schema).as_json(value)
        except ValueError:
            return value
    if len(value) == 1 and value.isdigit() and is_messagepack(value, schema):
        return b"%d" % value[0]
    return value


def is_protobuf(schema: TopicSchema | None) -> TypeGuard[ProtobufSchema]:
    """Returns whether a schema says that values are Protobuf."""
    return type(schema) is ProtobufSchema


def why_no_message(value: bytes, schema: TopicSchema | None) -> str:
    """Returns why a stored value is not its topic's Protobuf message. Empty if it is, or if it is read as JSON."""
    if is_protobuf(schema):
        try:
            decoder_of(schema).decode(value)
        except ValueError as error:
            return str(error) if json_of(value) is None else ""
    return ""


def readable(value: bytes, schema: TopicSchema | None) -> bytes:
    r"""Returns a stored value as JSON if it is Protobuf or MessagePack, and else as it is.

    >>> readable(b"\x81\xa1a\x01", None), readable(b"1.10\n", None)
    (b'{"a":1}', b'1.10\n')
    """
    value = as_json(value, schema)
    text = json_of(value, schema) if _is_packed(value, schema) else None
    return value if text is None else text.encode()


def are_json(stored: Iterable[bytes | None]) -> bool:
    """Returns whether values are clearly JSON or tombstones. Others may be the first of a new encoding.

    A reader asks for the topic's newest schema before it decodes those others.

    >>> are_json([b"21.5", None]), are_json([b"5"]), are_json([b""])
    (True, False, False)
    """
    try:
        for value in stored:
            if value is not None:
                _skip_json(value)
                if len(value) == 1:
                    return False
    except UNREADABLE:
        return False
    return True


def is_messagepack(value: bytes, schema: TopicSchema | None) -> bool:
    """Returns whether a topic's schema says that a value is MessagePack, and the value is."""
    if schema is None or schema.encoding != "msgpack":
        return False
    if value < b"\x80":  # such a byte is a whole value, or a character from before the schema
        return len(value) == 1 and allows_integer(schema)
    try:
        _skip_msgpack(value)
    except UNREADABLE:
        return False
    return True


def decode(value: bytes, schema: TopicSchema | None = None) -> Any:
    r"""Returns a stored value's content in JSON's types. All its text can be encoded as UTF-8.

    >>> decode(b"5"), decode(b"5", TopicSchema("{}", "msgpack")), decode(b"[-inf, ovf]\0")
    (5, 53, [-inf, nan])

    Raises:
        ValueError: the value has no meaning, or JSON's types would lose a part of it.
    """
    is_declared = False
    if schema is not None and schema.encoding != "json":
        is_declared = is_messagepack(value, schema)
        value = value if is_declared else as_json(value, schema)
    if not is_declared:
        try:
            return _decode_json(value)
        except UNREADABLE:
            pass
    found = decode_leniently(value, schema=schema)
    if not is_declared:
        if value[:1] not in MESSAGEPACK_MAPS:
            return found
        if not found or not all(type(name) is str for name in found):
            raise ValueError("other binary data can look like such a map")
    try:
        return _with_json_types(found)
    except RecursionError:
        raise ValueError("the value is nested too deeply") from None


def decode_objects(values: Iterable[bytes], schemas: Iterable[TopicSchema | None]) -> list[dict[str, Any]] | None:
    """Returns the results of `decode` in less time, or None unless all values are objects in standard JSON."""
    if any(schema is not None and schema.encoding != "json" for schema in schemas):
        return None
    try:
        return list(map(_decode_object, values))
    except UNREADABLE:
        return None


def decode_leniently(
    value: bytes, json_decoder: json.JSONDecoder = STANDARD_DECODER, schema: TopicSchema | None = None
) -> Any:
    """Returns a value's content, which may have MessagePack's own types. Raises `ValueError` if it has no meaning."""
    try:
        if _is_packed(value, schema):
            _skip_msgpack(value)  # no array is made as long as it only claims to be
            return _decode_msgpack(value)
        return json_decoder.decode(repaired_json(value))
    except UNREADABLE:
        raise ValueError("expected JSON or MessagePack") from None


def json_of(value: bytes, schema: TopicSchema | None = None) -> str | None:
    """Returns a value's content as JSON with `NaN` and `Infinity`, or None. Numbers keep their digits."""
    try:
        if _is_packed(value, schema):
            return json.dumps(decode(value, schema), ensure_ascii=False, separators=(",", ":"))
        text = repaired_json(value)
        STANDARD_DECODER.decode(text)
    except UNREADABLE:
        return None
    return text


def plain_text(value: bytes, schema: TopicSchema | None = None) -> str:
    r"""Returns a value for a text column: its own text, or its JSON if that text would hide the content.

    >>> [plain_text(value) for value in (b"1.10\n", b"1.10\0", b"on\0")]
    ['1.10\n', '1.10', 'on\x00']
    """
    if value[-1:] == b"\0" or value[:3] == codecs.BOM_UTF8 or (schema is not None and is_messagepack(value, schema)):
        return json_of(value, schema) or escaped_text(value)
    return escaped_text(value)


def encode(text: bytes, schema: TopicSchema | None) -> bytes:
    """Returns standard JSON in a topic's encoding. Raises `ValueError` if that encoding cannot hold it."""
    if schema is None or schema.encoding == "json":
        return msgspec.json.format(text, indent=-1)
    if is_protobuf(schema):
        raise ValueError(
            f"value: the topic's schema asks for the Protobuf message {schema.message}, which zbroker only decodes; "
            'send the bytes of a message, in JSON as {"value": {"base64": "…"}}'
        )
    try:
        return msgspec.msgpack.encode(_decode_json(text))
    except UNREADABLE as error:
        raise ValueError(f"value: the topic's schema asks for MessagePack, which cannot hold it: {error}") from None


def _is_packed(value: bytes, schema: TopicSchema | None) -> bool:
    return value[:1] in MESSAGEPACK_MAPS or is_messagepack(value, schema)


def _with_json_types(value: Any) -> Any:
    """Converts what MessagePack has and JSON lacks. Raises `ValueError` if that would lose something."""
    if isinstance(value, dict):
        converted = {str(_with_json_types(name)): _with_json_types(inner) for name, inner in value.items()}
        if len(converted) < len(value):
            raise ValueError("two keys have the same text")
        return converted
    if isinstance(value, list):
        for index, inner in enumerate(value):  # in place, since a copy of 4 MB of empty maps takes 290 MB
            value[index] = _with_json_types(inner)
        return value
    if isinstance(value, bytes):
        return escaped_text(value)
    if isinstance(value, datetime):
        return value.isoformat()
    if isinstance(value, msgspec.msgpack.Ext):
        raise ValueError("an extension type has no JSON")
    return value


# JSON as devices print it -------------------------------------------------------------------------


def repaired_json(value: bytes) -> str:
    r"""Returns a device's JSON as Python's `json` reads it. The result is not checked.

    A byte order mark and trailing NULs are dropped, and what is no character becomes a visible escape. C's `nan` and
    `inf` get Python's spelling. Arduino's `ovf` becomes NaN, since it stands for a large number of either sign.

    >>> print(repaired_json(b'{"nan": -nan, "unit": "\xb0C"}\r\n\0'))
    {"nan": NaN, "unit": "\\xb0C"}

    Raises:
        ValueError: the value is clearly no JSON.
    """
    if not _JSON_START.match(value) or _BINARY_INTEGER.fullmatch(value):
        raise ValueError("expected JSON")
    encoding = json.detect_encoding(value)
    is_utf8 = encoding.startswith("utf-8")
    if is_utf8 and _CONTROL_CHARACTER.search(value, 0, 1024):
        raise ValueError("expected JSON")  # binary data is slow to repair
    text = value.decode(encoding, "surrogateescape" if is_utf8 else "strict")
    text = text.rstrip(_PADDING).lstrip(" \t\r\n")
    if not is_utf8 and not text.startswith("{"):
        raise ValueError("a binary integer can look like a digit in UTF-16")
    if not text.startswith(("{", "[", '"')) and not (text.isascii() and text.islower()):
        return text  # by itself, `INF` or `Nan` is more likely a word
    if not text.isascii() and not text.endswith(("}", "]", '"')):
        raise ValueError("expected JSON")
    text = _ESCAPE.sub(_make_visible, text)
    if not text.isascii():
        text = _with_escaped_bytes(text, rb"\\x")
    lowered = text.lower()
    if "nan" in lowered or "inf" in lowered or "ovf" in lowered:
        return _STRING_OR_NOT_FINITE.sub(_respelled, text)
    return text


def standard_json(text: str, errors: str = "strict") -> bytes:
    """Returns JSON with null in place of NaN and infinity. `errors` is as for `str.encode`."""
    if "NaN" in text or "Infinity" in text:
        text = _STRING_OR_NOT_FINITE.sub(lambda found: "null" if found["word"] else found[0], text)
    return text.encode(errors=errors)


def _respelled(found: re.Match[str]) -> str:
    if not found["word"]:
        return found[0]
    if found["word"].lower().startswith("inf"):
        return found["sign"].strip("+") + "Infinity"
    return "NaN"


def _make_visible(found: re.Match[str]) -> str:
    if found["half"]:  # of a surrogate pair
        return "\\" + found["half"]
    return found[0]
