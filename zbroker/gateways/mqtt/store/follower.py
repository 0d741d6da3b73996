"""Passes each committed record of one routed partition on to the subscribers, once and in order.

That is called *applying* the record. This follower is a reader in the MQTT server, and no replica. The server still has
the records that it has written itself, so as a rule it fetches only those of other producers. The server's own messages
are acknowledged once they are applied, or earlier if an open transaction lies before them.

All records below `offset` are applied. The follower may stop before a record until the same client's earlier records in
other partitions are applied; see `order`.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from operator import attrgetter
from typing import NamedTuple

from zbroker.client.records import Record
from zbroker.client.runner import Signal
from zbroker.gateways.mqtt.store.order import Order
from zbroker.gateways.mqtt.store.reading import Chunk, fetch
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.store.writer import Write, Writer
from zbroker.gateways.reading.positions import NONE, Position
from zbroker.protocol.messages import ProduceReply

OnRecords = Callable[[str, list[Record], bool], int]
"""Takes a partition's name, records, and whether an MQTT server has written them. Returns how many it has applied."""
_OFFSET = attrgetter("offset")


class _Batch(NamedTuple):
    """A committed batch of the server."""

    first: int
    end: int
    epoch: int
    writes: list[Write]
    records: list[Record]


class Follower:
    """The reader of one partition.

    Attributes:
        end: where to stop, in a partition that is no longer routed.
        has_append_times: whether the topic's leaders set the timestamps.
        on_records: applies records, or as many as fit into this turn.
        on_done: takes the server's own records, when they may be acknowledged.
    """

    def __init__(self, requests: Requests, writer: Writer, producer_id: int, order: Order) -> None:
        self.end: int | None = None
        self.has_append_times = False
        self.on_records: OnRecords = lambda _place, records, _is_own: len(records)
        self.on_done: Callable[[list[Write]], None] = lambda _writes: None
        self._requests = requests
        self._writer = writer
        self._partition = writer.partition
        self._name = writer.partition.name
        self._producer_id = producer_id
        self._order = order
        self._track = writer.track
        self._start = Position(0)
        self._last: Record | None = None
        self._before_own: tuple[Record | None, int] = None, -1
        """The last applied record, and the offset, in front of a batch of this server that a fetch has brought early.

        A fetch can bring such a batch before the writer has its reply. Until then, `position` stays in front of it.
        """
        self._epoch = NONE
        self._is_held = False
        self._is_paused = False
        """Whether fetched records wait for their place in the order."""
        self._unapplied: deque[_Batch] = deque()
        """The server's batches, while records of others lie before them, or they wait for another partition."""
        self._changed = Signal(requests.tasks.host)
        writer.on_idle = self._changed.notify
        self._track.resume = self.resume

    @property
    def offset(self) -> int:
        """All records below it are applied."""
        return self._track.offset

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
        self._track.offset = position.offset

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
            await self._changed.until(self._should_read)
            await self._read()

    def _should_read(self) -> bool:
        return self._track.awaited is None and (not self._writer.is_busy or bool(self._unapplied) or self._is_held)

    def on_committed(self, writes: list[Write], reply: ProduceReply) -> None:
        """Takes a batch of the server."""
        topic, _, number = self._partition
        first = reply.base_offset
        stamp = reply.append_time if self.has_append_times else 0
        end = first + len(writes)
        records = []
        if end > self._track.offset:  # a fetch may have brought them already
            records = [
                Record(topic, number, offset, stamp or write.timestamp, write.key, write.value, write.headers)
                for offset, write in enumerate(writes, first)
            ]
        self._unapplied.append(_Batch(first, end, reply.leader_epoch, writes, records))
        self.resume()

    def resume(self) -> None:
        """Applies the server's batches as far as they are next. What does not fit into this turn is fetched."""
        track = self._track
        while self._unapplied:
            first, end, epoch, writes, records = self._unapplied[0]
            if first <= track.offset < end and self._apply(records, track.offset - first, True):
                self._epoch = epoch
            # An open transaction may last an hour, so an acknowledgement does not wait for it.
            if track.offset < end and not self._is_held:
                break
            self._unapplied.popleft()
            self.on_done(writes)
        if self._is_paused or self._should_read():
            self._changed.notify()
        if track.waiters:
            self._order.on_progress(track)

    async def _read(self, *, wait: bool = True) -> Chunk:
        track = self._track
        chunk = await fetch(self._requests, self._partition, track.offset, epoch=self._epoch, wait=wait)
        events = self._requests.events
        if chunk.gap is not None and chunk.gap.is_loss:
            events.log("mqtt_gap", self._partition, f"{chunk.gap.describe(self._name)}, and reach no MQTT subscriber")
        if chunk.reply.next_offset > track.offset:
            for records, producer_id in chunk.runs(track.offset, events, only_live=True):
                await self._apply_in_turns(records, producer_id == self._producer_id)
            if chunk.reply.next_offset >= track.offset:
                track.offset = chunk.reply.next_offset
                self._epoch = chunk.reply.last_fetched_epoch
        self._is_held = chunk.is_held
        self.resume()
        return chunk

    async def _apply_in_turns(self, records: list[Record], is_own: bool) -> None:
        """Applies fetched records. Between two turns, `resume` may apply some of them."""
        newest = self._track.newest
        if is_own and newest is not None and not newest.end:
            await self._pause_until(lambda: records[0].offset < self._writer.end or not self._sends_stop())
        if is_own and records[0].offset >= self._writer.end and not self._is_ahead:
            self._before_own = self._last, records[0].offset
        while (start := bisect_left(records, self._track.offset, key=_OFFSET)) < len(records):
            count = self._apply(records, start, is_own)
            if self._track.waiters:
                self._order.on_progress(self._track)
            if start + count == len(records):
                return
            if self._track.awaited is None:
                await self._requests.tasks.sleep(0)
            else:
                await self._pause_until(lambda: self._track.awaited is None)

    async def _pause_until(self, condition: Callable[[], bool]) -> None:
        self._is_paused = True
        await self._changed.until(condition)
        self._is_paused = False

    def _sends_stop(self) -> bool:
        """Returns whether a record of the batch under way has to wait. Only the batch's reply tells its offset."""
        return any(write.run is not None and write.run.find_awaited() for write in self._writer.sending)

    def _apply(self, records: list[Record], start: int, is_own: bool) -> int:
        """Applies records from an index on, as far as the order and this turn allow. Returns how many."""
        track = self._track
        stop = len(records)
        if track.stops:
            stop = bisect_left(records, self._order.free_end(track, records[-1].offset + 1), start, key=_OFFSET)
        count = self.on_records(self._name, records[start:stop], is_own) if start < stop else 0
        if count:
            self._last = records[start + count - 1]
            track.offset = self._last.offset + 1
        if start + count == stop < len(records):
            track.offset = records[stop].offset  # offsets without a record may lie before it
            self._order.wait_if_stopped(track)
        return count
