"""Notices a client whose encoding contradicts a topic's schema.

Most values simply fail to decode in the wrong encoding, but a value of one byte can silently change its meaning. The
byte 0x35 is the text `5`, and so the number 5 in JSON, but the number 53 in MessagePack. The number 10 in MessagePack
is the byte 0x0A, which a reader of JSON takes for a blank line instead of a number.

Producers, consumers and apps ask `contradicts` whether this can happen in a topic, and `check_encoding` refuses such a
value. `warning_for_text` is for values that are given as text, as over HTTP. `has_packed_numbers` serves
`zbroker produce` and changes of a schema. `protobuf_mismatch` is for writers of JSON or MessagePack to a topic whose
schema asks for Protobuf.
"""

from __future__ import annotations

from zbroker.errors import SerializationError
from zbroker.protocol.messages import ProtobufSchema, TopicSchema
from zbroker.shared.schemas.fields import WHOLE_VALUE, allows_integer, schema_fields

ENCODINGS = ("json", "msgpack")


def contradicts(serializer: object, schema: TopicSchema | None) -> bool:
    """Returns whether a serializer or deserializer gives plain numbers another meaning than a schema does."""
    if schema is None or serializer not in ENCODINGS:
        return False
    return serializer != schema.encoding and allows_integer(schema)


def protobuf_mismatch(serializer: object, schema: TopicSchema | None) -> str:
    """Returns a sentence if a serializer writes JSON or MessagePack and a schema asks for Protobuf, else nothing."""
    if not isinstance(schema, ProtobufSchema) or serializer not in ENCODINGS:
        return ""
    return (
        f'the topic\'s values are the Protobuf message {schema.message}, which serializer="{serializer}" does not '
        "write; send the bytes from the message's SerializeToString()"
    )


def has_packed_numbers(schema: TopicSchema | None) -> bool:
    """Returns whether a schema is meant for plain numbers in MessagePack.

    A schema of objects that omits `type` allows numbers too, but is not meant for them. So the schema must also have
    no field other than `WHOLE_VALUE`, which stands for a value that is no object.
    """
    return contradicts("json", schema) and schema_fields(schema).keys() <= {WHOLE_VALUE}


def warning_for_text(text: bytes | None, schema: TopicSchema | None) -> str:
    """Returns a warning if a value that was sent as text is read as another number, and else an empty string."""
    if text is None or len(text) != 1 or not text.isdigit() or not contradicts("json", schema):
        return ""
    return (
        "the topic's schema has the encoding MessagePack, so the texts 0 to 9 are read as 48 to 57; send a number as "
        '{"value": 5} to `produce --json` or POST /topics/T/records'
    )


def check_encoding(value: bytes | None, serializer: object, schema: TopicSchema | None, argument: str) -> None:
    """Raises `SerializationError` if a value would silently change its meaning. The advice names `argument`."""
    if schema is None or value is None or len(value) != 1 or not contradicts(serializer, schema):
        return
    if value.isdigit() or (value.isspace() and schema.encoding == "msgpack"):
        raise SerializationError(
            f"the value {value!r} is {value[0]} only in MessagePack, and the topic's schema has the encoding "
            f'{schema.encoding}; pass {argument}="{schema.encoding}"'
        )
