"""The newest records of a partition, fetched and encoded once for all streams of one user.

A stream takes what it lacks when it is ready for more. So nothing is queued for a slow stream: once the tail has
dropped the records that it needs, it fetches them itself.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from time import monotonic
from typing import NamedTuple

from zbroker.errors import InternalError, ZBrokerError
from zbroker.gateways.reading.partitions import PositionReader
from zbroker.gateways.reading.positions import Position
from zbroker.gateways.reading.reading import aside
from zbroker.gateways.reading.spans import Span
from zbroker.gateways.web.spans import Selection

KEPT_S = 2.0
KEPT_BYTES = 1 << 20
RETRY_S = 0.25
PAUSE_MIN_S = 0.005
PAUSE_FOR_EACH_STREAM_S = 0.0004
PAUSE_MAX_S = 0.25


def gathering_pause(streams: int) -> float:
    """Returns for how many seconds records gather between two writes. A write costs far more than a record."""
    return min(PAUSE_MAX_S, max(PAUSE_MIN_S, streams * PAUSE_FOR_EACH_STREAM_S))


class _Kept(NamedTuple):
    first_offset: int
    span: Span
    size: int
    time: float


class Tail:
    """Follows the end of one partition until it is closed.

    Attributes:
        listeners: they are called after each fetch.
        position: behind the newest record; None until the leader has answered.
        generation: grows whenever the log may have changed behind the readers, who then have to check their positions.
        is_ready: whether the leader has answered the last fetch.
        refusal: why the tail has ended, such as a right that was removed.
    """

    def __init__(self, reader: PositionReader) -> None:
        self.listeners: dict[Callable[[], None], None] = {}
        self.position: Position | None = None
        self.generation = 0
        self.is_ready = False
        self.refusal: ZBrokerError | None = None
        self.reader = reader
        self._kept: deque[_Kept] = deque()
        self._size = 0
        self._erasures = 0
        self._task = asyncio.create_task(self._follow())
        self._task.add_done_callback(self._on_end)

    def close(self) -> None:
        """Stops fetching."""
        self._task.cancel()

    def on_erasure(self) -> None:
        """Forgets the kept records, and those of the fetch that is under way."""
        self._erasures += 1
        self._forget()

    def _forget(self) -> None:
        self._kept.clear()
        self._size = 0

    def span_from(self, offset: int) -> Span | None:
        """Returns the records from an offset before `position` on; None if they are no longer kept."""
        if self.position is None or not self._kept or offset < self._kept[0].first_offset:
            return None
        spans = []
        for kept in reversed(self._kept):
            spans.append(kept.span)
            if kept.first_offset <= offset:
                break
        entries = [entry for span in reversed(spans) for entry in span.entries]
        return Span(entries, self.position).starting_at(offset)

    async def _follow(self) -> None:
        while self.refusal is None:
            try:
                is_at_end = await self._fetch()
                self.is_ready = True
                pause = gathering_pause(len(self.listeners)) / 2 if is_at_end else 0
            except ZBrokerError as error:
                if not error.retriable:
                    self.refusal = error
                self.is_ready = False
                pause = RETRY_S
            self._drop_old()
            self._tell_listeners()
            await asyncio.sleep(pause)

    def _on_end(self, task: asyncio.Task[None]) -> None:
        """Ends the streams after an unexpected error. They would otherwise stay open and get nothing."""
        if not task.cancelled() and (error := task.exception()):
            self.refusal = InternalError(f"partition {self.reader.partition} cannot be followed: {error!r}")
            self._tell_listeners()
            raise error

    def _tell_listeners(self) -> None:
        for listener in self.listeners:
            listener()

    async def _fetch(self) -> bool:
        """Moves the position on. Returns whether it is at the partition's end."""
        if self.position is None:
            self.position = await self.reader.position_at(await self.reader.offset_of("latest"))
            return True
        erasures = self._erasures
        span = await self.reader.read(self.position, wait=self.is_ready)
        if span.gaps:
            self.generation += 1
            self._forget()
        elif span.position != self.position:
            await aside(lambda: Selection().select(span, self.reader.topic.schema))
            size = sum(len(entry.json) for entry in span.entries)
            self._kept.append(_Kept(self.position.offset, span, size, monotonic()))
            self._size += size
        if erasures != self._erasures:
            self._forget()
        self.position = span.position
        return span.is_last

    def _drop_old(self) -> None:
        oldest = monotonic() - KEPT_S
        kept = self._kept
        while kept and (kept[0].time < oldest or self._size - kept[0].size > KEPT_BYTES):
            self._size -= kept.popleft().size
