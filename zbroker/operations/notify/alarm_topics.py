"""Finds out which of the topics of `zbroker notify --topic` the user may read.

A group refuses a member that subscribes to even one forbidden topic, so one missing right would stop the alarms of all
topics. Each process of the command, or *copy*, therefore subscribes only to the allowed topics, and keeps asking for
the others.
"""

from __future__ import annotations

import contextlib
import threading
from math import inf
from time import monotonic

from zbroker.errors import ZBrokerError
from zbroker.operations.notify.context import Context
from zbroker.operations.notify.readers import RETRY_S


class AlarmTopics:
    """The topics that one copy subscribes to. Thread-safe.

    Attributes:
        refusals: the reason for each forbidden topic.
    """

    def __init__(self, context: Context, group: str) -> None:
        self.refusals: dict[str, str] = {}
        self._context = context
        self._group = group
        self._mutex = threading.Lock()
        self._check_at = -inf

    @property
    def allowed(self) -> tuple[str, ...]:
        """The topics that were not forbidden at the last check."""
        refusals = self.refusals
        return tuple(topic for topic in self._context.settings.topics if topic not in refusals)

    def check(self) -> tuple[str, ...]:
        """Asks the cluster, and returns the allowed topics."""
        self._check_at = monotonic() + RETRY_S
        with self._mutex:
            errors = self._context.admin.forbidden_topics(self._group, self._context.settings.topics)
            self.refusals = {topic: str(error) for topic, error in errors.items()}
            return self.allowed

    def check_if_due(self) -> tuple[str, ...]:
        """Returns the allowed topics. Asks now and then whether a missing right has been granted."""
        if self.refusals and monotonic() >= self._check_at:
            with contextlib.suppress(ZBrokerError):  # the other topics are read meanwhile
                self.check()
        return self.allowed
