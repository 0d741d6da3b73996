"""Receives a standby's beats in the active server, and tells whether that standby was running at some time.

The beats come several times a second, on a connection of their own. A *gap* is a silence of at least `PAUSE_S`. `wills`
asks before it publishes the will of a relayed client, so that the failure of a standby does not report all its devices
as dead.

A relayed connection also ends when its standby dies, freezes or is cut off. Only beats without a gap, before and after
that end, show that the client itself was the cause.
"""

from __future__ import annotations

from collections.abc import Callable
from math import inf

from zbroker.gateways.mqtt.clock import PAUSE_S, RunClock
from zbroker.gateways.mqtt.interfaces import Socket

BEAT = b"."
BEAT_S = 0.25
SILENCE_MAX_S = 10.0
"""After so long without a beat, either side closes the connection."""

_Question = tuple[float, Callable[[], None]]


class Standby:
    """The receiver of a standby's beats. It answers each."""

    def __init__(self, socket: Socket, clock: RunClock) -> None:
        self._socket = socket
        self._clock = clock
        self._heard_at = clock.now()
        self._gap_at = -inf
        self._new: list[_Question] = []
        self._old: list[_Question] = []
        socket.receiver = self
        socket.write(BEAT)

    @property
    def is_gone(self) -> bool:
        """Whether its beats have ended."""
        return self._clock.now() > self._heard_at + SILENCE_MAX_S

    def confirm(self, since: float, on_confirmed: Callable[[], None]) -> None:
        """Calls a function once the beats are known to have had no gap from the time `since` until now.

        That takes two more beats. If there was a gap, or the beats end, the function is never called.
        """
        if not self.is_gone:
            self._new.append((since, on_confirmed))

    def on_data(self, _data: bytes) -> None:
        """See `Receiver`."""
        now = self._clock.now()
        if now - self._heard_at >= PAUSE_S:
            self._gap_at = now
        self._heard_at = now
        # The first beat after a call of `confirm` may have been sent before the client's connection ended, since the
        # two connections are independent. So the second beat decides.
        answered, self._old, self._new = self._old, self._new, []
        for since, on_confirmed in answered:
            if self._gap_at < since:
                on_confirmed()
        if self._socket.write(BEAT):
            self.on_end()

    def on_end(self) -> None:
        """See `Receiver`."""
        self._socket.close()
        self._heard_at = -inf

    def on_drained(self) -> None:
        """See `Receiver`."""
