"""Turns a Protobuf message into fields with JSON's types, and says which types these are.

Google's library parses the bytes. Its `MessageToDict` is not used, because it writes 64-bit integers as text, and
takes a field of another type for a missing field. `docs/reference/schemas.md` has the table of types.

Needs the extra `protobuf`. Import this module through `zbroker.shared.schemas.protobuf`, which says so.
"""

from __future__ import annotations

import json
import struct
from base64 import b64encode
from collections.abc import Callable
from functools import cache, partial
from typing import Any, NamedTuple

import msgspec
from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass
from google.protobuf.unknown_fields import UnknownFieldSet

from zbroker.shared.schemas.descriptors import find_message, messages_in, named_fields, pool_of, read_set
from zbroker.shared.schemas.protobuf_size import SizeLimit, TooLarge

_Convert = Callable[[Any], Any]

_TIMESTAMP = "google.protobuf.Timestamp"
_UINT64_WRAPPER = "google.protobuf.UInt64Value"
_WRAPPERS = frozenset(
    f"google.protobuf.{kind}Value"
    for kind in ("Double", "Float", "Int64", "UInt64", "Int32", "UInt32", "Bool", "String", "Bytes")
)
_ONLY_FIELD = {
    **dict.fromkeys(_WRAPPERS, "value"),
    "google.protobuf.Struct": "fields",
    "google.protobuf.ListValue": "values",
}
"""Types that stand for their only field."""
_ANY_JSON = "google.protobuf.Value"
_JSON_TYPES = {
    FieldDescriptor.CPPTYPE_BOOL: "boolean",
    FieldDescriptor.CPPTYPE_DOUBLE: "number",
    FieldDescriptor.CPPTYPE_FLOAT: "number",
    FieldDescriptor.CPPTYPE_ENUM: "string",
    FieldDescriptor.CPPTYPE_STRING: "string",
}
"""All other scalars are integers."""
_FLOAT = struct.Struct("f")
_encode_json = msgspec.json.encode
_skip_json = msgspec.json.Decoder(msgspec.Raw).decode


class _Field(NamedTuple):
    """How to read one field. `default` is its value if it is not set, or None to leave it out."""

    name: str
    attribute: str
    has_presence: bool
    convert: _Convert | None
    default: Any
    is_required: bool


