"""Writes the messages of all clients into one partition, as idempotent batches.

At most one batch is under way, so records keep the order in which they were appended. Messages that arrive meanwhile,
or during the short pause after a batch, share the next batch and its flush. If the topic refuses some records of a
batch, these go to `on_refused`, and the others are written again, ahead of later ones.

`end` never goes back. If the partition does, as after a start from an old disk image, the server ends.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from math import inf

import msgspec

from zbroker.client.partition_reader import NamedPartition
from zbroker.client.producer.misfits import misfit_errors
from zbroker.client.runner import Signal
from zbroker.errors import InvalidRecord, MessageTooLarge, ZBrokerError, is_schema_refusal
from zbroker.gateways.mqtt.clock import AFTERMATH_S
from zbroker.gateways.mqtt.snapshot import Claim
from zbroker.gateways.mqtt.store.order import Run, Track
from zbroker.gateways.mqtt.store.pauses import Pauses
from zbroker.gateways.mqtt.store.requests import Requests
from zbroker.gateways.mqtt.tasks import Resignation
from zbroker.protocol.batch import HEADER_SIZE, Headers, encode_batch, read_header
from zbroker.protocol.markers import encode_fence
from zbroker.protocol.messages import ProduceReply

BATCH_BYTES = 512 << 10
BATCH_OVERHEAD = HEADER_SIZE + 5
STALL_S = 1.0
"""A batch that takes longer may make clients give up their connections."""


class Write(msgspec.Struct, eq=False):
    """A record on its way into the log.

    Attributes:
        size: the most bytes that it takes in a batch.
        on_done: called when the record is committed and applied, or refused.
        ack: the packet that acknowledges it.
        on_commit: called as soon as the record is committed.
        error: why it was refused; empty if it was not.
        run: its position among the messages of its client.
    """

    timestamp: int
    key: bytes
    value: bytes | None
    headers: Headers
    size: int
    on_done: Callable[[Write], None] = lambda _write: None
    ack: bytes = b""
    on_commit: Callable[[], None] | None = None
    is_will: bool = False
    is_done: bool = False
    error: str = ""
    run: Run | None = None


class Writer:
    """Collects the records for one partition, and decides when the next batch is written.

    Attributes:
        max_batch: the topic's setting.
        batch_bytes: a batch has more only if it has a single record.
        end: the offset behind the last batch that is known to be committed.
        is_busy: whether a batch is under way, or more are likely to follow at once.
        is_urgent: whether the next batch is written without a pause.
        track: the partition's part in the order of clients' messages.
        sending: the records of the batch that is under way.
        on_committed: takes the records of a batch, and its reply.
        on_refused: takes a record that the topic does not take, and the reason.
    """

    def __init__(
        self, requests: Requests, partition: NamedPartition, claim: Claim, max_batch: int, sequence: int = 0
    ) -> None:
        self.partition = partition
        self.max_batch = max_batch
        self.batch_bytes = BATCH_BYTES
        self.end = 0
        self.is_busy = False
        self.is_urgent = False
        self.track = Track()
        self.sending: Sequence[Write] = ()
        self.on_committed: Callable[[list[Write], ProduceReply], None] = lambda *_: None
        self.on_refused: Callable[[Write, ZBrokerError], None] = lambda *_: None
        self.on_idle: Callable[[], None] = lambda: None
        self._requests = requests
        self._host = requests.tasks.host
        self._log = requests.writer(partition, claim, sequence)
        self._waiting: deque[Write] = deque()
        self._has_work = Signal(self._host)
        self._pause_end: float | None = None
        self._pause_changed = Signal(self._host)
        self._sent_at = inf
        self._stalled_at = -inf

    @property
    def record_max(self) -> int:
        """The `size` of the largest record that the topic takes."""
        return self.max_batch - BATCH_OVERHEAD

    def is_stalled(self) -> bool:
        """Returns whether a batch takes long, or has just taken long."""
        now = self._host.clock()
        return now > self._sent_at + STALL_S or now < self._stalled_at + AFTERMATH_S

    def append(self, write: Write) -> None:
        """Has a record written."""
        if not self._waiting:
            self.is_busy = True
            self._has_work.notify()
        self._waiting.append(write)

    def skip_pause(self) -> None:
        """Has the waiting records written as soon as no batch is under way."""
        self.is_urgent = True
        self._pause_changed.notify()

    async def fence(self) -> None:
        """Writes a batch without a record. No batch of a predecessor, or of an earlier sequence, can follow it."""
        reply = await self._send(encode_fence())
        if reply.duplicate:  # if an old disk image has brought a generation back, more of its batches may follow
            self.end = await self.find_end()

    async def find_end(self) -> int:
        """Returns the offset behind the partition's last committed batch."""
        return (await self._requests.reader(self.partition).offsets(isolation="uncommitted")).offset

    async def run(self) -> None:
        """Writes batches. Raises the error with which the server ends, such as `ProducerFenced`."""
        pauses = Pauses()
        was_held = False
        while True:
            if not self._waiting:
                self.is_busy = False
                self.on_idle()
            await self._has_work.until(self._waiting.__len__)
            writes, is_full = self._take_batch()
            pauses.on_batch(self._host.clock(), len(writes), was_held=was_held)
            is_lone = len(writes) == 1 and not self.is_urgent
            self.is_urgent = False
            await self._write(writes)
            if is_lone and not self._waiting:
                self.is_busy = False
                self.on_idle()
            was_held = False
            # A record that came during the write is no answer to it, so more records may follow.
            if not is_full and not self.is_urgent and (self._waiting or not pauses.may_omit):
                await self._pause_until(pauses.end)
                was_held = bool(self._waiting) and not self.is_urgent

    async def _pause_until(self, end: float) -> None:
        """Waits until a time, or until `skip_pause` is called."""
        if (seconds := end - self._host.clock()) > 0:
            self._pause_end = end
            self._host.call_later(seconds, partial(self._on_pause_over, end))
            await self._pause_changed.until(lambda: self.is_urgent or self._pause_end is None)

    def _on_pause_over(self, end: float) -> None:
        if end == self._pause_end:  # the timer of a skipped pause must not end a later pause
            self._pause_end = None
            self._pause_changed.notify()

    def _take_batch(self) -> tuple[list[Write], bool]:
        """Returns the records of the next batch, and whether others had to stay behind."""
        waiting = self._waiting
        writes = [waiting.popleft()]
        room = min(self.record_max, self.batch_bytes) - writes[0].size
        while waiting and (room := room - waiting[0].size) >= 0:
            writes.append(waiting.popleft())
        return writes, bool(waiting)

    async def _write(self, writes: list[Write]) -> None:
        base = writes[0].timestamp
        batch = encode_batch(
            [(write.timestamp - base, write.key, write.value, write.headers) for write in writes],
            base_timestamp=base, max_timestamp=max([write.timestamp for write in writes]), with_crc=False,
        )  # fmt: skip
        self.sending = writes
        try:
            reply = await self._send(batch)
        except (InvalidRecord, MessageTooLarge) as error:
            if error.outcome_unknown:  # or a late attempt might pass for the next batch, which has its sequence
                await self.fence()
            self.sending = ()
            self._waiting.extendleft(reversed(self._sort_out(writes, error)))
        else:
            self.sending = ()
            self.on_committed(writes, reply)

    def _sort_out(self, writes: list[Write], error: ZBrokerError) -> list[Write]:
        """Passes on the records for which a batch was refused, and returns the others."""
        if is_schema_refusal(error):
            refused = misfit_errors(self.partition.topic, error, len(writes))
        elif isinstance(error, MessageTooLarge) and "limit" in error.details:
            self.max_batch = error.details["limit"]
            refused = {index: error for index, write in enumerate(writes) if write.size > self.record_max}
        else:
            raise error
        for index, reason in refused.items():
            self.on_refused(writes[index], reason)
        return [write for index, write in enumerate(writes) if index not in refused]

    async def _send(self, batch: bytearray) -> ProduceReply:
        self._sent_at = self._host.clock()
        try:
            # A leader forgets a quiet producer, and must then take any sequence.
            reply = await self._log.append(batch, any_sequence=True)
        finally:
            if self._host.clock() > self._sent_at + STALL_S:
                self._stalled_at = self._host.clock()
            self._sent_at = inf
        if reply.base_offset < self.end:
            raise Resignation(f"{self.partition.name} has gone back, as after a start from an old disk image")
        self.end = reply.base_offset + read_header(batch).span
        return reply
