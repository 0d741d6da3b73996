"""Converts what the ways out return to dicts with the attributes of a `Reading`."""

from __future__ import annotations

import base64
import csv
import io
import json
import math
from datetime import UTC, datetime


def from_records(records):
    return [{"key": record.key.decode(), "timestamp": record.timestamp, "value": record.value} for record in records]


def from_content(content):
    """Returns the number and the serial of a decoded value. Text does not pass for a number here."""
    fields = content if isinstance(content, dict) else {"celsius": content}
    number = fields.get("celsius")
    return {"number": None if isinstance(number, str) else _finite(number), "serial": fields.get("serial")}


def from_http(record):
    return {"key": record["key"], "timestamp": record["timestamp"], **from_content(record.get("value"))}


def from_csv(setting, data):
    return from_table(setting, csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline="")))


def from_table(setting, table):
    rows = []
    for columns in table:
        cells = columns | json.loads(columns.get("_misfits") or "{}")
        rows.append(
            {
                "key": cells["_key"],
                "timestamp": _milliseconds(cells["_timestamp"]),
                "number": _finite(cells.get(setting.plant.field)),
                "serial": int(cells["serial"]) if cells.get("serial") else None,
            }
        )
    return rows


def to_bytes(value):
    if isinstance(value, dict):
        return base64.b64decode(value["base64"])
    return None if value is None else value.encode()


def _finite(cell):
    try:
        number = float(cell)
    except (TypeError, ValueError):
        return None
    return number if math.isfinite(number) else None


def _milliseconds(cell):
    moment = datetime.fromisoformat(cell) if isinstance(cell, str) else cell
    return round(moment.replace(tzinfo=moment.tzinfo or UTC).timestamp() * 1000)