class Decoder:
    """Decodes the values of one message type. Threads may share it.

    Raises:
        InvalidSchema: the descriptor set is faulty, or lacks the message.
    """

    def __init__(self, descriptors: bytes, message: str) -> None:
        files = read_set(descriptors)
        descriptor = find_message(files, message)
        self._descriptor = descriptor
        self._name = descriptor.full_name
        self._limit = SizeLimit(descriptor)
        self._fields_in = cache(named_fields)
        _adapt_for_parsing(files)
        self._parsing_pool = pool_of(files)
        self._parse = GetMessageClass(self._parsing_pool.FindMessageTypeByName(self._name)).FromString
        self._readers: dict[str, _Convert] = {}
        self._read = self._reader_of(descriptor)

    def decode(self, value: bytes) -> dict[str, Any]:
        """Returns a value's fields. Raises `ValueError` with a sentence if it is no such message, or too large."""
        try:
            if len(value) > self._limit.safe_length:
                self._limit.check(value)
            message = self._parse(value)
            if len(UnknownFieldSet(message)) and not message.ListFields() and _is_json(value):
                raise ValueError("it is text")  # `55.49` parses as an unknown field, and all known fields would be 0
            fields: dict[str, Any] = self._read(message)
        except TooLarge:
            raise
        except (DecodeError, UnicodeDecodeError, RecursionError):
            cause = "it is JSON" if _is_json(value) else "it does not parse"
            raise ValueError(f"the value is no Protobuf message {self._name}: {cause}") from None
        except ValueError as error:
            raise ValueError(f"the value is no Protobuf message {self._name}: {error}") from None
        return fields

    def as_json(self, value: bytes) -> bytes:
        """Returns a value's fields as JSON, with `NaN` and `Infinity`. Raises `ValueError` as `decode` does."""
        fields = self.decode(value)
        text = _encode_json(fields)
        if b"null" in text:  # msgspec writes it for NaN and infinity
            return json.dumps(fields, ensure_ascii=False, separators=(",", ":")).encode()
        return text

    @property
    def field_names(self) -> list[str]:
        """The names of the message's own fields, without those of nested messages."""
        return list(self._fields_in(self._descriptor))

    def is_uint64(self, name: str) -> bool:
        """Returns whether a field, such as `oven.serial`, is one number that may exceed a signed 64-bit integer."""
        field = self._single_field(name)
        if field is None:
            return False
        return field.cpp_type == FieldDescriptor.CPPTYPE_UINT64 or _message_name(field) == _UINT64_WRAPPER

    def is_timestamp(self, name: str) -> bool:
        """Returns whether a field, such as `oven.opened`, is one `Timestamp`."""
        field = self._single_field(name)
        return field is not None and _message_name(field) == _TIMESTAMP

    def _single_field(self, name: str) -> FieldDescriptor | None:
        """Returns the field with a name such as `oven.serial`, or None if it is unknown or repeated."""
        message: Descriptor | None = self._descriptor
        field = None
        for part in name.split("."):
            field = None if message is None else self._fields_in(message).get(part)
            if field is None or field.is_repeated:
                return None
            message = field.message_type
        return field

    def _reader_of(self, descriptor: Descriptor) -> _Convert:
        """Returns the function that gives all fields of a message."""
        if descriptor.full_name in self._readers:
            return self._readers[descriptor.full_name]
        named = self._fields_in(descriptor)
        fields: list[_Field] = []
        extensions: dict[FieldDescriptor, _Field] = {}
        read = partial(_read_message, fields, {field.number: name for name, field in named.items()})
        if any(field.is_extension for field in named.values()):
            read = partial(_read_extended, read, extensions)
        # The reader is stored before its fields are known, since a message can contain itself.
        self._readers[descriptor.full_name] = read
        for name, field in named.items():
            if field.is_extension:
                extensions[self._parsing_pool.FindExtensionByName(field.full_name)] = self._field_of(name, field)
            else:
                fields.append(self._field_of(name, field))
        return read

    def _field_of(self, name: str, field: FieldDescriptor) -> _Field:
        names = name, _attribute_of(field)
        if entry := _map_entry_of(field):
            convert = self._converter_of(entry.fields_by_name["value"])
            return _Field(*names, False, partial(_read_map, convert), None, False)
        convert = self._converter_of(field)
        if field.is_repeated:
            return _Field(*names, False, partial(_read_list, convert) if convert else list, None, False)
        default = None
        if field.has_default_value and field.containing_oneof is None:
            default = convert(field.default_value) if convert else field.default_value
        return _Field(*names, field.has_presence, convert, default, field.is_required)

    def _converter_of(self, field: FieldDescriptor) -> _Convert | None:
        """Returns the function that gives one element of a field JSON's type, or None if it has that type."""
        if field.enum_type is not None:
            # Of several names for a number, the first counts.
            names = {value.number: value.name for value in reversed(list(field.enum_type.values))}
            return lambda number: names.get(number) or str(number)
        if field.message_type is None:
            return _SCALARS.get(field.type)
        name = field.message_type.full_name
        read = self._reader_of(field.message_type)
        if name == _TIMESTAMP:
            return partial(_read_timestamp, read)
        if name == _ANY_JSON:
            return partial(_read_any_json, read)
        if name in _ONLY_FIELD:
            only = _ONLY_FIELD[name]
            return lambda message: read(message)[only]
        return read


def json_schema(message: Descriptor, depth: int, outer: tuple[str, ...] = ()) -> dict[str, Any]:
    """Returns the JSON Schema of a message's decoded fields, down to a depth, and until a message contains itself."""
    if depth == 0 or message.full_name in outer:
        return {"type": "object"}
    path = (*outer, message.full_name)
    properties = {name: _field_schema(field, depth - 1, path) for name, field in named_fields(message).items()}
    return {"type": "object", "properties": properties}


def _field_schema(field: FieldDescriptor, depth: int, outer: tuple[str, ...]) -> dict[str, Any]:
    if field.is_repeated:
        return {"type": "object" if _map_entry_of(field) else "array"}
    inner = field.message_type
    if inner is None:
        return {"type": _JSON_TYPES.get(field.cpp_type, "integer")}
    if inner.full_name == _TIMESTAMP:
        return {"type": "string", "format": "date-time"}
    if inner.full_name == _ANY_JSON:
        return {}
    if inner.full_name in _ONLY_FIELD:
        return _field_schema(inner.fields[0], depth, outer)
    return json_schema(inner, depth, outer)


