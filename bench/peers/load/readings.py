"""What the load generators of the scenario `send` share: the readings, the laps and the check."""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Iterable
from typing import Any

from bench.harness import load

_NOW = time.time_ns() // 1_000_000
READINGS = [
    (f"oven-{n % 50}", {"number": n, "celsius": 180 + n / 8, "humidity": 40 + n % 200 / 10, "ok": True}, _NOW - n)
    for n in reversed(range(4096))
]
"""The key, the value and the timestamp of each reading."""


def measure(
    args: load.LoadArgs,
    send_all: Callable[[], Any],
    flush: Callable[[], Any],
    read_from: Callable[[int], Iterable[tuple[bytes, bytes]]],
) -> dict[str, Any]:
    """Sends the readings again and again, checks the end of the topic, and returns the last lap.

    Args:
        read_from: returns the keys and the values from an offset to the topic's end.
    """
    laps, total, cpu_ns = load.Laps(args), 0, 0
    for seconds in laps:
        cpu_before = time.process_time_ns()
        records = load.repeated(seconds, send_all) * len(READINGS)
        flush()
        laps.done(records)
        cpu_ns = time.process_time_ns() - cpu_before
        total += records
    stored = [(key.decode(), json.loads(value)) for key, value in read_from(total - len(READINGS))]
    if stored != [(key, value) for key, value, _ in READINGS]:
        raise ValueError(f"the last of {total} readings are not at their offsets")
    return laps.result | {"cpu_ns": cpu_ns}
