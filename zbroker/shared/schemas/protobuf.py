"""A topic's Protobuf schema: makes it from a descriptor set, and gives its decoder.

Importing this module does not need the extra `protobuf`. Calling its functions does. Nodes never call them.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec

from zbroker.base.extras import missing_extra
from zbroker.errors import ConfigError, InvalidSchema
from zbroker.protocol.messages import ProtobufSchema
from zbroker.protocol.violation import Violation
from zbroker.shared.schemas.checker import check_descriptors_size, parse_document
from zbroker.shared.schemas.cost import Analysis

if TYPE_CHECKING:
    from google.protobuf.descriptor import Descriptor

    from zbroker.shared.schemas.protobuf_decoder import Decoder

TYPED_LEVELS_MAX = 8
"""Levels of nested messages whose types a schema's text lists. Deeper fields are decoded all the same."""
TEXT_BYTES_MAX = 24 << 10
"""With the largest descriptor set, a schema still fits into the 64 KiB of a request."""


def require_extra() -> None:
    """Raises `ConfigError` with the command that installs the extra `protobuf`, if it is missing or too old."""
    try:
        from google.protobuf.descriptor import FieldDescriptor
    except ImportError:
        raise ConfigError(missing_extra("a Protobuf schema", "protobuf")) from None
    if not hasattr(FieldDescriptor, "is_repeated"):
        raise ConfigError(missing_extra("the package protobuf is too old, and a Protobuf schema", "protobuf"))


def protobuf_schema(descriptor_set: bytes, message: str | None) -> ProtobufSchema:
    """Returns the schema for a message of protoc's descriptor set.

    Raises:
        InvalidSchema: the bytes are no whole descriptor set, or it lacks the message.
        ConfigError: the extra is missing.
    """
    require_extra()
    from zbroker.shared.schemas.descriptors import find_message, read_set, reduced_set

    files = read_set(descriptor_set)
    descriptor = find_message(files, message)
    descriptors = reduced_set(files, descriptor)
    check_descriptors_size(descriptors + descriptor.full_name.encode())
    schema = ProtobufSchema(_fields_text(descriptor), message=descriptor.full_name, descriptors=descriptors)
    decoder_of(schema)
    return schema


@lru_cache(maxsize=256)
def decoder_of(schema: ProtobufSchema) -> Decoder:
    """Returns a schema's decoder, which is built once.

    Raises:
        InvalidSchema: the stored descriptor set is faulty. Nodes do not check it.
        ConfigError: the extra is missing.
    """
    require_extra()
    from zbroker.shared.schemas.protobuf_decoder import Decoder

    return Decoder(schema.descriptors, schema.message)


class ProtobufChecker:
    """Finds the values that are not a schema's message, with the methods of `Checker`."""

    def __init__(self, schema: ProtobufSchema) -> None:
        self._decoder = decoder_of(schema)

    def misfits(self, values: Sequence[bytes | None]) -> list[int]:
        """Returns the indexes of the values that do not fit. None is a tombstone, which always fits."""
        return [index for index, value in enumerate(values) if value is not None and self.explain(value)]

    def explain(self, value: bytes) -> Violation | None:
        """Returns why a value does not fit, or None if it fits."""
        try:
            self._decoder.decode(value)
        except ValueError as error:
            return Violation("", str(error))
        return None


def _fields_text(message: Descriptor) -> str:
    """Returns the JSON Schema of a message's fields, with as many levels as the limits of a schema allow."""
    from zbroker.shared.schemas.protobuf_decoder import json_schema

    text = '{"type":"object"}'
    for depth in range(1, TYPED_LEVELS_MAX + 1):
        deeper = msgspec.json.encode(json_schema(message, depth)).decode()
        if len(deeper) > TEXT_BYTES_MAX:
            break
        try:
            Analysis(parse_document(deeper))
        except InvalidSchema:
            break
        text = deeper
    return text
