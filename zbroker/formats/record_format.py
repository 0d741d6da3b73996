r"""Records as bytes: how `produce` reads them from standard input, and how `consume` writes them to standard output.

Pure. A record is either a line, perhaps with a key before a separator, or a JSON object.

With `--json`, whatever `consume` writes, `produce` reads back without a loss: text stands for its UTF-8, other
bytes are `{"base64": …}`, and `null` is a tombstone or a record without key.

`produce --json` also takes the records of a *page*, which is an HTTP reply of `zbroker web`. There, `value` may be any
JSON, and a field such as `value_text` beside it may have the exact stored bytes.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import msgspec

from zbroker.base.encodings import detect_encoding
from zbroker.client.records import Headers, Record
from zbroker.formats import values
from zbroker.formats.escapes import escape_bytes, escape_json, unescape
from zbroker.formats.page_values import DEPTH_MAX, is_deeper, is_shown_as, looks_like_bytes
from zbroker.formats.record_json import Base64Bytes, Text, record_to_json
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.encodings import warning_for_text

BOM = b"\xef\xbb\xbf"
"""UTF-8's byte order mark, with which some programs begin a file."""

_JSON_EXPECTED = 'expected an object such as {"key": "k", "value": "v"}'

_PLAIN_WORDS = {
    "Object missing required field `value`": "the field 'value' is missing; null is a tombstone",
    "Object missing required": "missing",
    "Object contains unknown": "unknown",
    "`str | object | null`": 'text, {"base64": …} or null',
    "`object | array | null`": "a list of [name, value] or null",
    ", got ": ", found ",
    "`str | null`": "text or null",
    "`int | null`": "a number or null",
    "`str`": "text",
    "`int`": "a number",
    "`float`": "a number with a fraction",
    "`bool`": "true or false",
    "`array`": "a list",
    "`object`": "an object",
    "`null`": "null",
}
"""Parts of msgspec's sentences, in the words of all other errors."""


# Lines --------------------------------------------------------------------------------------------


class RecordSplitter:
    """Cuts a stream into records, each of which ends with a terminator.

    The last record needs none, and a terminator at the end of the stream begins no further record. A record longer than
    `limit` is cut to `limit + 1` bytes: memory stays bounded, and the record is still too long to be accepted.
    """

    def __init__(self, terminator: bytes, limit: int) -> None:
        self._terminator = terminator
        self._limit = limit
        self._pieces: list[bytes] = []
        self._buffered = 0

    def feed(self, chunk: bytes) -> list[bytes]:
        """The records that end in this chunk."""
        records = chunk.split(self._terminator)
        rest = records.pop()
        if records and self._pieces:
            self._buffer(records[0])
            records[0] = self._take_record()
        self._buffer(rest)
        if records and len(max(records, key=len)) > self._limit:
            records = [record[: self._limit + 1] for record in records]
        return records

    def finish(self) -> list[bytes]:
        """The last record, if it had no terminator."""
        return [self._take_record()] if self._buffered else []

    def _buffer(self, piece: bytes) -> None:
        piece = piece[: self._limit + 1 - self._buffered]
        if piece:
            self._pieces.append(piece)
            self._buffered += len(piece)

    def _take_record(self) -> bytes:
        record = b"".join(self._pieces)
        self._pieces = []
        self._buffered = 0
        return record


def split_keys(records: Sequence[bytes], separator: bytes) -> tuple[list[bytes], list[bytes], list[int]]:
    """Keys, values, and the indexes of the records without separator, which are in neither list.

    >>> split_keys([b"a=1=2", b"oops", b"=3"], b"=")
    ([b'a', b''], [b'1=2', b'3'], [1])
    """
    parts = [record.partition(separator) for record in records]
    without_key = [index for index, part in enumerate(parts) if not part[1]]
    if without_key:
        parts = [part for part in parts if part[1]]
    return [part[0] for part in parts], [part[2] for part in parts], without_key


