"""Decodes and encodes Kafka's messages as Kafka's own JSON schemas describe them.

A decoded message has its fields as attributes, in snake case. A message is encoded from dicts. A field that is left
out has its default, and one that the version lacks is ignored. A UUID is 32 hexadecimal digits, or empty. Tagged fields
are skipped, and written only in the response to ApiVersions.

The schemas come with kafka-python, but for those in `schemas/`. That library's decoder is made for a client, which
trusts its broker: it follows negative lengths, has no limit on arrays, and copies the records.
"""

from __future__ import annotations

import importlib.util
import json
import re
import struct
from collections.abc import Callable
from functools import cache
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

from zbroker.base.extras import install_command
from zbroker.errors import ConfigError
from zbroker.gateways.kafka.errors import CloseConnection
from zbroker.protocol.batch import Buffer

Message = SimpleNamespace
Fields = dict[str, Any]

ELEMENTS_MAX = 50_000
"""Elements of all arrays of one message together, and its tagged fields."""
FEW_ELEMENTS = 1000
"""So many are decoded or encoded within a turn of the event loop."""
STRING_MAX = 32_767

INT16, INT32 = struct.Struct(">h"), struct.Struct(">i")
_NUMBERS = {"bool": "?", "int8": "b", "int16": "h", "int32": "i", "int64": "q"}
_NO_UUID = bytes(16)


class Malformed(CloseConnection):
    """The bytes are not the message that they should be."""


class TooManyElements(Malformed):
    """A message has more elements than its reader takes."""


class Reader:
    """A position in a message. It only moves forward, and never beyond the end."""

    __slots__ = ("_at", "_data", "_elements_max", "elements")

    def __init__(self, data: Buffer, at: int = 0, elements_max: int = ELEMENTS_MAX) -> None:
        self._elements_max = elements_max
        self._data, self._at, self.elements = memoryview(data), at, 0

    def take(self, size: int) -> memoryview:
        start = self._at
        self._at = end = start + size
        if size < 0 or end > len(self._data):
            raise Malformed(f"a field at byte {start} claims {size} bytes, and the request has {len(self._data)}")
        return self._data[start:end]

    def rest(self) -> memoryview:
        return self._data[self._at :]

    def varint(self) -> int:
        at = self._at
        if at < len(self._data) and (byte := self._data[at]) < 0x80:
            self._at = at + 1
            return byte
        value = 0
        for shift in (0, 7, 14, 21, 28):
            byte = self.take(1)[0]
            value |= (byte & 0x7F) << shift
            if byte < 0x80:
                return value
        raise Malformed("a varint has more than 5 bytes")

    def count(self, elements: int) -> range:
        self.elements += elements
        if elements < 0 or self.elements > self._elements_max:
            raise TooManyElements(f"an array claims {elements} elements, and a request may have {ELEMENTS_MAX} in all")
        return range(elements)

    def text(self, size: int) -> str:
        if size > STRING_MAX:
            raise Malformed(f"a string claims {size} bytes, and may have {STRING_MAX}")
        try:
            return str(self.take(size), "utf-8")
        except UnicodeDecodeError:
            raise Malformed("a string is not UTF-8") from None

    def number(self, layout: struct.Struct) -> Any:
        try:
            (value,) = layout.unpack_from(self._data, self._at)
        except struct.error:
            raise Malformed(f"a number at byte {self._at} is cut short") from None
        self._at += layout.size
        return value

    def skip_tags(self) -> None:
        if tags := self.varint():
            for _ in self.count(tags):
                self.varint()
                self.take(self.varint())


class Codec(NamedTuple):
    """Reads and writes one type. `write` appends to a list of buffers, so that records are not copied."""

    read: Callable[[Reader], Any]
    write: Callable[[list[Buffer], Any], None]


