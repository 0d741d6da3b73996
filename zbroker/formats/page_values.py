"""Converts a record's value to the JSON that `zbroker web` shows, and says whether that JSON loses anything. Pure.

A *page* is one HTTP reply with records. Its field `value` has each value's content as standard JSON, also if the value
is stored as MessagePack or Protobuf. But a client may post the page to another topic, and should then store the same
bytes. A browser turns `1.10` into 1.1, and JSON has no NaN. So in such cases the page also has the stored bytes, as for
this value:

    {"value": 1.10, "value_text": "1.10"}

Numbers inside an object or a list of standard JSON do not cause that, so a browser may change their spelling.

When a page is posted, `is_shown_as` checks that these bytes still match `value`, which the client may have edited.
"""

from __future__ import annotations

import json
import re
from itertools import accumulate

import msgspec

from zbroker.formats import values
from zbroker.formats.values import MESSAGEPACK_MAPS, UNREADABLE
from zbroker.protocol.messages import TopicSchema

DEPTH_MAX = 200
"""The most levels of nesting in a value that is shown as JSON. The clients' parsers have limits too."""
CONVERTED_BYTES_MAX = 1 << 20
"""The largest value that is decoded to become JSON. Every few bytes of it can become a Python object."""

_BRACE = ord("{")
_STRING = re.compile(rb'"(?:[^"\\]++|\\.?)*+"?', re.DOTALL)
_NO_BRACKETS = bytes(set(range(256)) - set(b"{}[]"))
_SURVIVES_PARSING = re.compile(rb"true|false|(?=.{1,15}\Z)(?!-0\Z|-?0\.0000)-?[0-9]+(?:\.[0-9]*[1-9])?")
"""What a program with only doubles prints as it was written."""
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


def show(value: bytes, schema: TopicSchema | None) -> tuple[bytes | None, bool]:
    """Returns a value's content as one line of standard JSON or None, and whether the stored bytes must go with it.

    >>> [show(value, None) for value in (b"1.1", b"1.10", b"[nan]", b"on")]
    [(b'1.1', False), (b'1.10', True), (b'[null]', True), (None, False)]
    """
    if schema is not None and len(value) <= CONVERTED_BYTES_MAX:
        decoded = values.as_json(value, schema)
        if decoded is not value:
            return show(decoded, None)[0], True
    text = _compacted(value)
    if text and len(text) <= 2 * DEPTH_MAX:  # the ordinary record, which is too short to be too deep
        if text[0] == _BRACE:
            return text, looks_like_bytes(text)
        if _SURVIVES_PARSING.fullmatch(value):
            return text, False
    is_standard = text is not None
    text = text or _converted(value, schema)
    if text is None or is_deeper(text, DEPTH_MAX):  # the reader's parser would fail on the whole page
        return None, False
    if text[:1] == b"{":
        is_exact = is_standard or (value[:1] in MESSAGEPACK_MAPS and _has_same_content(value, text))
        return text, not is_exact or looks_like_bytes(text)
    survives = is_standard and (text[:1] == b"[" or _SURVIVES_PARSING.fullmatch(value))
    return text, not survives


def is_shown_as(stored: bytes, content: bytes, schema: TopicSchema | None) -> bool:
    """Returns whether a topic's page shows a value as some JSON, apart from the digits that a browser loses."""
    text, _ = show(stored, schema)
    return text is not None and json.loads(text, parse_int=float) == json.loads(content, parse_int=float)


def looks_like_bytes(text: bytes) -> bool:
    """Returns whether a JSON object may be meant as `{"base64": …}`, perhaps misspelt."""
    if text.lower().find(b'"base6') < 0:
        return False
    return any(name.lower().startswith("base6") for name in _decode_fields(text))


def _has_same_content(packed: bytes, text: bytes) -> bool:
    """Returns False if a MessagePack map has what its JSON lacks: bytes, times, NaN, or keys that are not text."""
    return bool(msgspec.msgpack.decode(packed) == msgspec.json.decode(text))


def _compacted(value: bytes) -> bytes | None:
    try:
        value.decode()  # msgspec does not look at the text of strings that it only copies
        return msgspec.json.format(value, indent=-1)
    except UNREADABLE:
        return None


def _converted(value: bytes, schema: TopicSchema | None) -> bytes | None:
    text = values.json_of(value, schema) if len(value) <= CONVERTED_BYTES_MAX else None
    if text is None:
        return None
    if text.startswith('"') and not _is_utf8(value) and not values.is_messagepack(value, schema):
        return None
    standard = values.standard_json(text)
    return None if standard == b"null" else _compacted(standard)  # a failed reading is no tombstone


def _is_utf8(value: bytes) -> bool:
    try:
        value.decode()
    except UnicodeDecodeError:
        return False
    return True


def json_brackets(text: bytes) -> bytes:
    """The brackets of JSON that are outside its strings.

    >>> json_brackets(b'{"a}": [1]')
    b'{[]'
    """
    return _STRING.sub(b"", text).translate(None, _NO_BRACKETS)


def is_deeper(text: bytes, levels: int) -> bool:
    """Returns whether JSON is nested more than so many levels deep."""
    if text.count(b"[") + text.count(b"{") <= levels:
        return False
    steps = (1 if bracket in b"{[" else -1 for bracket in json_brackets(text))
    return any(depth > levels for depth in accumulate(steps))