def _adapt_for_parsing(files: FileDescriptorSet) -> None:
    """Gives fields their attributes' names, and changes enums to integers. The bytes of a message stay the same."""
    fields = [extension for file in files.file for extension in file.extension]
    for _, message in messages_in(files):
        fields += (*message.field, *message.extension)
        for field in message.field:
            field.name = _attribute_of(field)
    for field in fields:
        if field.type == FieldDescriptorProto.TYPE_ENUM:  # in proto2, the parser would drop unknown numbers
            field.type = FieldDescriptorProto.TYPE_INT32
            field.ClearField("type_name")
            field.ClearField("default_value")


def _attribute_of(field: FieldDescriptor | FieldDescriptorProto) -> str:
    """Returns a field's attribute in a parsed message. A name such as `HasField` would hide a method."""
    return field.name if field.name[0].islower() else f"renamed_field_{field.number}"


def _message_name(field: FieldDescriptor) -> str | None:
    return None if field.message_type is None else field.message_type.full_name


def _map_entry_of(field: FieldDescriptor) -> Descriptor | None:
    entry = field.message_type
    return entry if entry is not None and entry.GetOptions().map_entry else None


def _read_message(fields: list[_Field], names: dict[int, str], message: Any) -> dict[str, Any]:
    for unknown in UnknownFieldSet(message):  # type: ignore[attr-defined]
        if unknown.field_number in names:  # the parser has set it aside, and it would read as 0
            raise ValueError(
                f"its field {unknown.field_number} does not have the type of {names[unknown.field_number]}"
            )
    found = {}
    for name, attribute, has_presence, convert, default, is_required in fields:
        if not has_presence or message.HasField(attribute):
            value = getattr(message, attribute)
            found[name] = value if convert is None else convert(value)
        elif is_required:
            raise ValueError(f"it lacks the required field {name}")
        elif default is not None:
            found[name] = default
    return found


def _read_extended(read: _Convert, extensions: dict[FieldDescriptor, _Field], message: Any) -> dict[str, Any]:
    """Returns a message's fields and its extensions, which the library does not offer as attributes."""
    found: dict[str, Any] = read(message)
    for extension, field in extensions.items():
        if not field.has_presence or message.HasExtension(extension):
            value = message.Extensions[extension]
            found[field.name] = value if field.convert is None else field.convert(value)
        elif field.default is not None:
            found[field.name] = field.default
    return found


def _read_list(convert: _Convert, values: Any) -> list[Any]:
    return list(map(convert, values))


def _read_map(convert: _Convert | None, entries: Any) -> dict[str, Any]:
    """Returns a map with text as keys. They are sorted, because the library's order changes from run to run."""
    return {_key_text(key): convert(entries[key]) if convert else entries[key] for key in sorted(entries, key=_order)}


def _order(key: str | bytes | int) -> str | int:
    return _read_text(key) if isinstance(key, bytes) else key


def _key_text(key: str | bytes | int) -> str:
    return str(key).lower() if isinstance(key, int) else _read_text(key)


def _read_timestamp(read: _Convert, message: Any) -> str:
    read(message)  # for its check of the fields' types
    try:
        text: str = message.ToJsonString()
    except ValueError:
        raise ValueError(f"its Timestamp of {message.seconds} s and {message.nanos} ns is out of range") from None
    return text


def _read_any_json(read: _Convert, message: Any) -> Any:
    fields = read(message)
    fields.pop("null_value", None)
    return next(iter(fields.values()), None)


def _read_float(number: float) -> float:
    """Returns the shortest decimal that is the same 32-bit float: 21.1, and not 21.100000381469727."""
    for digits in ("%.6g", "%.7g", "%.8g", "%.9g"):
        short = float(digits % number)
        if _FLOAT.unpack(_FLOAT.pack(short))[0] == number:
            return short
    return number


def _read_text(text: str | bytes) -> str:
    """Returns a string field as text. In proto2, the library gives bytes if they are not UTF-8."""
    return text if isinstance(text, str) else text.decode("utf-8", "backslashreplace")


def _read_bytes(data: bytes) -> str:
    return b64encode(data).decode()


def _is_json(value: bytes) -> bool:
    try:
        _skip_json(value)
    except (msgspec.DecodeError, ValueError, RecursionError):
        return False
    return not value[:1].isspace()  # a space is also the tag of field 4


_SCALARS: dict[int, _Convert] = {
    FieldDescriptor.TYPE_FLOAT: _read_float,
    FieldDescriptor.TYPE_STRING: _read_text,
    FieldDescriptor.TYPE_BYTES: _read_bytes,
}
