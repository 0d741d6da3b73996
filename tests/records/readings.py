"""Generates the records of an untidy plant, each with its meaning. Nothing here uses zbroker."""

from __future__ import annotations

import json
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from random import Random

import msgpack

MINUTE = 60_000
HOUR = 60 * MINUTE
SUMMER_TIME_CHANGES = (1_743_296_400_000, 1_761_440_400_000)
"""In Europe, in 2025."""
WRONG_TIMES = (86_400_000 * 40, 2_085_978_496_000)
"""A device that has been up for 40 days without a clock, and the overflow of NTP's time in 2036."""
DEVICES = ("oven", "Oven", "hall.1", "Kühlraum", "<b>x", "select", "007", 'a,"b";c', "a b&c=d")
TOPICS = ("readings", "hall.1", "Hall-1", "order")
PICTURE = b"\xff\xd8\xff\xe0\x00\x10JFIF\x00\r\n" + bytes(range(256))
WITHOUT_NUMBER = (None, b"", b"online", b"21,5 \xb0C", b'{"celsius": 2', PICTURE, b"null", b"[1, 2]")


@dataclass
class Reading:
    """A record with a unique key. `number` is its measurement, and `serial` an integer that a double would round."""

    key: str
    timestamp: int
    value: bytes | None
    number: float | None = None
    serial: int | None = None
    is_history: bool = False

    @property
    def payload(self):
        """The value in a protocol that has no tombstones."""
        return self.value or b""


@dataclass
class Plant:
    """One topic's records. `field` has their numbers."""

    topic: str
    partitions: int
    field: str
    msgpack_schema: dict | None
    has_bad_batch: bool
    readings: list[Reading]
    period: range
    zone: timezone

    def format_time(self, timestamp):
        moment = datetime.fromtimestamp(0, UTC) + timedelta(milliseconds=timestamp)
        return moment.astimezone(self.zone).isoformat()


def generate(seed):
    """Returns a plant. Any 24 consecutive seeds have all combinations of shape, encoding and bad batch."""
    random = Random(seed)
    is_plain = seed % 2 == 1
    is_msgpack = seed % 8 in (1, 2)
    middle = random.choice(SUMMER_TIME_CHANGES)
    period = range(middle - random.randrange(1, HOUR), middle + random.randrange(1, HOUR))
    readings = []
    for index, timestamp in enumerate(_timestamps(random, period)):
        make = _msgpack_value if is_msgpack else _text_value
        readings.append(Reading(f"{random.choice(DEVICES)}-{index}", timestamp, *make(random, is_plain)))
    number = {"type": "number"}
    schema = number if is_plain else {"type": "object", "properties": {"celsius": number}}
    return Plant(
        topic=f"{random.choice(TOPICS)}.{seed}",
        partitions=random.choice((1, 3)),
        field="_value" if is_plain else "celsius",
        msgpack_schema=schema if is_msgpack else None,
        has_bad_batch=seed % 3 == 0,
        readings=readings,
        period=period,
        zone=timezone(timedelta(minutes=random.choice((0, 60, 330, -210)))),
    )


def _timestamps(random, period):
    """Returns rising times around a period, with its edges, wrong clocks and late uploads among them."""
    count = random.choice((80, 80, 80, 500))
    times = sorted(random.randrange(period.start - HOUR, period.stop + HOUR) for _ in range(count))
    edges = (period.start - 1, period.start, period.stop - 1, period.stop)
    for timestamp in (*edges, *WRONG_TIMES, *WRONG_TIMES, *random.sample(times, 8)):
        times.insert(random.randrange(len(times)), timestamp)
    return times


def _number(random):
    # From 48 to 57, an integer in MessagePack is also a digit in JSON. Quarters have exact sums.
    return random.choice((random.randrange(48, 58), random.randrange(-80, 800) / 4, random.randrange(10, 200)))


def _msgpack_value(random, is_plain):
    number = _number(random)
    if random.random() < 0.05:
        return (None,)
    return msgpack.packb(number if is_plain else {"celsius": number}), number


def _text_value(random, is_plain):
    """Returns a value, and its number and serial if it has any."""
    if random.random() < 0.15:
        return (random.choice(WITHOUT_NUMBER),)
    number = _number(random)
    text = json.dumps(number).encode()
    if random.random() < 0.1:
        number = None
        text = random.choice((b"nan", b"ovf", b"NaN", b'"n/a"'))
    if is_plain:
        ends = (b"", b"", b"\r\n", b"\0") if isinstance(number, float) else (b"", b"\n")
        return text + random.choice(ends), number
    serial = 2**53 + 1 + 2 * random.randrange(10**9)
    if number is not None and random.random() < 0.1:
        return msgpack.packb({"celsius": number, "serial": serial}), number, serial
    other = random.choice(
        (b'"unit": "\xb0C"', b'"humidity": nan', b'"order": "0042"', b'"fan": {"rpm": 900}', b'"note": "nan, ovf"')
    )
    value = b'{"celsius": %b, "serial": %d, %b}' % (text, serial, other)
    return random.choice((value, value, value + b"\0", value + b"\r\n", b"\xef\xbb\xbf" + value)), number, serial
