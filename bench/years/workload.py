"""The readings and a view's rows, and how they get into a topic. A restore is much faster than producers."""

from __future__ import annotations

import itertools
import random
import uuid
from collections.abc import Iterable, Iterator
from datetime import UTC, datetime
from typing import NamedTuple

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.records import Record
from zbroker.formats.row_versions import ROW_HEADER, key_row
from zbroker.protocol.batch import Headers, encode_batch, stamped
from zbroker.shared.topics import HOUR

SENSORS = 200
PARTITIONS = 4
SPACING_MS = 3000
RESTORED_BYTES = 1 << 19

KEYS = [b"sensor-%d" % sensor for sensor in range(SENSORS)]
_CHANCE = random.Random(0)
MEASURED = [(_CHANCE.randrange(17_000, 19_000) / 100, _CHANCE.randrange(300, 700) / 10) for _ in range(65_521)]
"""Degrees and humidities. A shorter pattern would compress too well."""
VALUES = [b'{"celsius":%.2f,"state":"baking","air":{"humidity":%.1f}}' % pair for pair in MEASURED]

Entry = tuple[int, bytes, bytes, Headers]
"""A record's timestamp, key, value and headers."""


class Readings(NamedTuple):
    """A topic in which the sensors take turns. Each sensor has its partition."""

    topic: str
    records: int
    end_ms: int

    @property
    def first_ms(self) -> int:
        """The time of the first reading."""
        return self.end_ms - self.records * SPACING_MS

    def of_partition(self, partition: int) -> Iterator[Entry]:
        """Yields a partition's records."""
        first = self.first_ms
        for number in range(partition, self.records, PARTITIONS):
            yield first + number * SPACING_MS, KEYS[number % SENSORS], VALUES[number % len(VALUES)], ()

    def as_table(self) -> Iterator[bytes]:
        """Yields the input of PostgreSQL's COPY: each reading's key, time in ms, degrees and humidity."""
        first = self.first_ms
        texts = [b"%.2f\t%.1f" % pair for pair in MEASURED]
        for start in range(0, self.records, 100_000):
            numbers = range(self.records)[start : start + 100_000]
            yield b"".join(
                b"%s\t%d\t%s\n" % (KEYS[at % SENSORS], first + at * SPACING_MS, texts[at % len(texts)])
                for at in numbers
            )


def hourly_rows(model: Record, hours: int) -> Iterator[Entry]:
    """Yields each sensor's rows of the hours before a view's real row, which is of the first sensor's first reading."""
    assert model.key is not None
    assert model.value is not None
    others = tuple(header for header in model.headers if header[0] != ROW_HEADER)
    means = itertools.cycle(b"%r" % (degrees + humidity / 7) for degrees, humidity in MEASURED)
    for timestamp in range(model.timestamp - hours * HOUR, model.timestamp, HOUR):
        texts = _hour_text(model.timestamp), _hour_text(timestamp)
        key, value = model.key.replace(*texts), model.value.replace(*texts).replace(b"%g" % MEASURED[0][0], b"MEAN")
        for sensor in KEYS:
            own_key = key.replace(KEYS[0], sensor)
            own_value = value.replace(KEYS[0], sensor).replace(b"MEAN", next(means))
            yield timestamp, own_key, own_value, ((ROW_HEADER, key_row(own_key)), *others)


def restore(client: BatchClient, name: str, partitions: list[Iterable[Entry]], at_once: int, **settings: str) -> None:
    """Creates a topic whose batches have so many records each."""
    topic = client.begin_restore(name, {"partitions": len(partitions), **settings}, uuid.uuid4().hex)
    for number, entries in enumerate(partitions):
        end = 0
        piece = bytearray()
        for batch in _batches(iter(entries), at_once):
            piece += batch
            if len(piece) >= RESTORED_BYTES:
                end = client.restore(topic, number, bytes(piece), end)
                piece.clear()
        if piece:
            client.restore(topic, number, bytes(piece), end)
    client.end_restore(topic, {})


def _batches(entries: Iterator[Entry], at_once: int) -> Iterator[bytearray | memoryview]:
    offset = 0
    while some := list(itertools.islice(entries, at_once)):
        first, last = some[0][0], some[-1][0]
        records = [(timestamp - first, key, value, headers) for timestamp, key, value, headers in some]
        yield stamped(encode_batch(records, base_timestamp=first, max_timestamp=last), offset, last, 0, 0, 0)[0]
        offset += len(some)


def _hour_text(timestamp: int) -> bytes:
    return datetime.fromtimestamp(timestamp / 1000, UTC).strftime("%Y-%m-%d %H").encode()
