"""Decides which errors a worker or an app with `wait_for_cluster` waits out, and logs the wait."""

from __future__ import annotations

from math import inf

from zbroker.base.log_limits import Trouble
from zbroker.client.lasting_warning import REMIND_S
from zbroker.client.logger import log
from zbroker.errors import UnknownPartition, UnknownTopic, ZBrokerError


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
