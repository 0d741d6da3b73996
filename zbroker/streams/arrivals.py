"""Chooses the time at which a batch arrives at the broker of a simulation (`App.simulate`).

An app compares a record's timestamp with its arrival time, to recognise devices whose clocks are fast. But tests often
move time on by sending later timestamps, without calling `advance`. The app must not take those for a fast clock. So a
record that is ahead of the simulated clock arrives at its own time, and its partition's clock keeps that *lead*. If a
test sends a record of 00:05 at the simulated time 00:00, the record arrives at 00:05. After `advance("1m")`, the
partition's next record arrives at 00:06 or later.

A lead never shrinks. A timestamp that is more than the app's `future` ahead of both the real and the simulated time
gives no lead, so a test can still send a record from the future.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from zbroker.protocol.batch import read_header
from zbroker.protocol.chunks import Batch
from zbroker.streams.events import Events, Origin
from zbroker.streams.functions import event_time
from zbroker.streams.topology import Pipeline, Source


class Arrivals:
    """The clocks of a simulated broker's partitions, which begin at the time `start`."""

    def __init__(self, start: int, elapsed_ms: Callable[[], int]) -> None:
        self._start = start
        self._elapsed_ms = elapsed_ms
        self._leads: dict[tuple[str, int], int] = {}
        self._sources: list[Source] = []
        self._future = 0

    def expect(self, pipelines: list[Pipeline], future: float) -> None:
        """Takes the program that reads the topics, and its `future` in seconds."""
        timed = [pipeline for pipeline in pipelines if any(one.timed or one.listens for one in pipeline.stages)]
        self._sources = [source for pipeline in timed for source in pipeline.sources if not source.is_table]
        self._future = int(future * 1000)

    def time_of(self, topic: str, partition: int, batch: bytearray) -> int:
        """Returns the time at which a batch arrives."""
        now = self._start + self._elapsed_ms()
        # Records with today's real time must not count as records from the future.
        limit = max(self._start, int(time.time() * 1000)) + self._elapsed_ms() + self._future
        leads = [at - now for at in self._times(topic, partition, batch) if at <= limit]
        lead = self._leads[topic, partition] = max([self._leads.get((topic, partition), 0), *leads])
        return min(now + lead, limit - self._future)

    def _times(self, topic: str, partition: int, batch: bytearray) -> Iterator[int]:
        """Yields the event times that the program gives to the records of a batch."""
        header = read_header(batch)
        for source in self._sources:
            if source.topic != topic:
                continue
            for record in Batch(batch, 0, header).records(header.base_offset)[1]:
                stamp = header.base_timestamp + record.timestamp_delta
                if source.time is None:
                    yield stamp
                    continue
                origin = Origin(topic, partition, -1, stamp, record.key, record.value, record.headers)
                with contextlib.suppress(Exception):  # the task reports the error when it reads the record
                    events = Events([record.key], [source.decode(record.value or b"")], [stamp], [origin])
                    yield event_time(source.time.call(source.time.arguments(events)[0]))