@cache
def schema(name: str) -> Fields:
    """The schema of a message, such as `FetchRequest`. Raises `ConfigError` if its file is missing."""
    file = Path(__file__).parent / "schemas" / f"{name}.json"
    if not file.exists():
        package = importlib.util.find_spec("kafka")  # importing it would double the gateway's start-up time
        assert package is not None
        file = Path(package.origin or "").parent / "protocol" / "schemas" / "resources" / file.name
        if not file.exists():
            raise ConfigError(
                f"the Kafka gateway needs {file}, which this version of kafka-python lacks; install a supported "
                f"version with `{install_command('kafka')}`"
            )
    found: Fields = json.loads(re.sub(r"(?m)^\s*//.*", "", file.read_text(encoding="utf-8")))
    return found


@cache
def is_flexible(name: str, version: int) -> bool:
    """Whether a version has compact lengths and tagged fields (KIP-482)."""
    return _includes(schema(name)["flexibleVersions"], version)


def has_error_code(name: str, version: int) -> bool:
    """Whether a response exists in a version, and has an error code for the whole request."""
    found = schema(name)
    return _includes(found["validVersions"], version) and any(
        field["name"] == "ErrorCode" and _includes(field["versions"], version) for field in found["fields"]
    )


@cache
def codec(name: str, version: int) -> Codec:
    """The codec of a message in one version. Its `read` raises only `Malformed`."""
    return _Compiler(name, version).struct(schema(name)["fields"])


def encode(name: str, version: int, fields: Fields) -> bytes:
    """A message without a header."""
    parts: list[Buffer] = []
    codec(name, version).write(parts, fields)
    return b"".join(parts)


def encode_response(api: str, version: int, correlation_id: int, fields: Fields) -> bytes:
    """A response with its length and its header."""
    name = f"{api}Response"
    parts: list[Buffer] = [b"", INT32.pack(correlation_id)]
    if is_flexible(name, version) and api != "ApiVersions":  # whose header clients read before they know any version
        parts.append(b"\0")
    codec(name, version).write(parts, fields)
    parts[0] = INT32.pack(sum(map(len, parts)))
    return b"".join(parts)


def is_long(fields: Fields) -> bool:
    """Whether a response takes too long to encode for a turn of the event loop."""
    pending, left = [fields], FEW_ELEMENTS
    while pending:
        for value in pending.pop().values():
            if type(value) is dict:
                pending.append(value)
            elif type(value) is bytes:
                left -= len(value) >> 12
            elif type(value) is list and value:
                left -= len(value)
                if left >= 0 and type(value[0]) is dict:
                    pending += value
            if left < 0:
                return True
    return False


class _Compiler:
    """Makes the codecs for the fields of one message in one version."""

    def __init__(self, name: str, version: int) -> None:
        self._version = version
        self._flexible = is_flexible(name, version)
        self._writes_tags = name == "ApiVersionsResponse"
        self._common = {common["name"]: common["fields"] for common in schema(name).get("commonStructs", ())}

    def struct(self, fields: list[Fields]) -> Codec:
        present, absent, tagged, flexible = [], {}, [], self._flexible
        for field in fields:
            name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", field["name"]).lower()
            nullable = _includes(field.get("nullableVersions", "none"), self._version)
            if "tag" not in field and _includes(field["versions"], self._version):
                present.append((name, *self._type(field["type"], field, nullable), _default(field, nullable)))
            else:
                absent[name] = _default(field, nullable)
                if self._writes_tags and _includes(field["versions"], self._version):
                    tagged.append((field["tag"], name, self._type(field["type"], field, nullable).write, absent[name]))

        def read(reader: Reader) -> Message:
            message = Message(**absent)
            values = message.__dict__
            for name, read_field, _, _ in present:
                values[name] = read_field(reader)
            if flexible:
                reader.skip_tags()
            return message

        def write(parts: list[Buffer], values: Fields) -> None:
            for name, _, write_field, default in present:
                write_field(parts, values.get(name, default))
            if tagged:
                _write_tags(parts, tagged, values)
            elif flexible:
                parts.append(b"\0")

        return Codec(read, write)

    def _type(self, kind: str, field: Fields, nullable: bool) -> Codec:
        if kind in _NUMBERS:
            return _number(struct.Struct(f">{_NUMBERS[kind]}"))
        if kind == "uuid":
            return Codec(_read_uuid, lambda parts, value: parts.append(bytes.fromhex(value) or _NO_UUID))
        if kind.startswith("[]"):
            return self._sized(INT32, nullable, *_array(self._type(kind[2:], field, False)))
        if kind == "string":
            return self._sized(INT16, nullable, Reader.text, lambda parts, text: _append(parts, text.encode()))
        if kind == "bytes":
            return self._sized(INT32, nullable, lambda reader, size: bytes(reader.take(size)), _append)
        if kind == "records":
            return self._sized(INT32, nullable, Reader.take, _append_batches)
        inner = self.struct(field.get("fields") or self._common[kind])
        return _optional(inner) if nullable else inner

    def _sized(
        self,
        length: Any,
        nullable: bool,
        read_content: Callable[[Reader, int], Any],
        write_content: Callable[[list[Buffer], Any], int],
    ) -> Codec:
        """A type that begins with its length, which is -1 for null."""
        flexible = self._flexible

        def read(reader: Reader) -> Any:
            size = reader.varint() - 1 if flexible else length.unpack(reader.take(length.size))[0]
            return None if size == -1 and nullable else read_content(reader, size)

        def write(parts: list[Buffer], value: Any) -> None:
            at = len(parts)
            parts.append(b"")
            size = -1 if value is None else write_content(parts, value)
            parts[at] = _varint(size + 1) if flexible else length.pack(size)

        return Codec(read, write)


