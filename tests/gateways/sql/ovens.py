"""The topic that the tests of clients read."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta

from support.patience import PATIENCE

from zbroker import Admin, Producer

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)
READINGS = [
    ("oven-1", NOON, 180.5),
    ("oven-2", NOON + timedelta(minutes=1), 90.25),
    ("oven-1", NOON + timedelta(minutes=2, milliseconds=250), 182.5),
]
COLUMNS = {
    "_key": "text",
    "_timestamp": "timestamp with time zone",
    "_partition": "integer",
    "_offset": "bigint",
    "celsius": "double precision",
    "is_open": "boolean",
    "zones": "json",
}


def write_topic(servers, name, records):
    """Creates a topic that keeps its records, each of which is a key, a time and a value."""
    with Admin(servers, PATIENCE) as admin:
        admin.create_topic(name, retention="forever")
    with Producer(servers, serializer="json") as producer:
        for key, time, value in records:
            producer.send(name, value, key=key, timestamp=round(time.timestamp() * 1000))


def write_ovens(servers):
    rest = {"is_open": False, "zones": [1, 2]}
    write_topic(servers, "ovens", [(key, time, {"celsius": celsius} | rest) for key, time, celsius in READINGS])
