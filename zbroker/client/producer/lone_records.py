"""Predicts whether a record stays alone, so that a producer with the default linger can send it at once.

A batch usually *lingers* a few milliseconds for further records. That only adds latency for a program that sends one
record now and then. But if the first record of a *burst* (several records within one linger) leaves at once, it costs
the node a second flush.

An idle producer cannot see a burst coming, so it goes by its past. Each batch that begins outside a linger earns 1
credit, each burst costs `BURST_COST`, and a record leaves at once while the credit is positive. So a burst has to be
paid for by about ten lone records, and wrong predictions add at most about one flush to ten.
"""

from __future__ import annotations

from math import inf

BURST_COST = 11
"""The credit of a burst's own first record, and of ten lone records."""
CREDIT_MAX = 2 * BURST_COST
"""Two records that meet by chance do not make the next records linger."""
CREDIT_MIN = 1 - BURST_COST


class LoneRecords:
    """The history of one producer's records, over all its partitions, since they share the node's flushes."""

    def __init__(self, linger: float) -> None:
        self._linger = linger
        self._linger_end = -inf
        self._credit = 0

    def on_batch(self, now: float) -> bool:
        """Notes that a record begins a batch. Returns whether no other record is expected within the linger."""
        if now < self._linger_end:
            self.on_burst()
            return False
        self._linger_end = now + self._linger
        self._credit = min(self._credit + 1, CREDIT_MAX)
        return self._credit > 0

    def on_burst(self) -> None:
        """Notes that records have shared a linger, or could have shared it."""
        self._credit = max(self._credit - BURST_COST, CREDIT_MIN)

    def on_wait(self) -> None:
        """Notes that the program waits for its records. That ends any linger, so the next record is not their burst."""
        self._linger_end = -inf
