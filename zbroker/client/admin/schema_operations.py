"""Sets, checks, infers and removes a topic's schema, as operations of the admin client (see `operations`).

Leaders refuse records that do not fit a topic's JSON Schema, so a wrong schema would stop working producers. Therefore
a new schema is first tried on the topic's last `RECENT_RECORDS` records, unless it only warns or is forced. A *misfit*
here is a record that does not fit. The schema is refused if there are *new* misfits: records that the present schema
takes. *Old* misfits fit neither schema, and only get a warning. But if a schema that only warned is to refuse from now
on, all its misfits count as new.
"""

from __future__ import annotations

import heapq
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, Literal, get_args

import msgspec

from zbroker.base.text import escape_text
from zbroker.client.admin import operations
from zbroker.client.admin.operations import ask, find_topic, new_request_id
from zbroker.client.admin.sampling import sample_records
from zbroker.client.base_client import require
from zbroker.client.logger import log
from zbroker.client.records import Record, SchemaCheck, SchemaMisfit
from zbroker.errors import ConfigError, InvalidSchema, ZBrokerError
from zbroker.protocol import messages
from zbroker.protocol.messages import ProtobufSchema, SchemaEncoding, SchemaMode, TopicSchema
from zbroker.shared.schemas import inference
from zbroker.shared.schemas.checker import VALUE_BYTES_MAX, Checker, checker_of, parse_document
from zbroker.shared.schemas.encodings import has_packed_numbers
from zbroker.shared.schemas.mistakes import check_mistakes, ignored_keywords
from zbroker.shared.schemas.models import model_schema
from zbroker.shared.schemas.protobuf import ProtobufChecker, protobuf_schema

RECENT_RECORDS = 1000
LARGE_BYTES_MAX = 8 << 20
"""The most bytes of large values (above `VALUE_BYTES_MAX`) in a sample.

A thousand such values would fill the memory, and take minutes to decode.
"""
EXAMPLES = 3
KEY_BYTES_SHOWN = 100

Encoding = Literal["json", "msgpack", "protobuf"]
SchemaSource = Mapping[str, Any] | type | bytes | str | os.PathLike[str]


def topic_schema(
    schema: Any, encoding: Encoding, mode: SchemaMode = "refuse", message: str | None = None
) -> TopicSchema:
    """Returns a dict, a msgspec Struct, a pydantic model or a descriptor set as a schema that nodes take.

    Raises:
        InvalidSchema: it is no schema, or not one for that encoding.
    """
    require(encoding in get_args(Encoding), f"encoding is 'json', 'msgpack' or 'protobuf', not {encoding!r}")
    require(mode in get_args(SchemaMode), f"mode is 'refuse' or 'warn', not {mode!r}")
    if encoding == "protobuf":
        require(mode != "warn", "nodes do not check Protobuf values, so they cannot warn; leave out mode")
        return protobuf_schema(_descriptor_set_of(schema), message)
    require(message is None, "message names a Protobuf message; also pass encoding='protobuf'")
    try:
        text = msgspec.json.encode(_document_of(schema)).decode()
    except (TypeError, ValueError, RuntimeError, msgspec.MsgspecError) as error:
        raise InvalidSchema(f"the schema cannot be written as JSON: {error}") from None
    found = TopicSchema(text, encoding, mode)
    checker_of(found)
    check_mistakes(parse_document(text))
    return found


def _descriptor_set_of(schema: Any) -> bytes:
    if isinstance(schema, bytes):
        return schema
    if not isinstance(schema, str | os.PathLike):
        raise InvalidSchema(f"a Protobuf schema is the path or the bytes of a descriptor set, not {repr(schema)[:100]}")
    try:
        return Path(schema).read_bytes()
    except (OSError, ValueError) as error:
        raise InvalidSchema(f"the descriptor set cannot be read: {str(error)[:300]}") from None


def _document_of(schema: Any) -> dict[str, Any]:
    if isinstance(schema, Mapping):
        return dict(schema)
    if isinstance(schema, type) and (document := model_schema(schema)) is not None:
        return document
    advice = "; for a descriptor set, pass encoding='protobuf'" if isinstance(schema, bytes | str | os.PathLike) else ""
    raise InvalidSchema(
        f"a schema is a dict, or the class of a msgspec Struct or a pydantic model, not {repr(schema)[:100]}{advice}"
    )


async def set_schema(name: str, schema: TopicSchema, force: bool) -> None:
    """See `Admin.set_schema`."""
    _, topic = await find_topic(name, "manage")
    if schema.mode != "warn" and not force:
        found = await check_schema(name, schema)
        if found.new_misfits:
            other_way = "" if isinstance(schema, ProtobufSchema) else " begin with mode='warn',"
            raise InvalidSchema(
                f"{found}; correct the schema,{other_way} or pass force=True",
                checked=found.checked,
                misfits=found.misfits,
            )
        if found.old_misfits:
            log.warning("%s", found)
    json_schema, protobuf = messages.split_schema(schema)
    message = messages.AlterTopic(
        name=name, topic_id=topic.topic_id, request_id=new_request_id(), schema=json_schema, protobuf=protobuf
    )
    await ask(message, messages.AlterTopicReply)
    for warning in ignored_keywords(parse_document(schema.text)):
        log.warning("in the schema of topic %s, %s", name, warning)
    await _warn_of_changed_numbers(name, topic.schema, schema)


