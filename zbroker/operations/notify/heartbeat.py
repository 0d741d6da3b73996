"""Calls the URL of `zbroker notify --heartbeat` each minute while all is well, for a dead man's switch.

If the whole site loses power or its network, the command cannot report that. An outside service then misses the calls,
and raises the alarm.
"""

from __future__ import annotations

from math import inf
from time import monotonic

import requests

from zbroker.operations.notify.context import TICK_S, Context

INTERVAL_S = 60.0
RETRY_S = 10.0


class Heartbeat:
    """Calls a URL. Each call needs a new `on_well`, so a command that is stuck falls silent."""

    def __init__(self, context: Context, url: str) -> None:
        self._context = context
        self._url = url
        self._well_at = -inf

    def on_well(self, now: float) -> None:
        """Notes that a probe has found all well."""
        self._well_at = now

    def run(self) -> None:
        """Calls the URL until the command stops."""
        due_at = 0.0
        while not self._context.stopping.wait(TICK_S):
            well_at = self._well_at
            if well_at < due_at:
                continue
            if failure := get(self._url, self._context.settings.timeout):
                self._context.warn(f"the heartbeat has failed: {failure}")
                due_at = monotonic() + RETRY_S
            else:
                # Probes come at intervals, and a switch may allow no more than the minute.
                due_at = well_at + INTERVAL_S - self._context.settings.probe_interval_s


def get(url: str, timeout: float) -> str:
    """Makes a GET request. Returns why it failed, without the URL, or an empty text."""
    try:
        with requests.get(url, timeout=timeout, stream=True) as response:
            return "" if response.ok else f"the server answered with status {response.status_code}"
    except (requests.RequestException, ValueError) as error:
        return type(error).__name__
