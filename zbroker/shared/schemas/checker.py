"""Checks values against a topic's schema. This is the only module that uses `jsonschema_rs`.

A node checks values on its only thread, so no value may take long. `misfits` first tries fast paths for small values. A
larger value is checked only if `cost` estimates that this takes at most `VALUE_US_MAX`, and otherwise counts as not
fitting. `explain` finds the field and the cause for an error's message.

By default that library reads files and URLs for a `$ref`, and its patterns backtrack. Both are turned off here.
"""

from __future__ import annotations

from codecs import BOM_UTF8
from collections import deque
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any

import msgspec

from zbroker.errors import InvalidSchema
from zbroker.protocol.batch import DECODE_ERRORS
from zbroker.protocol.messages import TopicSchema
from zbroker.protocol.violation import Violation
from zbroker.shared.schemas.cost import Analysis, check_draft, check_literals
from zbroker.shared.schemas.typed_decoder import typed_decoder

SCHEMA_BYTES_MAX = 32 << 10
DESCRIPTORS_BYTES_MAX = 32 << 10
VALUE_BYTES_MAX = 64 << 10
VALUE_US_MAX = 12_000
"""What the check of one value may cost by the estimate of `cost`, apart from decoding."""
DECODE_BYTE_US = 0.3
"""The most that a byte takes to decode: in a list of empty lists."""
PATTERN_BYTES_MAX = 512 << 10
QUICK_BYTES_MAX = 6 << 10
"""The most bytes at a time for msgspec's own parser of numbers. It is faster as a rule, but takes 20 µs for 1e300."""
EXPLAINED_SCHEMA_BYTES_MAX = 1024
TEXT_MAX = 200
"""Characters of a field's name, and of a cause."""

ENCODING_NAMES = {"json": "JSON", "msgpack": "MessagePack"}
_UNREADABLE = (ValueError, *DECODE_ERRORS)
_decode_document = msgspec.json.Decoder(dict[str, Any]).decode
_decode_little_json = msgspec.json.Decoder().decode
_decode_json = msgspec.json.Decoder(float_hook=float).decode
_decode_msgpack = msgspec.msgpack.Decoder().decode
_skip_msgpack = msgspec.msgpack.Decoder(msgspec.Raw).decode


class Checker:
    """A compiled schema.

    Args:
        is_node: whether time is short, so that the mistake in a large schema is not looked for.

    Attributes:
        byte_us: the most µs that a byte of a value takes.
        step_bytes: the bytes of values that together take no longer than a single value may.

    Raises:
        InvalidSchema: the text is no JSON Schema, or one that nodes do not take.
    """

    def __init__(self, schema: TopicSchema, *, is_node: bool = False) -> None:
        import jsonschema_rs

        document = parse_document(schema.text)
        check_draft(document)
        check_literals(document)
        analysis = Analysis(document)
        self.byte_us = DECODE_BYTE_US + analysis.cost.per_byte()
        self.step_bytes = min(QUICK_BYTES_MAX, int(VALUE_US_MAX / self.byte_us))
        self._cost = analysis.cost
        self._encoding = schema.encoding
        self._decode: Callable[[bytes], Any] = _decode_json if schema.encoding == "json" else _decode_msgpack
        self._small_bytes = min(1024, self.step_bytes)
        """Values up to this size are quick to check whatever they have."""
        self._error_type = jsonschema_rs.ValidationError
        try:
            if not jsonschema_rs.meta.is_valid(document):
                if is_node and len(schema.text) > EXPLAINED_SCHEMA_BYTES_MAX:
                    raise InvalidSchema("this is not a valid JSON Schema; `zbroker schema check` says why")
                jsonschema_rs.meta.validate(document)
            self._decode_typed = typed_decoder(document) if schema.encoding == "json" else None
            for subschema in analysis.subschemas.values():
                _hide_alternatives(subschema)
            patterns = jsonschema_rs.RegexOptions(size_limit=PATTERN_BYTES_MAX)
            self._validator = jsonschema_rs.validator_for(
                document, offline=True, validate_formats=True, pattern_options=patterns
            )
        except jsonschema_rs.ValidationError as error:
            raise InvalidSchema(_describe_mistake(error)) from None
        except (ValueError, TypeError, AttributeError, jsonschema_rs.ReferencingError) as error:
            raise InvalidSchema(f"this is not a valid JSON Schema: {_shortened(str(error))}") from None

    def misfits(self, values: Sequence[bytes | None]) -> list[int]:
        """Returns the indexes of the values that do not fit. None is a tombstone, which always fits."""
        try:
            # The usual case runs without a Python loop. A tombstone leaves it with a TypeError.
            if decode := self._decoder_for_all(values):  # type: ignore[arg-type]
                if decode is _decode_little_json and self._have_plain_types(values):
                    return []
                fits = list(map(self._validator.is_valid, map(decode, values)))
                return [] if all(fits) else [index for index, does_fit in enumerate(fits) if not does_fit]
        except _UNREADABLE:
            pass
        return [index for index, value in enumerate(values) if value is not None and not self._fits(value)]

    def explain(self, value: bytes) -> Violation | None:
        """Returns why a value does not fit, or None if it fits."""
        decoded = self._read(value)
        if isinstance(decoded, Violation):
            return decoded
        try:
            return self._with_json_types(self._first_violation, decoded)  # type: ignore[no-any-return]
        except _UNREADABLE as error:
            return Violation("", f"the value does not fit, and is not like JSON: {_shortened(str(error))}")

    def _decoder_for_all(self, values: Sequence[bytes]) -> Callable[[Any], Any] | None:
        """Returns the fastest decoder for some values, or None if the cost of a value has to be estimated."""
        if self._encoding == "json" and sum(map(len, values)) <= self.step_bytes:
            return _decode_little_json
        if max(map(len, values), default=0) <= self._small_bytes:
            return self._decode
        return None

    def _have_plain_types(self, values: Sequence[Any]) -> bool:
        """Returns True if the quick check shows that all values fit. False says nothing."""
        if self._decode_typed is None:
            return False
        try:
            deque(map(self._decode_typed, values), maxlen=0)
        except _UNREADABLE:
            return False
        return True

    def _fits(self, value: bytes) -> bool:
        decoded = self._read(value)
        try:
            return not isinstance(decoded, Violation) and self._with_json_types(self._validator.is_valid, decoded)
        except _UNREADABLE:
            return False

    def _read(self, value: bytes) -> Any:
        """Returns the decoded value, or a `Violation` if it cannot be checked."""
        if len(value) > VALUE_BYTES_MAX:
            return Violation("", f"the value has more than the {VALUE_BYTES_MAX >> 10} KiB that a schema can check")
        try:
            if self._encoding == "msgpack":
                _skip_msgpack(value)  # or room would be made for arrays that only claim to be long
            decoded = self._decode(value)
        except _UNREADABLE as error:
            cause = _describe_unseen(value) or _shortened(str(error))
            return Violation("", f"the value is not {ENCODING_NAMES[self._encoding]}: {cause}")
        if len(value) > self._small_bytes and self._cost.exceeds(decoded, VALUE_US_MAX):
            return Violation("", "the value would take too long to check; send smaller values, or simplify the schema")
        return decoded

    def _with_json_types(self, check: Callable[[Any], Any], decoded: Any) -> Any:
        """Calls a check. MessagePack's bytes count as Base64 text, its times as RFC 3339, and its keys as text."""
        try:
            return check(decoded)
        except ValueError:
            if self._encoding == "json":
                raise
            return check(msgspec.to_builtins(decoded, str_keys=True))

    def _first_violation(self, decoded: Any) -> Violation | None:
        try:
            self._validator.validate(decoded)
        except self._error_type as error:
            return _violation_of(error)
        return None


