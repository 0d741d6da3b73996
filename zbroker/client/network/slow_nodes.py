"""Decides which nodes are slow and not dead, so that a client waits longer for their answers.

A timeout closes the connection, and the node's answers are lost with it. Without a longer wait, a client would never
get an answer that takes a busy node longer than the timeout.

A node is *late* if a request to it was overdue, and the node is heard again after at least `SILENCE_MIN`. A node that
is late twice within `SLOW_FOR` is *slow* for that long, and its requests get `ALLOWANCE` more seconds.
"""

from __future__ import annotations

from math import inf

from zbroker.base.units import Address

ALLOWANCE = 10.0
"""Seconds that a slow node has beyond a request's timeout."""
SILENCE_MIN = 0.5
"""Seconds for which a late node stays silent after a timeout. If it is heard sooner, only that answer was missing."""
SLOW_FOR = 30.0
"""Seconds for which a node counts as slow, once it has been late twice within that time."""


class SlowNodes:
    """The nodes that were heard again after a request to them was overdue."""

    def __init__(self) -> None:
        self._overdue_at: dict[Address, float] = {}
        self._late_at: dict[Address, float] = {}
        self._slow_until: dict[Address, float] = {}

    def allowance(self, address: Address, now: float) -> float:
        """Returns how many seconds longer a node's answers are waited for."""
        return ALLOWANCE if now < self._slow_until.get(address, -inf) else 0.0

    def on_overdue(self, address: Address, now: float) -> None:
        """Notes that a node has not answered a request in time."""
        self._overdue_at.setdefault(address, now)

    def on_heard(self, address: Address, now: float) -> None:
        """Notes that a node is alive."""
        overdue_at = self._overdue_at.pop(address, now)
        if now - overdue_at < SILENCE_MIN:
            return
        if now < self._late_at.get(address, -inf) + SLOW_FOR:
            self._slow_until[address] = now + SLOW_FOR
        self._late_at[address] = now

    def forget(self, address: Address) -> None:
        """Forgets a node whose connection has broken: its next process may be fast."""
        self._overdue_at.pop(address, None)
        self._late_at.pop(address, None)
        self._slow_until.pop(address, None)
