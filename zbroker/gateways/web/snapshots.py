"""Gives one request of `zbroker web` the last value of each key, before the records that follow.

These values, the *snapshot*, are fixed when the request begins, so keys may change while it is answered. The snapshot's
end offset goes into the client's bookmark, so that a later request can deliver the remainder.

After partitions were added, a key may have values in several of them. So all partitions' snapshots are taken together,
and merged by timestamp. An outdated value that could still end up as the key's last is left out; see `shared_keys`.
"""

from __future__ import annotations

import asyncio
from functools import partial

from zbroker.formats.times import now_ms
from zbroker.gateways.reading.partitions import PositionReader, for_each
from zbroker.gateways.reading.positions import NONE, Position
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.reading.spans import Entry, Span
from zbroker.gateways.web.bookmarks import Progress
from zbroker.gateways.web.last_values import LastValues, Newest
from zbroker.gateways.web.login import Login
from zbroker.gateways.web.parameters import Choices
from zbroker.gateways.web.shared_keys import SharedKeys
from zbroker.protocol.messages import Topic


class Snapshots:
    """Takes the snapshots of a topic's partitions together, and hands each to its cursor."""

    def __init__(self, login: Login, choices: Choices) -> None:
        self._login = login
        self._choices = choices
        self._lock = asyncio.Lock()
        self._spans: dict[Progress, Span] = {}
        self.to_merge: set[Progress] = set()
        """The unfinished snapshots that have to be merged by timestamp, because they have keys in common."""

    def is_wanted(self, progress: Progress) -> bool:
        """Returns whether a reader has yet to get last values from a partition."""
        return self._choices.last_values if progress.position is None else progress.snapshot_end != NONE

    async def remaining(self, topic: Topic, partition: int) -> Span:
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
        self.to_merge.discard(progress)

    async def _take(self, topic: Topic, partition: int) -> None:
        progresses = self._choices.bookmark.partitions_of(topic)
        numbers = {partition}
        if self._choices.partition is None:  # a partition without a leader does not keep the others waiting
            numbers |= {other.partition for other in topic.partitions if other.leader}
        found: dict[int, Newest] = {}

        async def read(number: int) -> None:
            found[number] = await self._login.last_values(topic, number).now()

        await for_each(sorted(numbers), read)
        shared = await self._shared_at_ends(topic, found)

        async def take(number: int) -> None:
            progress = progresses[number]
            if self.is_wanted(progress) and progress not in self._spans:
                span = await self._span_of(PositionReader(self._login.client, topic, number), progress, found[number])
                if shared.newest:
                    span = await self._without_outdated(span, topic, shared)
                    self.to_merge.add(progress)
                self._spans[progress] = span

        await for_each(sorted(numbers), take)

    async def _shared_at_ends(self, topic: Topic, found: dict[int, Newest]) -> SharedKeys:
        """Compares the partitions as of the reader's ends. A partition that may have lost records counts as of now."""
        shared = await _compare(topic, found)
        if not shared.newest:
            return shared
        progresses = self._choices.bookmark.partitions_of(topic)
        at_ends: dict[int, Newest] = {}

        async def rewind(number: int) -> None:
            end = progresses[number].end
            records = (entry.record for entry in found[number].values + found[number].tombstones)
            if end != NONE and any(record.offset >= end and record.key in shared.newest for record in records):
                earlier = LastValues(PositionReader(self._login.client, topic, number))
                newest = await earlier.before(end)
                if not earlier.has_holes:
                    at_ends[number] = newest

        await for_each(sorted(found), rewind)
        return await _compare(topic, found | at_ends) if at_ends else shared

    async def _without_outdated(self, span: Span, topic: Topic, shared: SharedKeys) -> Span:
        """Returns a span without outdated values, and moves the ends behind the records that have replaced them."""
        progresses = self._choices.bookmark.partitions_of(topic)

        def will_send(entry: Entry) -> bool:
            progress = progresses[entry.record.partition]
            if progress.end != NONE and progress.end <= entry.record.offset:
                return False
            position = progress.position
            is_ahead = position is None or position.offset <= entry.record.offset
            return is_ahead and entry.record.value is not None and self._choices.selection.matches(entry, topic.schema)

        outdated = await aside(partial(shared.outdated, span.entries, will_send))
        for newer in outdated.values():
            progress = progresses[newer.record.partition]
            if progress.end != NONE:
                progress.end = max(progress.end, newer.record.offset + 1)
        return Span([entry for entry in span.entries if entry not in outdated], span.position, span.gaps, span.is_last)

    async def _span_of(self, reader: PositionReader, progress: Progress, newest: Newest) -> Span:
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
            # A window that the reader has got may be newer than a window that was written later.
            earlier = LastValues(reader, first if newest.windows_from is None else min(first, newest.windows_from))
            entries = [entry for entry in (await earlier.before(end)).values if entry.record.offset >= first]
            if earlier.has_holes:
                progress.end = latest
        position = newest.position if end == latest else await reader.position_at(end)
        return Span(entries, position, gaps, is_last=end >= latest)


async def _compare(topic: Topic, found: dict[int, Newest]) -> SharedKeys:
    last = (entry for newest in found.values() for entry in newest.values + newest.tombstones)
    return await aside(partial(SharedKeys, last if len(found) > 1 else (), len(topic.partitions), now_ms()))
