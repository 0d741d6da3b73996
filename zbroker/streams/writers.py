"""The producer ids with which an app has written its results. They show which records of a topic are the app's.

Each task has its id in its commit log. Before a reset deletes that log, the id is added to a list in the app's
registry. The list has the empty key, which no version takes for a pipeline.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial

import msgspec

from zbroker.streams.topology import commit_log_topic, internal_topic
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.own_records import WRITERS_KEY, read_writers
from zbroker.streams.worker.registry import REGISTRY, PipelineEntry, write_record

WRITERS_MAX = 2000
"""How many of the latest ids are remembered."""


def commit_logs(app: str, entries: Iterable[PipelineEntry]) -> list[str]:
    """Returns the names of the commit logs of some pipelines."""
    return [commit_log_topic(app, stage) for entry in entries for stage in entry.stages]


def find_writers(host: ClusterHost, app: str, registry: Mapping[str, PipelineEntry]) -> list[int]:
    """Returns the producer ids of an app's earlier and present tasks, the oldest first."""
    return host.call(partial(read_writers, internal_topic(app, REGISTRY), commit_logs(app, registry.values())))


def remember_writers(host: ClusterHost, app: str, writers: Sequence[int]) -> None:
    """Stores producer ids in an app's registry, in place of the earlier list."""
    write_record(host, internal_topic(app, REGISTRY), 0, WRITERS_KEY, msgspec.json.encode(writers[-WRITERS_MAX:]))
