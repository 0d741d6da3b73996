"""Follows one routed partition, and applies each record once. The server's own batches need no fetch as a rule."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable

from zbroker.client.records import Record
from zbroker.mqtt.store.reading import Chunk, fetch
from zbroker.mqtt.store.requests import Requests
from zbroker.mqtt.store.writer import Write, Writer
from zbroker.mqtt.tasks import Signal
from zbroker.protocol.messages import ProduceReply
from zbroker.serving.positions import NONE, Position

OnRecords = Callable[[str, list[Record], bool], int]
"""Takes a partition's name, records, and whether an MQTT server has written them. Returns how many it has applied."""


class Follower:
    """The reader of one partition.

    Attributes:
        offset: all records below it are applied.
        end: where to stop, in a partition that is no longer routed.
        has_append_times: whether the topic's leaders set the timestamps.
        on_records: applies records, or as many as fit into this turn.
        on_done: takes the server's own records, when they may be acknowledged.
    """

    def __init__(self, requests: Requests, writer: Writer, producer_id: int) -> None:
        self.offset = 0
        self.end: int | None = None
        self.has_append_times = False
        self.on_records: OnRecords = lambda _place, records, _is_own: len(records)
        self.on_done: Callable[[list[Write]], None] = lambda _writes: None
        self._requests = requests
        self._writer = writer
        self._place = writer.place
        self._name = writer.place.name
        self._producer_id = producer_id
        self._start = Position(0)
        self._last: Record | None = None
        self._before_own: tuple[Record | None, int] = None, -1
        """The last record and the offset before the newest batch that was fetched before its commit was answered."""
        self._epoch = NONE
        self._is_held = False
        self._unapplied: deque[tuple[int, list[Write]]] = deque()
        """The server's committed batches, each with its end, while records of others lie before them."""
        self._changed = Signal(requests.tasks.host)
        writer.on_idle = self._changed.notify

    @property
    def position(self) -> Position:
        """Where a successor has to read on, with the fingerprint of the record before.

        That is `offset`, but never behind a batch whose commit the writer still awaits: no session knows yet that its
        messages with QoS 2 are stored.
        """
        last, offset = self._before_own if self._is_ahead else (self._last, self.offset)
        position = self._start if last is None else Position.behind(last)
        return position.moved_to(offset, NONE)

    @property
    def _is_ahead(self) -> bool:
        return self._before_own[1] >= self._writer.end

    def begin_at(self, position: Position) -> None:
        """Sets the position, before anything is read."""
        self._start = position
        self.offset = position.offset

    async def catch_up(self, end: int) -> None:
        """Applies the records below an offset, or up to an open transaction."""
        while self.offset < end:
            chunk = await self._read(wait=False)
            if chunk.is_held and chunk.reply.replicated_end >= end:
                return
            if chunk.is_last and self.offset < end:  # a new leader does not know yet how much is committed
                await self._read()

    async def run(self) -> None:
        """Applies records as they come. While the writer is busy, the offsets of its batches tell if others write."""
        while self.end is None or self.offset < self.end:
            await self._changed.until(lambda: not self._writer.is_busy or self._unapplied or self._is_held)
            await self._read()

    def on_committed(self, writes: list[Write], reply: ProduceReply) -> None:
        """Takes a batch of the server. What does not fit into this turn is fetched."""
        if reply.base_offset == self.offset:
            topic, _, number = self._place
            stamp = reply.append_time if self.has_append_times else 0
            records = [
                Record(topic, number, offset, stamp or write.timestamp, write.key, write.value, write.headers)
                for offset, write in enumerate(writes, self.offset)
            ]
            self._apply(records, True)
            self._epoch = reply.leader_epoch
        self._unapplied.append((reply.base_offset + len(writes), writes))
        self._release()
        if self._unapplied:
            self._changed.notify()

    async def _read(self, *, wait: bool = True) -> Chunk:
        chunk = await fetch(self._requests, self._place, self.offset, epoch=self._epoch, wait=wait)
        events = self._requests.events
        if chunk.gap is not None:
            events.log("mqtt_gap", self._place, f"{chunk.gap.describe(self._name)}, and reach no MQTT subscriber")
        if chunk.reply.next_offset > self.offset:
            for records, producer_id in chunk.runs(self.offset, events):
                await self._apply_in_turns(records, producer_id == self._producer_id)
            if chunk.reply.next_offset >= self.offset:
                self.offset = chunk.reply.next_offset
                self._epoch = chunk.reply.last_fetched_epoch
        self._is_held = chunk.is_held
        self._release()
        return chunk

    async def _apply_in_turns(self, records: list[Record], is_own: bool) -> None:
        """Applies fetched records. Between two turns, `on_committed` may apply some of them."""
        if is_own and records[0].offset >= self._writer.end and not self._is_ahead:
            self._before_own = self._last, records[0].offset
        while rest := records[bisect_left(records, self.offset, key=lambda record: record.offset) :]:
            if self._apply(rest, is_own) < len(rest):
                await self._requests.tasks.sleep(0)

    def _apply(self, records: list[Record], is_own: bool) -> int:
        if count := self.on_records(self._name, records, is_own):
            self._last = records[count - 1]
            self.offset = self._last.offset + 1
        return count

    def _release(self) -> None:
        # An open transaction may last an hour, so an acknowledgement does not wait for it.
        while self._unapplied and (self._is_held or self._unapplied[0][0] <= self.offset):
            self.on_done(self._unapplied.popleft()[1])
