"""Limits the memory that one Protobuf value takes when it is decoded.

An empty message is two bytes in a value, and all its fields once it is decoded. Google's parser alone can need a
gigabyte for 4 MB of them, so a value's messages are counted before the value is parsed.

They are counted one level at a time, by parsing an *outline*: a type whose nested messages are lists of bytes. Joined
messages parse as one message with longer lists, so one call of the parser counts inside all items of a field.

Needs the extra `protobuf`. Import this module through `zbroker.shared.schemas.protobuf`, which says so.
"""

from __future__ import annotations

from functools import cached_property
from typing import Any

from google.protobuf.descriptor import Descriptor, FieldDescriptor
from google.protobuf.descriptor_pb2 import FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet
from google.protobuf.message import DecodeError
from google.protobuf.message_factory import GetMessageClass

from zbroker.shared.schemas.descriptors import named_fields, pool_of, used_messages

DECODED_BYTES_MAX = 128 << 20
GROWTH_MAX = 64
"""A large value may instead take this many times its own size."""

_DEPTH_MAX = 100
"""The limit of Google's parser."""
_DICT_BYTES = 200
_SLOT_BYTES = 16
"""What the parser reserves for a field, whether it is set or not."""
_OBJECT_BYTES = 64


class TooLarge(ValueError):
    """A value would take too much memory."""


class SizeLimit:
    """Checks the values of one message type. Threads may share it.

    Attributes:
        safe_length: a value of up to this many bytes cannot exceed the limit, and needs no check.
    """

    def __init__(self, message: Descriptor) -> None:
        self._name = message.full_name
        self._counted = {name: _counted_fields(used) for name, used in used_messages(message).items()}
        fields = [field for counted in self._counted.values() for field in counted.values()]
        self._item_bytes = {field.full_name: _item_bytes(field) for field in fields}
        self.safe_length = DECODED_BYTES_MAX // max(self._item_bytes.values(), default=1)

    def check(self, value: bytes) -> None:
        """Raises `TooLarge` if a value exceeds the limit, and `DecodeError` if it does not parse."""
        limit = max(DECODED_BYTES_MAX, GROWTH_MAX * len(value))
        total = 0
        waiting = [(self._name, value, 0)]
        while waiting:
            name, data, depth = waiting.pop()
            if depth > _DEPTH_MAX:
                raise DecodeError("the messages are nested too deeply")
            for outlined, items in self._outlines[name].FromString(data).ListFields():
                field = self._counted[name][outlined.number]
                total += len(items) * self._item_bytes[field.full_name]
                if total > limit:
                    raise TooLarge(
                        f"the value would take more than {limit >> 20} MiB when decoded, with {len(items):,} items in "
                        f"{field.full_name}; send fewer items in one message"
                    )
                if field.message_type is not None and self._counted[field.message_type.full_name]:
                    waiting.append((field.message_type.full_name, _joined(field, items), depth + 1))

    @cached_property
    def _outlines(self) -> dict[str, Any]:
        """The class of each message's outline."""
        file = FileDescriptorProto(name="outlines.proto")
        file.message_type.add(name="Group")
        outline_names = {name: f"Outline{index}" for index, name in enumerate(self._counted)}
        for name, fields in self._counted.items():
            file.message_type.add(name=outline_names[name], field=[_outlined(field) for field in fields.values()])
        pool = pool_of(FileDescriptorSet(file=[file]))
        return {name: GetMessageClass(pool.FindMessageTypeByName(outline)) for name, outline in outline_names.items()}


def _counted_fields(message: Descriptor) -> dict[int, FieldDescriptor]:
    """Returns the fields whose items can be far larger than their bytes, by number: messages, and lists of enums."""
    fields = named_fields(message).values()
    return {field.number: field for field in fields if field.message_type or (field.enum_type and field.is_repeated)}


def _item_bytes(field: FieldDescriptor) -> int:
    """Estimates the memory of an enum's name, or of an empty message with its zeros and defaults."""
    if field.enum_type is not None:
        return _OBJECT_BYTES + max(len(value.name) for value in field.enum_type.values)
    assert field.message_type is not None
    size = _DICT_BYTES
    for name, inner in named_fields(field.message_type).items():
        size += _SLOT_BYTES
        if inner.has_default_value or not inner.has_presence:
            size += len(name)
            size += _item_bytes(inner) if inner.enum_type else _OBJECT_BYTES + len(str(inner.default_value))
    return size


def _outlined(field: FieldDescriptor) -> FieldDescriptorProto:
    """Returns a field of an outline, which takes a counted field's items without looking into them."""
    outlined = FieldDescriptorProto(name=f"field{field.number}", number=field.number)
    outlined.label = FieldDescriptorProto.LABEL_REPEATED
    if field.type == FieldDescriptor.TYPE_GROUP:
        outlined.type = FieldDescriptorProto.TYPE_GROUP
        outlined.type_name = ".Group"
    else:
        outlined.type = FieldDescriptorProto.TYPE_INT32 if field.enum_type else FieldDescriptorProto.TYPE_BYTES
    return outlined


def _joined(field: FieldDescriptor, items: Any) -> bytes:
    """Returns the bytes of all a field's messages. `bytes.join` would hold an object for each."""
    if field.type == FieldDescriptor.TYPE_GROUP:
        items = (group.SerializeToString() for group in items)
    joined = bytearray()
    for item in items:
        joined += item
    return bytes(joined)
