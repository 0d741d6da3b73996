"""Versions of windows' results, as a stream app writes them."""

from __future__ import annotations

import json

from support.patience import PATIENCE
from zbroker import Producer
from zbroker.formats.row_versions import replaces_header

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