async def remove_schema(name: str) -> None:
    """See `Admin.remove_schema`."""
    _, topic = await find_topic(name, "manage")
    message = messages.AlterTopic(name=name, topic_id=topic.topic_id, request_id=new_request_id(), remove_schema=True)
    await ask(message, messages.AlterTopicReply)
    await _warn_of_changed_numbers(name, topic.schema, None)


async def _warn_of_changed_numbers(name: str, old: TopicSchema | None, new: TopicSchema | None) -> None:
    """Warns if stored numbers may have another meaning now. They fit either schema, so no check finds them."""
    is_packed = has_packed_numbers(new)
    if is_packed == has_packed_numbers(old) or (await _is_known_empty(name)):
        return
    if is_packed:
        change = "any of the numbers 0 to 9 that were written as text or JSON are now read as 48 to 57"
    else:
        change = "plain numbers that were written as MessagePack are not decoded, and 48 to 57 are now read as 0 to 9"
    undo = "remove the schema" if old is None else f"set the former schema again, with the encoding {old.encoding}"
    log.warning("in topic %s, %s; if it has such records, %s, and use a new topic", name, change, undo)


async def _is_known_empty(name: str) -> bool:
    try:
        starts = await operations.offsets(name, "earliest", None)
        ends = await operations.offsets(name, "latest", None)
    except ZBrokerError:  # changing a schema needs neither leaders nor the right to read
        return False
    return starts == ends


async def get_schema(name: str) -> dict[str, Any] | None:
    """See `Admin.schema`."""
    _, topic = await find_topic(name)
    return None if topic.schema is None else parse_document(topic.schema.text)


async def check_schema(name: str, schema: TopicSchema) -> SchemaCheck:
    """See `Admin.check_schema`."""
    _, topic = await find_topic(name)
    records = await _recent_records(topic)
    return try_records(name, records, schema, topic.schema)


def try_records(name: str, records: Sequence[Record], schema: TopicSchema, present: TopicSchema | None) -> SchemaCheck:
    """Returns how a topic's records fit a schema that is to replace the topic's `present` schema."""
    checker = _checker_for(schema)
    misfits = [records[index] for index in checker.misfits([record.value for record in records])]
    old = _old_misfits(misfits, schema, present)
    new = [record for index, record in enumerate(misfits) if index not in old]
    examples = []
    for record in (new or misfits)[-EXAMPLES:]:
        violation = checker.explain(record.value or b"")
        assert violation is not None
        key = (
            None if record.key is None else escape_text(record.key[:KEY_BYTES_SHOWN].decode(errors="backslashreplace"))
        )
        examples.append(SchemaMisfit(record.partition, record.offset, violation.field, violation.cause, key))
    return SchemaCheck(name, len(records), len(misfits), tuple(examples), len(old))


def _old_misfits(misfits: Sequence[Record], schema: TopicSchema, present: TopicSchema | None) -> set[int]:
    """Returns the indexes of the misfits that the present schema does not take either."""
    if present is None or not misfits or _ends_trial(schema, present):
        return set()
    try:
        checker = _checker_for(present)
    except (InvalidSchema, ConfigError):  # this client cannot read it, which must not keep it from being replaced
        return set()
    return set(checker.misfits([record.value for record in misfits]))


def _ends_trial(schema: TopicSchema, present: TopicSchema) -> bool:
    """Returns whether a schema that only warned is to refuse. Its misfits are then just what the check is for."""
    if isinstance(present, ProtobufSchema) or present.mode != "warn" or present.encoding != schema.encoding:
        return False
    return parse_document(present.text) == parse_document(schema.text)


def _checker_for(schema: TopicSchema) -> Checker | ProtobufChecker:
    return ProtobufChecker(schema) if isinstance(schema, ProtobufSchema) else checker_of(schema)


async def infer_schema(name: str, encoding: SchemaEncoding) -> dict[str, Any]:
    """See `Admin.infer_schema`."""
    require(encoding in get_args(SchemaEncoding), f"a schema is inferred from 'json' or 'msgpack', not {encoding!r}")
    _, topic = await find_topic(name)
    values = [record.value for record in (await _recent_records(topic)) if record.value is not None]
    if not values:
        raise InvalidSchema(f"topic {name!r} has no values to infer a schema from; write some records first")
    return inference.infer_schema(values, encoding)


class Sample:
    """The records that a schema is tried on: all small records, and the newest large records, at least one."""

    def __init__(self) -> None:
        self._records: dict[tuple[int, int], Record] = {}
        self._large: list[tuple[int, tuple[int, int]]] = []
        """A heap of the large records' timestamps and places."""
        self._large_bytes = 0

    @property
    def records(self) -> list[Record]:
        """The kept records, in the order in which they were added."""
        return list(self._records.values())

    def add(self, record: Record) -> None:
        """Keeps a record, and drops the oldest large records beyond `LARGE_BYTES_MAX`."""
        place = record.partition, record.offset
        self._records[place] = record
        if record.value is None or len(record.value) <= VALUE_BYTES_MAX:
            return
        heapq.heappush(self._large, (record.timestamp, place))
        self._large_bytes += len(record.value)
        while self._large_bytes > LARGE_BYTES_MAX and len(self._large) > 1:
            _, oldest = heapq.heappop(self._large)
            self._large_bytes -= len(self._records.pop(oldest).value)


async def _recent_records(topic: messages.Topic) -> list[Record]:
    """Returns a `Sample` of the last `RECENT_RECORDS` offsets, to which all partitions contribute alike."""
    sample = Sample()
    await sample_records(topic, RECENT_RECORDS, sample.add)
    return sample.records
