"""The records that every engine gets, and the check of its results. Uses the standard library alone.

Order number n has the key n modulo `keys`, and is n milliseconds younger than the first. There are three jobs:

- `filter` drops the orders without an amount, which is one in eleven, and turns the amount into cents.
- `window` counts and adds up each key's orders in tumbling windows, and gives one result when a window closes.
- `count` counts each key's orders, and gives a result for each.
"""

from __future__ import annotations

import json
from array import array
from collections.abc import Iterable
from typing import Any, NamedTuple

from bench.harness.worker import BenchError

KEYS = 10_000
WINDOW = 100_000
"""The length of a window in milliseconds, and so in records."""
NOTE = "two boxes to the north gate, ring twice, leave with the porter"
ORDER = b'{"id":%d,"user":"%s","amount":%d,"note":"' + NOTE.encode() + b'"}'
AMOUNTS = 11


class Workload(NamedTuple):
    """A job and its input. `epoch` is the first order's timestamp, at which a window starts."""

    job: str
    records: int
    keys: int = KEYS
    epoch: int = 0

    @property
    def sent(self) -> int:
        """The number of records in the input. Some more follow the last window, and close it."""
        return self.records + KEYS * (self.job == "window")

    @property
    def results(self) -> int:
        """The number of results."""
        if self.job == "window":
            return self.records // WINDOW * min(self.keys, WINDOW)
        return self.records - len(range(0, self.records, AMOUNTS)) * (self.job == "filter")

    def order(self, number: int) -> tuple[bytes, bytes, int]:
        """An order's key, value and timestamp."""
        key = b"u%d" % (number % self.keys)
        return key, ORDER % (number, key, number % AMOUNTS), self.epoch + number

    def check(self, results: Iterable[tuple[bytes, bytes]]) -> None:
        """Raises `BenchError` unless these keys and values are all results, each once, and in order for each key."""
        next_order, found = array("l", range(self.keys)), 0
        for key, value in results:
            user = int(key[1:])
            expected, next_order[user] = self._next_result(next_order[user])
            if expected is None or json.loads(value.decode()) != expected:
                raise BenchError(f"key {key.decode()}: found {value.decode()}, expected {expected or 'nothing more'}")
            found += 1
        if found != self.results:
            raise BenchError(f"found {found:,} results, expected {self.results:,}")

    def _next_result(self, number: int) -> tuple[dict[str, Any] | None, int]:
        """The first result of a key's orders from this one on, and the key's first order after that result."""
        while self.job == "filter" and number % AMOUNTS == 0 and number < self.records:
            number += self.keys
        if number >= self.records:
            return None, number
        if self.job == "filter":
            return {"id": number, "cents": number % AMOUNTS * 100, "note": NOTE}, number + self.keys
        if self.job == "count":
            return {"n": number // self.keys + 1}, number + self.keys
        start = number - number % WINDOW
        orders = range(number, start + WINDOW, self.keys)
        bounds = {"start": self.epoch + start, "end": self.epoch + start + WINDOW}
        return {"n": len(orders), "total": sum(n % AMOUNTS for n in orders), **bounds}, orders[-1] + self.keys
