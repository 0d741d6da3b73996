"""A record as JSON, without a loss: what `consume --json` and the console's export write. Pure."""

from __future__ import annotations

import msgspec

from zbroker.client.records import Record


class Base64Bytes(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """Bytes that are not UTF-8, as `{"base64": …}`."""

    base64: bytes


Text = str | Base64Bytes | None


class OutputRecord(msgspec.Struct):
    """A line that `consume --json` writes."""

    topic: str
    partition: int
    offset: int
    timestamp: int
    key: Text
    value: Text
    headers: list[tuple[str, Text]]


def record_to_json(record: Record) -> OutputRecord:
    """A record as `consume --json` writes it."""
    return OutputRecord(
        record.topic,
        record.partition,
        record.offset,
        record.timestamp,
        to_text(record.key),
        to_text(record.value),
        [(name, to_text(value)) for name, value in record.headers],
    )


def to_text(data: bytes | None) -> Text:
    """A key or a value as it is written in JSON."""
    if data is None:
        return None
    try:
        return data.decode()
    except UnicodeDecodeError:
        return Base64Bytes(data)
