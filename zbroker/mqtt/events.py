"""The server's log and counters. No client can flood the log."""

from __future__ import annotations

from collections import Counter
from typing import Literal

from zbroker.mqtt.interfaces import Host, Level
from zbroker.mqtt.wire.reasons import Refusal

PERIOD_S = 60.0
LINES_MAX = 20
"""Of one event in one period."""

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
        self._period_end = host.clock() + PERIOD_S
        self._subjects: dict[str, set[object]] = {}
        self._left_out: Counter[str] = Counter()

    def log(self, event: str, subject: object, sentence: str, level: Level = "warning") -> None:
        """Logs a sentence, unless the event was logged lately for this subject, or for many subjects."""
        subjects = self._subjects.setdefault(event, set())
        if subject in subjects:
            return
        if len(subjects) >= LINES_MAX:
            self._left_out[event] += 1
            return
        subjects.add(subject)
        self._host.log(level, event, sentence)

    def on_dropped(self, cause: DropCause, subject: object, sentence: str, count: int = 1) -> None:
        """Counts and logs messages that were not stored, not retained or not delivered."""
        self.dropped[cause] += count
        self.log("forbidden" if cause == "forbidden" else f"mqtt_{cause}", subject, sentence)

    def on_given_up(self, kind: Literal["session", "retained"], subject: object, sentence: str, messages: int) -> None:
        """Counts and logs a session or a retained message that has made room at a limit, with so many messages."""
        self.given_up[kind] += 1
        self.on_dropped("given_up", (kind, subject), sentence, messages)

    def on_refused(self, client: str, refusal: Refusal, *, was_accepted: bool = False) -> None:
        """Counts and logs a connection that the server refuses, or closes for a fault."""
        self.refused[refusal.reason.name.lower()] += 1
        event, what = ("mqtt_closed", "disconnected") if was_accepted else ("refused", "refused an MQTT client at")
        self.log(event, (client, refusal.reason), f"{what} {client}: {refusal}")

    def on_tick(self) -> None:
        """Begins the next period when it is due."""
        if self._host.clock() < self._period_end:
            return
        self._period_end = self._host.clock() + PERIOD_S
        for event, count in self._left_out.items():
            self._host.log("warning", event, f"the MQTT server has left out {count:,} more lines of the kind {event}")
        self._subjects.clear()
        self._left_out.clear()


def shown(text: bytes) -> str:
    """Returns a client's string for the log."""
    return repr(text[:200].decode(errors="replace"))