def find_surprise(first: bytes) -> str | None:
    """A sentence about the input if its first line suggests that the bytes are not what the user thinks they are."""
    if (encoding := detect_encoding(first)) != "UTF-8":
        return f"the input looks like {encoding}, and is sent as it is; --text makes UTF-8 of it"
    found = []
    if first.startswith(BOM):
        found.append("the input begins with a byte order mark, which is kept in the first record")
    if b"\r" in first.rstrip(b"\r"):
        found.append("lines seem to end with CR alone, which ends no record")
    elif first.endswith(b"\r"):
        found.append("lines end with CR LF, and the CR is kept in each record")
    return f"{', and '.join(found)}; --text changes that" if found else None


# JSON ---------------------------------------------------------------------------------------------


class JsonRecord(msgspec.Struct, forbid_unknown_fields=True):
    """A line that `produce --json` reads. It ignores `topic`, `offset` and `arrival`, which `consume --json` writes."""

    value: Text
    key: Text = None
    headers: list[tuple[str, Text]] | dict[str, Text] | None = None
    timestamp: int | None = None
    partition: int | None = None
    topic: str | None = None
    offset: int | None = None
    arrival: int | None = None


class PageRecord(JsonRecord):
    """A line whose value is any JSON, or that has the further fields of a page of `zbroker web`."""

    value: msgspec.Raw = msgspec.Raw()  # type: ignore[assignment]
    value_text: str | None = None
    value_base64: bytes | None = None
    object_base64: bytes | None = None
    key_base64: bytes | None = None


class InputRecord(msgspec.Struct, frozen=True):
    """A record to be sent. `warning` is for its author."""

    key: bytes | None
    value: bytes | None
    headers: Headers = ()
    timestamp: int | None = None
    partition: int | None = None
    warning: str = ""


VALUES_HINT = "to send each whole object as a value, use --jsonl instead of --json"

_decode = msgspec.json.Decoder(JsonRecord).decode
_decode_page_record = msgspec.json.Decoder(PageRecord).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode
_encode = msgspec.json.Encoder().encode


def parse_json(line: bytes, schema: TopicSchema | None = None, values_hint: str = VALUES_HINT) -> InputRecord:
    r"""Returns the record of a JSON object. A value that is no text gets the encoding of the topic's schema.

    >>> parse_json(b'{"key": null, "value": {"base64": "/w=="}, "headers": [["unit", "EUR"]]}')
    InputRecord(key=None, value=b'\xff', headers=(('unit', b'EUR'),), timestamp=None, partition=None, warning='')

    Args:
        values_hint: ends the error for a line that looks like a value.

    Raises:
        ValueError: the line is no such object. The sentence names the field.
    """
    if not line.strip():
        raise ValueError(f"found an empty line, {_JSON_EXPECTED}")
    try:
        record, value = _decode_with_whole_numbers(line, schema)
        found = InputRecord(
            key=_to_bytes(record.key),
            value=value,
            headers=_to_headers(record.headers) if record.headers else (),
            timestamp=record.timestamp,
            partition=record.partition,
            warning=warning_for_text(value, schema) if schema is not None and _has_string(record) else "",
        )
    except (msgspec.DecodeError, UnicodeError, RecursionError) as problem:
        raise ValueError(_describe_problem(problem, line, values_hint)) from None
    if found.timestamp is not None:
        _check_range("timestamp", found.timestamp, -(2**63), 2**63 - 1)
    if found.partition is not None:
        _check_range("partition", found.partition, 0, 2**31 - 1)
    return found


def _has_string(record: JsonRecord) -> bool:
    """Returns whether a record's `value` is a JSON string."""
    if isinstance(record, PageRecord):
        return bytes(record.value).startswith(b'"')
    return isinstance(record.value, str)


def _to_headers(headers: list[tuple[str, Text]] | dict[str, Text]) -> Headers:
    pairs = headers.items() if isinstance(headers, dict) else headers
    return tuple((name, _to_bytes(text)) for name, text in pairs)


