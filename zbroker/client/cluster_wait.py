"""Decides which errors a worker or an app with `wait_for_cluster` waits out, and logs the wait.

After a power cut, a program may start before the nodes. With that option it retries instead of failing, but only for
errors that end once enough nodes run. A wrong key or a missing topic is still raised.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from math import inf
from time import monotonic

from zbroker.base.log_limits import Trouble
from zbroker.client.lasting_warning import REMIND_S
from zbroker.client.logger import log
from zbroker.errors import UnknownPartition, UnknownTopic, ZBrokerError

RETRY_S = 1.0


def is_cluster_away(error: ZBrokerError) -> bool:
    """Returns whether an error ends once enough nodes run. A missing topic does not: its name may be mistyped."""
    return error.retriable and not isinstance(error, UnknownTopic | UnknownPartition)


class ClusterWait:
    """Logs that a program waits for the cluster: at once, then now and again, and when the wait is over."""

    def __init__(self, who: str) -> None:
        self._who = who
        self._trouble = Trouble(remind=REMIND_S)

    def note(self, reason: object, now: float) -> None:
        """Logs why the program waits, unless that was said a short while ago."""
        if self._trouble.note(now):
            log.warning("%s is waiting for the cluster: %s", self._who, reason)

    def end(self) -> None:
        """Logs that the cluster answers, if the wait was logged."""
        if self._trouble.end(inf) is not None:
            log.warning("the cluster answers, and %s starts", self._who)


async def wait_for_cluster(who: str, check: Callable[[], Awaitable[None]]) -> None:
    """Repeats a server's first request while the cluster is away. Raises any other error, such as a refused key."""
    import asyncio  # programs without an event loop import this module too

    wait = ClusterWait(who)
    while True:
        try:
            await check()
        except ZBrokerError as error:
            if not is_cluster_away(error):
                raise
            wait.note(error, monotonic())
            await asyncio.sleep(RETRY_S)
        else:
            wait.end()
            return
