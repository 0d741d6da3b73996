"""The settings of `zbroker notify`, and what its threads share."""

from __future__ import annotations

import threading
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field

from zbroker.client.admin.batch_client import BatchClient
from zbroker.operations.notify.problems import SILENT, UNREADABLE, VIEW_CODES, ProblemId, watch_id

TICK_S = 0.25
"""How often the threads look for work."""


@dataclass(frozen=True)
class NotifySettings:
    """The command's options. `silent` has the limit of each topic, in milliseconds."""

    servers: str
    timeout: float
    after_s: float
    silent: Mapping[str, int]
    topics: tuple[str, ...]
    group: str | None
    heartbeat: str | None
    remind_s: float | None = None
    views: tuple[str, ...] = ()

    @property
    def watches(self) -> list[ProblemId]:
        """What `--silent`, `--topic` and `--view` watch."""
        watches = [watch_id(SILENT, topic) for topic in self.silent]
        watches += [watch_id(code, view) for view in self.views for code in VIEW_CODES]
        return watches + [watch_id(UNREADABLE, topic) for topic in (*self.silent, *self.topics, *self.views)]

    @property
    def probe_interval_s(self) -> float:
        """How often the cluster is asked."""
        shortest_s = min([self.after_s, *(limit_ms / 1000 for limit_ms in self.silent.values())])
        return min(max(shortest_s / 10, TICK_S), 5.0)

    @property
    def gather_s(self) -> float:
        """How long a problem waits for others with the same cause: until after the next probe."""
        return 1.5 * self.probe_interval_s


@dataclass
class Context:
    """What the threads share.

    Attributes:
        admin: a thread must not keep this client, because it is replaced after the nodes have refused its key.
        cluster_name: the servers, until a node has answered.
        cluster_id: None while the cluster is unavailable.
    """

    settings: NotifySettings
    admin: BatchClient
    inform: Callable[[str], None]
    warn: Callable[[str], None]
    cluster_name: str
    cluster_id: str | None = None
    stopping: threading.Event = field(default_factory=threading.Event)
