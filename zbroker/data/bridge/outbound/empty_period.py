"""Explains a replay that has found no record in its period.

A bridge with `--from` or `--until` that ends with 0 messages looks like a success, although the cause is usually a
wrong date or a missing option. So a warning names the likely mistake, and the times of the topic's first and last
records.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from datetime import datetime
from itertools import islice

from zbroker.client.admin.admin import Admin
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.consumer.consumer import Consumer
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.errors import ZBrokerError


def explain_empty_period(job: BridgeRun, admin: Admin, topics: Sequence[str]) -> None:
    """Says which period the source has, if a replay of a period has ended without a record."""
    settings = job.settings
    start = settings.start[1] if isinstance(settings.start, tuple) else None
    if job.messages or job.dropped or (start is None and settings.until is None):
        return
    sentence = f"{settings.source} has no records in this period"
    if settings.start in (None, "latest"):
        sentence += ", because --until needs a --from, such as --from earliest"
    elif start is not None and settings.until is not None and start >= settings.until:
        sentence += ", because --until is not after --from (a date means the start of that day)"
    with contextlib.suppress(ZBrokerError):  # advice must not fail the run
        times = [time for topic in topics for time in _outer_timestamps(job, admin, topic)]
        sentence += f"; its records are from {_local(min(times))} to {_local(max(times))}" if times else "; it is empty"
    job.warn(sentence)


def _outer_timestamps(job: BridgeRun, admin: Admin, name: str) -> Iterator[int]:
    """Yields the timestamps of each partition's first and last record."""
    settings = job.settings
    topic = find_topic(admin, name)
    for part in topic.partitions:
        history = PartitionHistory(admin, topic, part.partition)
        for last in islice(history.records_before(history.end), 1):
            yield last.timestamp
            with Consumer(
                settings.servers, name, partitions=[part.partition], key=settings.key, start="earliest", until_end=True
            ) as consumer:
                yield from (first.timestamp for first in consumer.poll(settings.timeout, 1))


def _local(timestamp: int) -> str:
    """Returns a time as `--from` takes it."""
    try:
        return datetime.fromtimestamp(timestamp // 1000).astimezone().isoformat()
    except (ValueError, OverflowError, OSError):
        return f"{timestamp} ms"
