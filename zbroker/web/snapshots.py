"""The last values of one request. They are fixed when the request begins, so keys may change while it is answered."""

from __future__ import annotations

import asyncio
from collections.abc import Collection
from functools import partial

from zbroker.client.producer.partitioner import partition_of
from zbroker.client.records import Record
from zbroker.protocol.messages import Topic
from zbroker.serving.reading import aside
from zbroker.web.bookmarks import NONE, Position, Progress
from zbroker.web.last_values import LastValues, Newest
from zbroker.web.login import Login
from zbroker.web.parameters import Choices
from zbroker.web.partitions import PartitionReader, for_each
from zbroker.web.spans import Entry, Span


def newest_by_key(partitions: Collection[Newest], count: int) -> dict[bytes | None, Record]:
    """Returns each key's newest record of several partitions, in a topic with `count` partitions.

    A key moves when partitions are added. For equal timestamps, the key's present partition wins.
    """

    def rank(key: bytes, record: Record) -> tuple[int, bool, int]:
        return record.timestamp, record.partition == partition_of(key, count), record.partition

    newest: dict[bytes | None, Record] = {}
    for partition in partitions:
        for entry in partition.values + partition.tombstones:
            key = entry.record.key
            if key is not None and (key not in newest or rank(key, entry.record) > rank(key, newest[key])):
                newest[key] = entry.record
    return newest


class Snapshots:
    """Takes the snapshots of a topic's partitions together, and hands each to its cursor."""

    def __init__(self, login: Login, choices: Choices) -> None:
        self._login = login
        self._choices = choices
        self._lock = asyncio.Lock()
        self._spans: dict[Progress, Span] = {}

    def is_wanted(self, progress: Progress) -> bool:
        """Returns whether a reader has yet to get last values from a partition."""
        return self._choices.last_values if progress.position is None else progress.snapshot_end != NONE

    async def rest(self, topic: Topic, partition: int) -> Span:
        """Returns the last values that the reader lacks. The first call sets the positions and ends in the bookmark."""
        progress = self._choices.bookmark.partitions_of(topic)[partition]
        async with self._lock:
            if progress not in self._spans:
                await self._take(topic, partition)
        assert progress.position is not None
        return self._spans[progress].starting_at(progress.position.offset)

    def release(self, progress: Progress) -> None:
        """Frees a partition's snapshot."""
        self._spans.pop(progress, None)

    async def _take(self, topic: Topic, partition: int) -> None:
        progresses = self._choices.bookmark.partitions_of(topic)
        numbers = {partition}
        if self._choices.partition is None:  # a partition without a leader does not keep the others waiting
            numbers |= {other.partition for other in topic.partitions if other.leader}
        found: dict[int, Newest] = {}

        async def read(number: int) -> None:
            found[number] = await self._login.last_values(topic, number).now()

        await for_each(sorted(numbers), read)
        newest = await aside(partial(newest_by_key, found.values(), len(topic.partitions))) if len(found) > 1 else {}

        async def take(number: int) -> None:
            progress = progresses[number]
            if self.is_wanted(progress) and progress not in self._spans:
                span = await self._span_of(PartitionReader(self._login.client, topic, number), progress, found[number])
                entries = _drop_moved(span.entries, newest, progresses)
                self._spans[progress] = Span(entries, span.position, span.gaps, span.is_last)

        await for_each(sorted(numbers), take)

    async def _span_of(self, reader: PartitionReader, progress: Progress, newest: Newest) -> Span:
        latest = newest.position.offset
        if progress.position is None:
            progress.position = Position(0)
            progress.snapshot_end = latest
            if self._choices.until is not None:
                progress.end = latest
        first = progress.position.offset
        end = progress.snapshot_end
        gaps = tuple(gap for offset, gap in newest.damage.items() if first <= offset < end)
        entries = Span(newest.values, newest.position).starting_at(first).ending_at(end).entries
        if end < latest and progress.end != NONE:  # the reader would stop before the records that have replaced others
            earlier = LastValues(reader, first)
            entries = await earlier.before(end)
            if earlier.has_holes:
                progress.end = latest
        position = newest.position if end == latest else await reader.position_at(end)
        return Span(entries, position, gaps, is_last=end >= latest)


def _drop_moved(entries: list[Entry], newest: dict[bytes | None, Record], progresses: list[Progress]) -> list[Entry]:
    """Returns the entries without a newer record in another partition. Moves the ends behind such newer records."""
    kept = []
    for entry in entries:
        record = newest.get(entry.record.key, entry.record)
        progress = progresses[record.partition]
        if record.partition == entry.record.partition:
            kept.append(entry)
        elif progress.end != NONE:
            progress.end = max(progress.end, record.offset + 1)
    return kept