def _decode_with_whole_numbers(line: bytes, schema: TopicSchema | None) -> tuple[JsonRecord, bytes | None]:
    """Decodes a record whose numbers may be written as `17.0`, as programs do that have only floats."""
    try:
        return _decode_record(line, schema)
    except msgspec.ValidationError as problem:
        if "got `float`" not in str(problem) or not line.lstrip().startswith(b"{"):
            raise
    fields = _decode_fields(line)
    for name in fields.keys() & {"timestamp", "partition", "offset", "arrival"}:
        number = msgspec.json.decode(fields[name])
        if isinstance(number, float) and number.is_integer():
            fields[name] = msgspec.Raw(b"%d" % number)
    return _decode_record(_encode(fields), schema)


def _decode_record(line: bytes, schema: TopicSchema | None) -> tuple[JsonRecord, bytes | None]:
    try:
        record = _decode(line)
        return record, _to_bytes(record.value)
    except msgspec.ValidationError:
        pass
    page_record = _decode_page_record(line)
    line.decode()  # msgspec does not look at the text of a raw value
    if page_record.key_base64 is not None:
        if page_record.key is not None:
            raise ValueError("found both 'key' and 'key_base64'; remove either field")
        page_record.key = Base64Bytes(page_record.key_base64)
    return page_record, _value_of(page_record, schema)


def _value_of(record: PageRecord, schema: TopicSchema | None) -> bytes | None:
    """Returns the bytes to store: a page's exact bytes if they still match `value`, and else `value` encoded."""
    content = bytes(record.value)
    if is_deeper(content, DEPTH_MAX):
        raise ValueError(f"value: nested too deeply, more than {DEPTH_MAX} levels")
    stored = record.object_base64 or record.value_base64
    if record.value_text is not None:
        if stored is not None:
            raise ValueError("found both 'value_text' and 'value_base64'; remove either field")
        stored = record.value_text.encode()
    if stored is not None:
        if not content or is_shown_as(stored, content, schema):
            return stored
        if content == b"null":
            raise ValueError("value: found a tombstone beside 'value_text' or 'value_base64'; remove either field")
    if not content or _is_text(content):
        line = b'{"value":%b}' % content if content else b"{}"
        return _to_bytes(_decode(line).value)  # its errors name the field
    return values.encode(content, schema)


def _is_text(content: bytes) -> bool:
    """Returns whether JSON is meant as `Text`."""
    if content.startswith(b"{"):
        return looks_like_bytes(content)
    return content.startswith((b'"', b"null"))


def find_non_utf8(text: bytes) -> str | None:
    """A sentence about the first byte that is not UTF-8, if there is one."""
    try:
        text.decode()
    except UnicodeDecodeError as error:
        return f"found the byte 0x{text[error.start]:02x}, expected UTF-8; save the input as UTF-8"
    return None


def _describe_problem(problem: Exception, text: bytes, values_hint: str) -> str:
    if found := find_non_utf8(text):
        return found
    if isinstance(problem, RecursionError):
        return f"nested too deeply, more than {DEPTH_MAX} levels"
    sentence = _reword(str(problem)[:200])
    if isinstance(problem, msgspec.ValidationError):
        is_row = sentence.startswith(("unknown field", "the field 'value'"))
        return f"{sentence}; {values_hint}" if is_row else sentence
    if at := re.search(r"\(byte (\d+)\)", sentence):
        sentence += f" near {text[max(0, int(at[1]) - 4) : int(at[1]) + 12].decode(errors='ignore')!r}"
    return f"is not JSON ({sentence}), {_JSON_EXPECTED}"


def _check_range(name: str, value: int, low: int, high: int) -> None:
    if not low <= value <= high:
        raise ValueError(f"{name}: found {value}, expected {low} to {high}")


def _reword(problem: str) -> str:
    """msgspec's sentence in plain words: `value: expected text, found a number`."""
    sentence, _, path = problem.partition(" - at ")
    for words, plain in _PLAIN_WORDS.items():
        sentence = sentence.replace(words, plain)
    if not sentence.startswith("JSON"):
        sentence = sentence[:1].lower() + sentence[1:]
    sentence = sentence.replace("`", "'")
    field = path.strip("`$.")
    return f"{field}: {sentence}" if field else sentence


