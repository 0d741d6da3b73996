"""Measures the time during which the server has really run, without the times in which its process was frozen.

Keep-alives, wills and sessions expire by this clock. By an ordinary clock, a server that wakes from a freeze would take
all its clients for silent. The clock never goes back.

It also keeps the server's *lease*: the time until which the group of servers cannot have chosen another one.
"""

from __future__ import annotations

from math import inf

from zbroker.gateways.mqtt.interfaces import Host

TICK_S = 0.1
PAUSE_S = 1.0
"""A longer time between two ticks is a pause of the process, and counts only as this much."""
AFTERMATH_S = 2.0
"""For so long after a pause or a stall, a connection may still end because of it."""


class RunClock:
    """Seconds since the server's start, without its pauses. Its owner calls `on_tick` every `TICK_S`."""

    def __init__(self, host: Host) -> None:
        self._host = host
        self._ticked_at = host.clock()
        self._run = 0.0
        self._paused_at = -inf
        self._lease_end = -inf

    def now(self) -> float:
        """Returns the time."""
        return self._run + min(self._host.clock() - self._ticked_at, PAUSE_S)

    def was_paused(self) -> bool:
        """Returns whether the process has just come out of a pause, or has just missed the cluster."""
        return self._host.clock() - self._ticked_at > PAUSE_S or self._run < self._paused_at + AFTERMATH_S

    def has_lease(self) -> bool:
        """Returns whether it is certain that no other server has been chosen."""
        return self._host.clock() < self._lease_end

    def renew_lease(self, end: float) -> None:
        """Notes until when the group keeps this server, by the host's clock: pauses count."""
        self._lease_end = end

    def on_silence(self) -> None:
        """Notes that the cluster does not answer. The same fault may keep clients from reaching this server."""
        self._paused_at = self._run

    def on_tick(self) -> None:
        """Notes that the process runs."""
        now = self._host.clock()
        self._run += min(now - self._ticked_at, PAUSE_S)
        if now - self._ticked_at > PAUSE_S:
            self._paused_at = self._run
        self._ticked_at = now
