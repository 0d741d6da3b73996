"""Versions of windows' results, as a stream app writes them."""

from __future__ import annotations

import json

from support.patience import PATIENCE
from zbroker import Producer
from zbroker.formats.row_versions import key_row, replaces_header

HOUR = 3_600_000
START = 1_772_496_000_000


def replacing(*hours, key="van"):
    """Returns the headers of a result that can be removed, and that removes the results of some hours."""
    return [replaces_header(f"{key}-{hour}".encode() for hour in hours)]


def send_result(servers, topic, hour, value, *, key="van", partition=0, headers=()):
    """Writes a version of the result of a key's hour."""
    encoded = None if value is None else json.dumps(value)
    headers = [("zbroker.row", f"{key}-{hour}"), *headers]
    with Producer(servers) as producer:
        sent = producer.send(topic, encoded, key, headers=headers, timestamp=START + hour * HOUR, partition=partition)
        sent.result(PATIENCE)


def version(key, n, *, hour=0, row=None, replaces=(), kind="keys", **fields):
    """Returns a record of `.to_table()` for `send_all`. With None as `n`, it is a withdrawal."""
    if kind == "keys":
        row = row or key_row(key.encode()).decode()
    row = row or key.encode().hex() + (f"-{hour}" if kind == "windows" else "")
    removed = " ".join([*replaces, row] if n is None else replaces)
    headers = [("zbroker.row", row), ("zbroker.replaces", removed), ("zbroker.table", kind)]
    return update(key, n, hour=hour, headers=headers, **fields)


def update(key, n, *, hour=0, headers=(), partition=0, **fields):
    """Returns a record without a row id for `send_all`."""
    value = None if n is None else json.dumps({"n": n, "zone": key, "hour": hour, **fields})
    return {"value": value, "key": key, "headers": headers, "timestamp": START + hour * HOUR, "partition": partition}


def send_all(servers, topic, *records):
    with Producer(servers) as producer:
        for record in records:
            producer.send(topic, **record).result(PATIENCE)
