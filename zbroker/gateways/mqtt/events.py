"""The server's log and counters. No client can flood the log.

A device that is refused may try again many times a second, and thousands may do so at once. So in each `PERIOD_S`, a
kind of event is logged once for each *subject*, such as a client or an MQTT topic, and for at most `LINES_MAX`
subjects. The counters, which become the server's metrics, also count what is not logged.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable
from functools import partial
from typing import Literal

from zbroker.base.log_limits import LogLimiter
from zbroker.gateways.mqtt.interfaces import Host, Level
from zbroker.gateways.mqtt.wire.reasons import Reason, Refusal

PERIOD_S = 60.0
LINES_MAX = 20
"""Of one event and level in one period."""
_ORDINARY_REFUSALS = (Reason.UNAVAILABLE, Reason.KEEP_ALIVE_TIMEOUT)
"""A client has come during a fail-over, or has lost its network while it connected. A lasting outage is a finding."""

DropCause = Literal[
    "forbidden",
    "slow_client",
    "too_large",
    "expired",
    "deleted",
    "not_retained",
    "schema",
    "misrouted",
    "given_up",
    "stale",
]


class Events:
    """Logs each event at most once a period for each subject, and counts messages and connections."""

    def __init__(self, host: Host) -> None:
        self.received = 0
        self.delivered = 0
        self.dropped: Counter[str] = Counter()
        self.refused: Counter[str] = Counter()
        self.given_up: Counter[str] = Counter()
        self._host = host
        self._limiters: dict[tuple[str, Level], LogLimiter] = defaultdict(partial(LogLimiter, PERIOD_S, LINES_MAX))

    def log(self, event: str, subject: Hashable, sentence: str, level: Level = "warning") -> None:
        """Logs a sentence, unless the event was logged lately for this subject, or for many subjects."""
        limiter = self._limiters[event, level]
        now = self._host.clock()
        if not limiter.is_repeat(subject, now) and limiter.admits(subject, now):
            self._host.log(level, event, sentence)

    def on_dropped(self, cause: DropCause, subject: Hashable, sentence: str, count: int = 1) -> None:
        """Counts and logs messages that were not stored, not retained or not delivered."""
        self.dropped[cause] += count
        level: Level = "info" if cause == "stale" else "warning"  # a stale message was never acknowledged
        self.log("forbidden" if cause == "forbidden" else f"mqtt_{cause}", subject, sentence, level)

    def on_given_up(
        self, kind: Literal["session", "retained"], subject: Hashable, sentence: str, messages: int
    ) -> None:
        """Counts and logs a session or a retained message that has made room at a limit, with so many messages."""
        self.given_up[kind] += 1
        self.on_dropped("given_up", (kind, subject), sentence, messages)

    def on_refused(self, client: str, refusal: Refusal, *, was_accepted: bool = False) -> None:
        """Counts and logs a connection that the server refuses, or closes for a fault."""
        self.refused[refusal.reason.name.lower()] += 1
        event, what = ("mqtt_closed", "disconnected") if was_accepted else ("refused", "refused an MQTT client at")
        level: Level = "info" if refusal.reason in _ORDINARY_REFUSALS else "warning"
        self.log(event, (client, refusal.reason), f"{what} {client}: {refusal}", level)

    def log_left_out(self) -> None:
        """Logs how many lines were left out for the number of their subjects. Call it every `PERIOD_S`."""
        for (event, level), limiter in self._limiters.items():
            if count := limiter.take_left_out():
                self._host.log(level, event, f"the MQTT server has left out {count:,} more lines of the kind {event}")


def shown(text: bytes) -> str:
    """Returns a client's string for the log."""
    return repr(text[:200].decode(errors="replace"))
