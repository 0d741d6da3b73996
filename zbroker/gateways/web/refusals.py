"""The log of refused requests. Many devices ignore the response, so only the log tells their owner."""

from __future__ import annotations

from zbroker.base.log_limits import LogLimiter
from zbroker.client.logger import log

INTERVAL_S = 60.0
LINES_MAX = 20
HOST_LINES_MAX = 10
"""In an interval. A single device leaves lines for the others."""


def is_ordinary(method: str, status: int, *, has_credentials: bool) -> bool:
    """Returns whether correct clients get a status in ordinary use, such as a browser that asks for an icon."""
    if method in ("GET", "HEAD"):
        return status == 404 or (status == 401 and not has_credentials)
    return status == 412


class RefusalLog:
    """Logs each host's request and status once in an interval, and counts the rest."""

    def __init__(self) -> None:
        self._requests = LogLimiter(INTERVAL_S, LINES_MAX)
        self._host_lines = LogLimiter(INTERVAL_S, LINES_MAX)
        """A subject is a host with the number of one of its lines."""
        self._summaries = LogLimiter(INTERVAL_S)
        self._omitted = 0
        self._now = 0.0

    def note(self, host: str, request: str, status: int, detail: str) -> None:
        """Logs or counts a refusal. `request` must not have the query, where webhooks put their tokens."""
        if not self._admits(host, (host, request[:300], status)):
            self._omitted += 1
            return
        line = f"{request[:300]} from {host} got {status}: {detail[:500]}"
        log.warning("%s", line if line.isprintable() else repr(line))

    def _admits(self, host: str, refusal: tuple[str, str, int]) -> bool:
        if self._requests.is_repeat(refusal, self._now):
            return False
        has_line = any(self._host_lines.admits((host, number), self._now) for number in range(HOST_LINES_MAX))
        return has_line and self._requests.admits(refusal, self._now)

    def on_tick(self, now: float) -> None:
        """Takes the time, and logs the count of the other refusals once in an interval."""
        self._now = now
        if self._summaries.admits(now=now) and self._omitted:
            log.warning("further refused requests in the last %d s: %d", INTERVAL_S, self._omitted)
            self._omitted = 0


refusal_log = RefusalLog()
