"""The log of refused requests. Many devices ignore the response, so only the log tells their owner."""

from __future__ import annotations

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
        self._logged: set[tuple[str, str, int]] = set()
        self._omitted = 0
        self._ends_at = 0.0

    def note(self, host: str, request: str, status: int, detail: str) -> None:
        """Logs or counts a refusal. `request` must not have the query, where webhooks put their tokens."""
        kind = (host, request[:300], status)
        host_lines = sum(other == host for other, _, _ in self._logged)
        if kind in self._logged or len(self._logged) >= LINES_MAX or host_lines >= HOST_LINES_MAX:
            self._omitted += 1
            return
        self._logged.add(kind)
        line = f"{request[:300]} from {host} got {status}: {detail[:500]}"
        log.warning("%s", line if line.isprintable() else repr(line))

    def on_tick(self, now: float) -> None:
        """Begins a new interval if it is due."""
        if now < self._ends_at:
            return
        if self._omitted:
            log.warning("further refused requests in the last %d s: %d", INTERVAL_S, self._omitted)
        self._logged.clear()
        self._omitted = 0
        self._ends_at = now + INTERVAL_S


refusal_log = RefusalLog()
