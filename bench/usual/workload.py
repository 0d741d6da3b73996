"""The readings that all systems write and read, their timing and their check. Uses the standard library alone."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from typing import Any

from bench.harness.load import LoadArgs

Readings = Sequence[dict[str, Any]]
CHUNK = 500
DOOR_EVERY = 7
HEADERS = [("unit", b"celsius")]


def reading(number: int) -> dict[str, Any]:
    """Returns the reading with this number."""
    celsius = (15_000 + number * 41 % 9_001) / 100
    return {"n": number, "sensor": f"oven-{number % 20}", "celsius": celsius, "door": number % DOOR_EVERY == 0}


def timed_write(args: LoadArgs, send: Callable[[Readings], Any], flush: Callable[[], Any]) -> dict[str, Any]:
    """Sends `count` readings, or as many as `seconds` allow, and returns their number and rate.

    The first chunk warms up, and is not timed.
    """
    readings = [reading(number) for number in range(args.count)]
    send(readings[:CHUNK])
    flush()
    sent, start = CHUNK, time.monotonic()
    while sent < len(readings) and time.monotonic() - start < args.seconds:
        chunk = readings[sent : sent + CHUNK]
        send(chunk)
        sent += len(chunk)
    flush()
    return {"records": sent, "rate": (sent - CHUNK) / (time.monotonic() - start)}


def timed_read(args: LoadArgs, read_numbers: Callable[[], Sequence[int]]) -> dict[str, Any]:
    """Returns the rate of a function that reads `count` readings, and checks their numbers."""
    start = time.monotonic()
    numbers = read_numbers()
    seconds = time.monotonic() - start
    check(numbers, range(args.count))
    return {"rate": args.count / seconds}


def check(found: Sequence[Any], expected: Sequence[Any]) -> None:
    """Raises `ValueError` if a record is lost, doubled, changed or out of order."""
    if list(found) != list(expected):
        raise ValueError(f"the {len(found):,} records that arrived differ from the {len(expected):,} that were sent")
