"""Reads and builds the headers by which a copied record names its original, and the originals of that. Pure.

A *label* is `TOPIC_ID/PARTITION/OFFSET`, with the id of the topic in which the record was first written. So a label
stays valid when its topic is restored under a new id. By the labels, a bridge finds where to go on after a restart,
which copies an erasure concerns, and which records have been copied in a circle.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from zbroker.client.records import Headers, Record

SOURCE_HEADER = "zbroker.source"
VIA_HEADER = "zbroker.via"
"""A copy of a copy has the earlier labels in headers of this name, the oldest first."""
_LABEL = re.compile(rb"([0-9a-f]{32})/([0-9]{1,10})/([0-9]{1,18})")


class Label(NamedTuple):
    """The place of an original."""

    topic_id: str
    partition: int
    offset: int


def label_prefix(topic_id: str, partition: int) -> bytes:
    """Returns a label without its offset."""
    return f"{topic_id}/{partition}/".encode()


def inherited_headers(record: Record) -> Headers:
    """Returns the headers that a record's copy has before its own label."""
    kept = [header for header in record.headers if header[0] != SOURCE_HEADER]
    earlier = [(VIA_HEADER, value) for name, value in record.headers if name == SOURCE_HEADER and _parse(value)]
    return (*kept, *earlier)


def source_label(record: Record) -> Label | None:
    """Returns the label of a copy's original, or None for a record that is no copy."""
    return _parse(dict(record.headers).get(SOURCE_HEADER))


def original_label(record: Record) -> Label | None:
    """Returns the label of a copy's original, also if a retry has delivered the copy out of order."""
    return source_label(record) or next(labels(record), None)


def labels(record: Record) -> Iterator[Label]:
    """Yields the labels of all topics that a record has come through, the latest first."""
    for name, value in reversed(record.headers):
        if name in (SOURCE_HEADER, VIA_HEADER) and (label := _parse(value)):
            yield label


def _parse(value: bytes | None) -> Label | None:
    found = _LABEL.fullmatch(value or b"")
    if found is None:
        return None
    return Label(found[1].decode(), int(found[2]), int(found[3]))