@lru_cache(maxsize=64)
def checker_of(schema: TopicSchema) -> Checker:
    """Returns a schema's checker for a client, which compiles each schema once. Raises `InvalidSchema`."""
    return Checker(schema)


def parse_document(text: str) -> dict[str, Any]:
    """Returns the schema in a JSON text. Raises `InvalidSchema`."""
    size = len(text.encode())
    if size > SCHEMA_BYTES_MAX:
        raise InvalidSchema(
            f"the schema has {size:,} bytes, and a topic takes {SCHEMA_BYTES_MAX:,}; make the schema smaller"
        )
    try:
        return _decode_document(text)
    except _UNREADABLE as error:
        raise InvalidSchema(f"a schema is a JSON object, and this is none: {error}") from None


def check_descriptors_size(descriptors: bytes) -> None:
    """Raises `InvalidSchema` if a Protobuf schema's descriptor set is too large."""
    if len(descriptors) > DESCRIPTORS_BYTES_MAX:
        raise InvalidSchema(
            f"the message's types take {len(descriptors):,} bytes, and a topic takes {DESCRIPTORS_BYTES_MAX:,}; make "
            "the descriptor set from a copy of the .proto file without the fields that no reader needs"
        )


def _hide_alternatives(subschema: dict[str, Any]) -> None:
    """Puts `anyOf` and `oneOf` under two `not`, which means the same.

    Otherwise the library would explain a misfit with every error of every alternative, which can take seconds.
    """
    for keyword in ("anyOf", "oneOf"):
        if keyword in subschema:
            hidden = {"not": {"not": {keyword: subschema.pop(keyword)}}}
            subschema["allOf"] = [*subschema.get("allOf", ()), hidden]


def _violation_of(error: Any) -> Violation:
    path = list(error.instance_path)
    cause = error.message
    if error.kind.name == "required":
        path.append(error.kind.property)
        cause = "it is missing"
    elif error.kind.name == "not":
        shown = msgspec.json.encode(error.instance)[: TEXT_MAX // 2].decode(errors="ignore")
        cause = f"{shown} is not among what the schema allows"
    return Violation(_shortened(".".join(map(str, path))), _shortened(cause))


def _describe_unseen(value: bytes) -> str:
    """Returns what is wrong with a value that has bytes which its writer does not see, or else nothing."""
    if value.startswith(BOM_UTF8):
        return "it begins with a byte order mark; write UTF-8 without one"
    if value.startswith(b"\0") and value[5:6] in (b"{", b"["):
        return "it begins with the id of a schema registry; use a plain JSON serializer"
    if value.endswith(b"\0") and value.startswith((b'{"', b"[")):
        return "it ends with a NUL byte; send the text without its terminator"
    return ""


def _describe_mistake(error: Any) -> str:
    place = ".".join(map(str, error.instance_path))
    sentence = f"this is not a valid JSON Schema: {Violation(_shortened(place), _shortened(error.message))}"
    if error.kind.name == "format":
        return f"{sentence}; patterns have no look-around and no backreferences, and a limit on their size"
    if place.endswith("type"):
        return f"{sentence}; the types are object, array, string, number, integer, boolean and 'null' in quotes"
    return sentence


def _shortened(text: str) -> str:
    """Returns a text that is safe in a line of a log. It keeps both ends, since a cause begins with the value."""
    if len(text) > TEXT_MAX:
        text = f"{text[: TEXT_MAX // 2]}…{text[-TEXT_MAX // 2 :]}"
    return "".join(character if character.isprintable() else "?" for character in text)
