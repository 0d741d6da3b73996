"""Logs that an outbox may be a copy, and which records it sets aside.

A send with an outbox has succeeded once the record is in the file, so the program gets no error if the cluster refuses
the record later. The record is then *set aside*: it is not uploaded, and stays in the file until the room is needed. A
copy of the file, as on a cloned SD card, uploads the original's waiting records a second time.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from zbroker.base.log_limits import LogLimiter
from zbroker.base.text import format_count, quote_word
from zbroker.client.logger import log
from zbroker.client.outbox.contents import Backlog, Change

REPORT_INTERVAL = 60.0


def warn_of_copy(path: Path, difference: str, backlogs: dict[str, Backlog]) -> None:
    """Warns that an outbox's records were saved elsewhere, and names the commands that remove them."""
    count = sum(backlog.count for backlog in backlogs.values())
    commands = [f"`zbroker outbox {quote_word(str(path))} --drop {topic}`" for topic in sorted(backlogs)]
    log.warning(
        "the outbox %s has %s saved %s, and uploads them. If the outbox was moved, that is right. If it is a copy, as "
        "on a cloned card, the original's records are stored twice: stop this program, and empty each copy with %s",
        path, format_count(count, "record"), difference, " and ".join(commands),
    )  # fmt: skip


class RefusalReporter:
    """Reports refusals at most once a minute, since a program may send nothing but misfits."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._refused: dict[str, tuple[int, str]] = {}
        """By topic, the number of records and the first one's reason."""
        self._dropped = 0
        self._limiter = LogLimiter(REPORT_INTERVAL)

    def add(self, changes: Iterable[Change], dropped: int) -> None:
        """Notes the refusals of a transaction, and how many older refused records it has dropped."""
        self._dropped += dropped
        for change in changes:
            if change.refused:
                count, reason = self._refused.get(change.topic, (0, change.refused[0].reason))
                self._refused[change.topic] = (count + len(change.refused), reason)

    def step(self, now: float) -> float | None:
        """Reports if the last report is old enough; returns when to call again."""
        if not (self._refused or self._dropped):
            return None
        if not self._limiter.admits(now=now):
            return self._limiter.due_at()
        self.report()
        return None

    def report(self) -> None:
        """Logs what was noted since the last report."""
        for topic, (count, reason) in self._refused.items():
            log.error(
                "the outbox has set aside %s for %r: %s; when this program has ended, `zbroker outbox %s --refused` "
                "prints such records", format_count(count, "record"), topic, reason, quote_word(str(self._path)),
            )  # fmt: skip
        if self._dropped:
            log.error(
                "the outbox %s has dropped its oldest refused records, %s in all, because it or its disk is full; "
                "remove the cause of the refusals", self._path, f"{self._dropped:,}",
            )  # fmt: skip
        self._refused = {}
        self._dropped = 0