def _write_tags(parts: list[Buffer], tagged: list[tuple[int, str, Any, Any]], values: Fields) -> None:
    """Those that do not have their defaults, each with its tag and its size."""
    at, count = len(parts), 0
    for tag, name, write, default in tagged:
        if values.get(name, default) not in (default, []):
            content: list[Buffer] = []
            write(content, values[name])
            parts += _varint(tag), _varint(sum(map(len, content))), *content
            count += 1
    parts.insert(at, _varint(count))


def _number(layout: struct.Struct) -> Codec:
    pack = layout.pack
    return Codec(lambda reader: reader.number(layout), lambda parts, value: parts.append(pack(value)))


def _array(element: Codec) -> tuple[Callable[[Reader, int], Any], Callable[[list[Buffer], Any], int]]:
    read_element, write_element = element

    def write(parts: list[Buffer], values: list[Any]) -> int:
        for value in values:
            write_element(parts, value)
        return len(values)

    return lambda reader, size: [read_element(reader) for _ in reader.count(size)], write


def _optional(inner: Codec) -> Codec:
    def write(parts: list[Buffer], value: Fields | None) -> None:
        parts.append(b"\xff" if value is None else b"\x01")
        if value is not None:
            inner.write(parts, value)

    return Codec(lambda reader: None if reader.take(1)[0] == 0xFF else inner.read(reader), write)


def _read_uuid(reader: Reader) -> str:
    found = reader.take(16)
    return "" if found == _NO_UUID else found.hex()


def _append(parts: list[Buffer], data: Buffer) -> int:
    parts.append(data)
    return len(data)


def _append_batches(parts: list[Buffer], batches: list[Buffer]) -> int:
    parts += batches
    return sum(map(len, batches))


def _varint(value: int) -> bytes:
    return value.to_bytes() if value < 0x80 else (value & 0x7F | 0x80).to_bytes() + _varint(value >> 7)


def _default(field: Fields, nullable: bool) -> Any:
    kind, text = field["type"], str(field.get("default", ""))
    if text == "null" or (nullable and kind == "string"):
        return None
    if kind == "bool":
        return text.lower() == "true"
    if kind in _NUMBERS:
        return int(text or "0", 0)
    if kind.startswith("[]") or kind == "records":
        return ()
    return {"string": text, "uuid": "", "bytes": b""}.get(kind, {})


def _includes(versions: str, version: int) -> bool:
    """Whether a version is in a range such as `3`, `3-7`, `3+` or `none`."""
    if versions.endswith("+"):
        return version >= int(versions[:-1])
    low, _, high = versions.partition("-")
    return versions != "none" and int(low) <= version <= int(high or low)