def _to_bytes(text: Text) -> bytes | None:
    if isinstance(text, str):
        return text.encode()
    return None if text is None else text.base64


# Output -------------------------------------------------------------------------------------------

FormatRecords = Callable[[Iterable[Record]], bytes]
"""Makes the bytes to be written of some records."""


def as_lines(separator: bytes | None, terminator: bytes, *, terminal: bool) -> FormatRecords:
    """Each record's value, behind its key and the separator if there is one. A null is written as nothing.

    Args:
        terminal: replaces control characters by escapes.
    """
    if terminal:
        return _as_terminal_lines(separator, b"\\0\n" if terminator == b"\0" else terminator)
    if separator is None:

        def unkeyed(records: Iterable[Record]) -> bytes:
            parts = [record.value or b"" for record in records]
            parts.append(b"")
            return terminator.join(parts)

        return unkeyed

    def keyed(records: Iterable[Record]) -> bytes:
        parts: list[bytes] = []
        for record in records:
            parts += (record.key or b"", separator, record.value or b"", terminator)
        return b"".join(parts)

    return keyed


def _as_terminal_lines(separator: bytes | None, terminator: bytes) -> FormatRecords:
    def escaped(records: Iterable[Record]) -> bytes:
        parts: list[bytes] = []
        for record in records:
            if separator is not None:
                parts += (escape_bytes(record.key or b""), separator)
            parts += (escape_bytes(record.value or b""), terminator)
        return b"".join(parts)

    return escaped


def as_json_lines(*, terminal: bool, with_arrival: bool = False) -> FormatRecords:
    """Each record as a JSON object on a line of its own."""

    def written(records: Iterable[Record]) -> bytes:
        parts = [_encode(record_to_json(record, with_arrival=with_arrival)) for record in records]
        if terminal:
            parts = [escape_json(part) for part in parts]
        parts.append(b"")
        return b"\n".join(parts)

    return written


def with_format(form: str, *, terminal: bool) -> FormatRecords:
    r"""Each record by a format such as `%t %v\n`, whose fields and escapes `zbroker consume --help` lists.

    Headers are written as `name=value,name=value`, and a null as nothing.

    Raises:
        ValueError: the format has a % or a backslash that begins nothing.
    """
    show: Callable[[bytes], bytes] = escape_bytes if terminal else bytes
    known: dict[str, tuple[bytes, Callable[[Record], Any]]] = {
        "t": (b"%b", lambda record: record.topic.encode()),
        "p": (b"%d", lambda record: record.partition),
        "o": (b"%d", lambda record: record.offset),
        "T": (b"%d", lambda record: record.timestamp),
        "k": (b"%b", lambda record: show(record.key or b"")),
        "v": (b"%b", lambda record: show(record.value or b"")),
        "h": (b"%b", lambda record: show(_join_headers(record.headers))),
    }
    template: list[bytes] = []
    fields: list[Callable[[Record], Any]] = []
    # Texts and letters alternate: "a%kb%%" is split into a, k, b, %, and nothing.
    for number, part in enumerate(re.split(r"%(.?)", form, flags=re.DOTALL)):
        if number % 2 == 0:
            template.append(unescape(part).replace(b"%", b"%%"))
        elif part == "%":
            template.append(b"%%")
        elif part in known:
            template.append(known[part][0])
            fields.append(known[part][1])
        else:
            raise ValueError(f"found '%{part}', expected {' '.join(f'%{letter}' for letter in known)} or %%")
    pattern = b"".join(template)

    def written(records: Iterable[Record]) -> bytes:
        return b"".join([pattern % tuple([field(record) for field in fields]) for record in records])

    return written


def _join_headers(headers: Headers) -> bytes:
    return b",".join(name.encode() if value is None else name.encode() + b"=" + value for name, value in headers)
