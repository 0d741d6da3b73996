"""Compares the numbered records that were sent with what each reader got. Pure: the time is an argument."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple


class Balance(NamedTuple):
    """The faults of all readers together, and the longest time from a record's send to its arrival."""

    missing: int
    doubled: int
    longest_wait_s: float


class Ledger:
    """The sends and arrivals. One thread may send, and each reader may have a thread of its own."""

    def __init__(self, readers: Iterable[str]) -> None:
        self._sent_at: list[float] = []
        self._arrivals: dict[str, list[tuple[int, float]]] = {reader: [] for reader in readers}

    def on_send(self, now: float) -> int:
        """Returns the number of the next record."""
        self._sent_at.append(now)
        return len(self._sent_at) - 1

    def on_arrival(self, reader: str, number: int, now: float) -> None:
        """Notes that a reader got a record."""
        self._arrivals[reader].append((number, now))

    def balance(self, since: float) -> Balance:
        """Returns the faults among all records, and the longest wait of the records that were sent since a time."""
        arrivals = [(reader, *arrival) for reader, each in self._arrivals.items() for arrival in each.copy()]
        distinct = {(reader, number) for reader, number, _ in arrivals}
        waits = [at - self._sent_at[number] for _, number, at in arrivals if self._sent_at[number] >= since]
        expected = len(self._sent_at) * len(self._arrivals)
        return Balance(expected - len(distinct), len(arrivals) - len(distinct), max(waits, default=0.0))
