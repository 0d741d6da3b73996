"""The producer ids with which an app has written its results. They show which records of a topic are the app's.

Each task has its id in its commit log. Before a reset deletes that log, the id is added to a list in the app's
registry. The list has the empty key, which no version takes for a pipeline.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

import msgspec

from zbroker.protocol.batch import DECODE_ERRORS, NO_PRODUCER, PayloadRecord
from zbroker.streams.task.partition import RemotePartition, partitions_of
from zbroker.streams.task.scheduler import Scheduler
from zbroker.streams.topology import commit_log_topic, internal_topic
from zbroker.streams.worker.host import ClusterHost
from zbroker.streams.worker.registry import REGISTRY, PipelineEntry, write_record

WRITERS_KEY = b""
WRITERS_MAX = 2000
"""How many of the latest ids are remembered."""


def commit_logs(app: str, entries: Iterable[PipelineEntry]) -> list[str]:
    """Returns the names of the commit logs of some pipelines."""
    return [commit_log_topic(app, stage) for entry in entries for stage in entry.stages]


def find_writers(host: ClusterHost, app: str, registry: Mapping[str, PipelineEntry]) -> list[int]:
    """Returns the producer ids of an app's earlier and present tasks, the oldest first."""

    async def find(scheduler: Scheduler) -> list[int]:
        writers = []
        for partition in await partitions_of(scheduler, [internal_topic(app, REGISTRY)]):
            writers += await _remembered(partition)
        for log in await partitions_of(scheduler, commit_logs(app, registry.values())):
            writers += await _identity(log)
        return list(dict.fromkeys(writers))

    return host.call(find)


def remember_writers(host: ClusterHost, app: str, writers: Sequence[int]) -> None:
    """Stores producer ids in an app's registry, in place of the earlier list."""
    write_record(host, internal_topic(app, REGISTRY), 0, WRITERS_KEY, msgspec.json.encode(writers[-WRITERS_MAX:]))


async def _remembered(registry: RemotePartition) -> list[int]:
    latest = b"[]"

    def on_records(records: list[PayloadRecord]) -> None:
        nonlocal latest
        latest = next((one.value for one in reversed(records) if one.key == WRITERS_KEY and one.value), latest)

    ends = await registry.offsets()
    await registry.scan(ends.log_start_offset, ends.offset, on_records)
    try:
        return msgspec.json.decode(latest, type=list[int])
    except DECODE_ERRORS:
        return []  # the records of unknown writers are never deleted


async def _identity(log: RemotePartition) -> list[int]:
    """Returns the id of a task that has started. The first batch of its log has it, and is never compacted away."""
    ends = await log.offsets()
    writers: list[int] = []
    end = min(ends.offset, ends.log_start_offset + 1)
    await log.read(ends.log_start_offset, end, lambda batch: writers.append(batch.header.producer_id))
    return [writer for writer in writers if writer != NO_PRODUCER]
