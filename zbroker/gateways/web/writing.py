"""Parses the records that a client posts, writes them, and returns an outcome for each.

An outcome is a partition and an offset, or an error, so one malformed record does not fail the others. The requests of
one user share a producer, so records that come together travel in one batch. Writes with an `Idempotency-Key`
(`is_keyed`) share a second one, which keeps trying for longer. A *misfit* here is a record that the topic's schema has
refused.
"""

from __future__ import annotations

import re
from functools import lru_cache, partial
from itertools import chain
from typing import Any, NamedTuple

import msgspec

from zbroker.client.aio.producer import AsyncDelivery, AsyncProducer
from zbroker.client.logger import log
from zbroker.client.records import RecordMetadata
from zbroker.errors import (
    ClientClosed,
    ClusterMismatch,
    InternalError,
    InvalidRequest,
    KeyRefused,
    MessageTooLarge,
    Overloaded,
    ZBrokerError,
)
from zbroker.formats.record_format import BOM, InputRecord
from zbroker.formats.text_input import JsonReader
from zbroker.formats.values import UNREADABLE
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.web import misfits
from zbroker.gateways.web.bodies import BODY_BYTES_MAX
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import RECORDS_MAX
from zbroker.gateways.web.problems import problem_of
from zbroker.protocol.messages import TopicSchema
from zbroker.shared.schemas.encodings import warning_for_text


class PartitionOffset(NamedTuple):
    """Where a record is stored."""

    partition: int
    offset: int


Outcome = PartitionOffset | ZBrokerError

WRITES_MAX = 1000
"""Requests of one user that wait for their records to be committed, as they do above the user's rate."""
PARSED_BYTES = 64 << 10
"""How much of a body is parsed in one piece, so that other requests are served in between."""
INLINE_BYTES = 4 << 10
"""A body up to this size is parsed in less time than it takes to hand it to a thread."""

_BINARY_TYPE = re.compile("msgpack|messagepack|octet-stream", re.IGNORECASE)


async def write(
    login: Login, topic: str, records: list[InputRecord | ZBrokerError], *, is_keyed: bool
) -> list[Outcome]:
    """Sends records in their order, and returns each one's outcome. An error in place of a record is its outcome."""
    if login.writes >= WRITES_MAX:
        raise Overloaded(f"{WRITES_MAX} writes of this user are waiting for the cluster or for the user's rate")
    login.writes += 1
    try:
        await login.wait_if_away()
        await login.check_exists(topic)
        producer = await login.producer(is_keyed=is_keyed)
        deliveries = [await _send(login, producer, topic, record) for record in records]
        outcomes = [await _outcome_of(login, delivery) for delivery in deliveries]
        await _explain_misfits(login, topic, records, outcomes)
        return outcomes
    finally:
        login.writes -= 1


async def _explain_misfits(
    login: Login, topic: str, records: list[InputRecord | ZBrokerError], outcomes: list[Outcome]
) -> None:
    """Replaces the errors of the misfits that the node has not explained."""
    values = {
        index: record.value or b""
        for index, record in enumerate(records)
        if isinstance(record, InputRecord) and misfits.is_unexplained(outcomes[index])
    }
    if not values:
        return
    errors = await misfits.explain(login, topic, list(values.values()))
    for index, error in zip(values, errors, strict=True):
        outcomes[index] = error


async def _send(
    login: Login, producer: AsyncProducer, topic: str, record: InputRecord | ZBrokerError
) -> AsyncDelivery | ZBrokerError:
    if isinstance(record, ZBrokerError):
        return record
    try:
        return await producer.send(
            topic,
            record.value,
            record.key,
            partition=record.partition,
            timestamp=record.timestamp,
            headers=record.headers,
        )
    except ZBrokerError as error:
        return _noted(login, error)


async def _outcome_of(login: Login, delivery: AsyncDelivery | ZBrokerError) -> Outcome:
    if isinstance(delivery, ZBrokerError):
        return delivery
    try:
        metadata: RecordMetadata = await delivery
    except ZBrokerError as error:
        return _noted(login, error)
    return PartitionOffset(metadata.partition, metadata.offset)


def _noted(login: Login, error: ZBrokerError) -> ZBrokerError:
    """Ends the login if its producer may have ended with an error, and returns that error."""
    if isinstance(error, KeyRefused | ClusterMismatch | ClientClosed | InternalError):
        login.end(type(error)(error.message))
    return error


async def parse_records(body: bytes, schema: TopicSchema | None = None) -> list[InputRecord | ZBrokerError]:
    """Returns the records of JSON Lines, a JSON list or a page, with an error in place of each that is malformed."""
    if b'"records"' in body:
        body = await aside(partial(_without_page, body))
    reader = JsonReader(BODY_BYTES_MAX, schema, "without /records, the whole body is a record's value")
    records: list[InputRecord | ZBrokerError] = []

    def parse(chunk: bytes) -> None:
        try:
            for line, record in reader.feed(chunk):
                if len(records) == RECORDS_MAX:
                    raise MessageTooLarge(f"a request has at most {RECORDS_MAX:,} records; none of these was stored")
                records.append(InvalidRequest(f"line {line}: {record}") if isinstance(record, str) else record)
        except ValueError as error:
            raise InvalidRequest(f"the body cannot be read: {error}") from None

    chunks = (body[at : at + PARSED_BYTES] for at in range(0, len(body), PARSED_BYTES))
    for chunk in chain(chunks, [b""]):
        if len(body) <= INLINE_BYTES:
            parse(chunk)
        else:
            await aside(partial(parse, chunk))
    return records


class _Page(msgspec.Struct, forbid_unknown_fields=True):
    records: msgspec.Raw
    gaps: msgspec.Raw = msgspec.Raw()
    next: str = ""
    more: bool = False


def _without_page(body: bytes) -> bytes:
    """Returns the list of records if a body is a page, and else the body."""
    try:
        return bytes(msgspec.json.decode(body.removeprefix(BOM), type=_Page).records)
    except UNREADABLE:
        return body


def warning_for_body(login: Login, topic: str, body: bytes | None, content_type: str) -> str:
    """Returns a warning if a body that is not declared as binary is read as another number than its text."""
    found = login.topics.get(topic)
    warning = warning_for_text(body, None if found is None else found.schema)
    return warning if warning and not _BINARY_TYPE.search(content_type) else ""


def report(topic: str, outcome: Outcome, warning: str) -> dict[str, Any]:
    """Returns an outcome as an answer has it. A warning is also logged, because few devices read their answers."""
    if isinstance(outcome, ZBrokerError):
        return {"error": problem_of(outcome)}
    place: dict[str, Any] = {"partition": outcome.partition, "offset": outcome.offset}
    if warning:
        _log_once(topic, warning)
        place["warning"] = warning
    return place


@lru_cache(1000)
def _log_once(topic: str, warning: str) -> None:
    log.warning("a value was posted to topic %r as text, but %s", topic, warning)
