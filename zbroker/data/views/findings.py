"""Reports to all nodes which of a worker's views have a problem, and which views the worker still serves.

A worker is a client, so the nodes cannot see its state. From these reports they raise the findings `view_failing` and
`view_may_be_wrong`, which `zbroker cluster status` shows. A report without a problem is a sign of life: if those stop,
the nodes conclude that the worker is gone. The reports use the same message as those of bridges.
"""

from __future__ import annotations

import contextlib
import math
import re
from collections.abc import Collection, Mapping
from typing import NamedTuple

from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.outcomes import IDLE_INTERVAL_S, reportable
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import BridgeFailure, ReportOutcomes

_TOPIC_NAME = re.compile(r"[\w.-]{1,255}")


class Trouble(NamedTuple):
    """What is wrong with a view.

    Attributes:
        topics: those on which the view should have a right. A node takes a report only in the name of such a topic.
        is_warning: whether the view still follows its input.
        missing_topic: the topic without which the view fails, if that is the cause.
    """

    cause: str
    topics: tuple[str, ...]
    is_warning: bool
    missing_topic: str = ""


class Reporter:
    """Repeats the reports, since nodes forget what they do not hear again. Times are monotonic seconds."""

    def __init__(self, client: BatchClient) -> None:
        self._client = client
        self._reported: Mapping[str, Trouble] = {}
        self._reported_at = -math.inf
        self._topics: dict[str, str] = {}
        """By view, the topic in whose name it was reported."""

    def report(self, troubles: Mapping[str, Trouble], now: float, served: Collection[str] = ()) -> None:
        """Sends the reports that are due. A report without a cause ends a trouble.

        Args:
            served: the views for which the nodes get a sign of life.
        """
        is_repeat_due = bool(troubles or served) and now >= self._reported_at + IDLE_INTERVAL_S
        if troubles == self._reported and not is_repeat_due:
            return
        with contextlib.suppress(ZBrokerError):  # the views themselves tell of an outage
            topics = self._choose_topics(troubles)
            ended = [(topic, name) for name, topic in self._topics.items() if topics.get(name) != topic]
            alive = [(name, name) for name in served if topics.get(name) != name]
            failures = [(topic, BridgeFailure(name, is_view=True)) for topic, name in dict.fromkeys(ended + alive)]
            for name, topic in topics.items():
                failures.append((topic, _as_failure(name, troubles[name])))
            self._client.report_outcomes([ReportOutcomes(topic=topic, failures=[one]) for topic, one in failures])
            self._topics = topics
            self._reported = troubles
            self._reported_at = now

    def _choose_topics(self, troubles: Mapping[str, Trouble]) -> dict[str, str]:
        known = [topic.name for topic in self._client.metadata().topics] if troubles else []
        # A view with a mistyped name has no topic of its own yet.
        chosen = {
            name: [*(one for one in trouble.topics if one in known), *known] for name, trouble in troubles.items()
        }
        return {name: topics[0] for name, topics in chosen.items() if topics}


def _as_failure(view: str, trouble: Trouble) -> BridgeFailure:
    # SQL may name anything as a table, and a node would refuse the whole report for a name that is too long.
    missing = trouble.missing_topic if _TOPIC_NAME.fullmatch(trouble.missing_topic) else ""
    cause = reportable(trouble.cause)
    return BridgeFailure(view, cause, is_view=True, is_warning=trouble.is_warning, missing_topic=missing)
