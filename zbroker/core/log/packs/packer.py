"""Decides which segment of a log is packed next, and in which steps. It stores nothing, and does no I/O.

A segment of small batches consists mostly of headers, and takes far less disk as packs. So each sealed, committed
segment is encoded in slices, and written to a temporary file. The *exchange* then puts that file in the place of the
plain one. A segment stays plain if packing does not halve it, or if it has damage. Compacted topics are not packed.

========== ================================================ ==========
state      on                                               next
========== ================================================ ==========
idle       `start`                                          encoding
encoding   enough slices for a write, or the last slice     writing
encoding   damage, or the bytes do not shrink by half       discarding
writing    more slices follow                               encoding
writing    the file is finished                             delayed
delayed    `start`, after the delay or in a hurry           ready
ready      a checkpoint names the segment as sealed         exchanging
exchanging the files are exchanged                          idle
any        an error, or `abort`; a write or exchange ends   discarding
           first
discarding no temporary file is left                        idle
========== ================================================ ==========

Packs have no flush marks, by which recovery tells damage from a torn write. So the exchange waits for a checkpoint
that covers the segment: recovery scans only what follows a checkpoint.

A cheap SD card confirms flushes that it has not done yet, and all replicas pack a segment at about the same time. So a
finished file waits for `SWAP_DELAY_MS` before it replaces the only other form of its records. Other segments are packed
meanwhile.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator
from typing import NamedTuple

import msgspec

from zbroker.core.log.checkpointer import Checkpointer
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.events import LogEvent, PackingDelayed
from zbroker.core.log.log_view import LogView
from zbroker.core.log.os_errors import LIMIT_ERRORS
from zbroker.core.log.packs.encoder import PACK_TARGET_BYTES, Slice, encode_slice
from zbroker.core.log.packs.forms import PackWriter
from zbroker.core.log.packs.requests import DiscardPacked, Encode, EncodeSlice, ExchangePacked, WritePacked
from zbroker.core.log.segment import Segment
from zbroker.core.log.storage import Completion, StorageRequest
from zbroker.errors import DataDamaged, DiskFull, ZBrokerError

WRITE_BYTES = 512 << 10
"""So many packed bytes are written together. Before each write, they must be at most half of the plain bytes, so a
segment of large batches costs one read and no write."""
RETRY_MS = 1000
"""The pause after a first error. It doubles with each further error, because every try wears the disk."""
FULL_DISK_RETRY_MAX_MS = 60_000
SWAP_DELAY_MS = 300_000
LOOKS_A_CHECKPOINT = 100
"""A checkpoint is saved after so many sealed segments had to be read only to learn their packed size, or that they do
not shrink. The checkpoint records both, which spares the next start these reads."""


class PackTools(msgspec.Struct, frozen=True):
    """What a node gives its logs to pack with.

    Attributes:
        encode: encodes a slice, and yields the processor to other work.
        encode_urgently: encodes a slice that something waits for.
        raise_format: see `WritePacked`.
        pack_bytes: see `encoder.PACK_TARGET_BYTES`. Simulations lower it.
        swap_delay_ms: how long a finished file waits for its exchange. Tests and benchmarks lower it.
    """

    encode: Encode = encode_slice
    encode_urgently: Encode = encode_slice
    raise_format: Callable[[], None] = lambda: None
    pack_bytes: int = PACK_TARGET_BYTES
    swap_delay_ms: int = SWAP_DELAY_MS


class _Retry(NamedTuple):
    """When to try again, and the pause after the next error."""

    at: int = 0
    pause: int = RETRY_MS


class _Job(msgspec.Struct):
    """The packing of one segment.

    Attributes:
        slices: those that are not written yet.
        request: the outstanding request; None while the file is delayed, or is ready for the exchange.
        packed_size: the size of the finished file; 0 before.
    """

    segment: Segment
    writer: PackWriter
    tools: PackTools
    slices: list[Slice] = []
    request: StorageRequest | None = None
    has_file: bool = False
    packed_size: int = 0
    delayed_until: int = 0
    is_aborted: bool = False


class Packer:
    """Packs the sealed, committed segments of one log, one at a time.

    Attributes:
        tools: None for a log that is never packed, such as the metadata log.
        is_urgent: a copy or a restore waits until this log's backlog is packed.
        hurries: something on this node waits for packing, so the next slices are encoded urgently. At `start`, it
            is this log that cannot wait, so no file is delayed.
        is_ready: a finished file waits for `make_exchange`. The log asks after every write, so this is no property.
        has_looked_in_vain: the segment that was tried last is from before the node's start, and does not shrink.
            Thousands of such segments may follow.
        saved_bytes: by how much the packed segments are smaller than their plain forms.
    """

    def __init__(self, log: LogView, checkpointer: Checkpointer) -> None:
        self._log = log
        self._checkpointer = checkpointer
        self.tools: PackTools | None = None
        self.is_urgent = False
        self.hurries = False
        self.is_ready = False
        self.has_looked_in_vain = False
        self.saved_bytes = 0
        self._job: _Job | None = None
        self._waiting: list[Segment] = []
        """The sealed segments that are neither packed nor known to stay plain, in order."""
        self._delayed: dict[int, _Job] = {}
        """The finished jobs by base offset, the oldest first. Their segments are still waiting."""
        self._discards = 0
        """How many requests to discard a delayed file are outstanding."""
        self._damaged: set[int] = set()
        """The segments that stay plain until the next start, by base offset."""
        self._held: set[int] = set()
        """The segments that an erasure may replace, by base offset."""
        self._found_below = 0
        """The segments below this offset were sealed before the start."""
        self._unsaved_looks = 0
        self._retries: dict[int, _Retry] = {}
        """By base offset, so that a bad block in one segment does not hold up the others."""
        self._full_disk_retry = _Retry()

    # Which segments ---

    def on_sealed(self, segment: Segment) -> None:
        """Notes that a segment has got a successor."""
        if segment.size and not segment.packed_size and not segment.stays_plain:
            self._waiting.append(segment)

    def on_recovered(self, opened_packs: int) -> None:
        """Notes which segments were there at the start, and has the sizes saved if many packed files were read."""
        if opened_packs >= LOOKS_A_CHECKPOINT:
            self._checkpointer.is_due = True
        self._found_below = self._log.segments[-1].base_offset if self._log.segments else 0

    def on_segments_replaced(self) -> None:
        """Takes over the segments that recovery, a truncation, retention or compaction has left."""
        segments = self._log.segments
        sealed = {segment.base_offset: segment for segment in segments[:-1]}
        self.saved_bytes = sum(segment.size - segment.packed_size for segment in segments if segment.packed_size)
        self._damaged.intersection_update(sealed)
        for active in segments[-1:]:  # a truncation may have opened it again
            active.stays_plain = False
        self._retries = {base: retry for base, retry in self._retries.items() if base in sealed}
        self._waiting = []
        for base, segment in sealed.items():
            if base not in self._damaged:
                self.on_sealed(segment)

    def on_truncation_refused(self, copies: list[Segment]) -> None:
        """Notes a segment that a truncation has unpacked before it was refused, from the request's segments."""
        plain = {copy.base_offset for copy in copies if not copy.packed_size}
        for segment in self._log.segments:
            if segment.base_offset in plain:
                segment.packed_size = 0
        self.on_segments_replaced()

    @property
    def has_work(self) -> bool:
        """Whether a segment may have to be packed, now or later."""
        return bool(self._waiting) and self.tools is not None and not self._log.settings.compact

    def backlog(self, from_offset: int, high_watermark: int) -> int:
        """Returns how many committed segments that end beyond an offset wait to be packed.

        A segment that has met another error than a full disk does not count, since waiting for it might never end.
        """
        return sum(each.base_offset not in self._retries for each in self._iter_packable(from_offset, high_watermark))

    def _iter_packable(self, from_offset: int, high_watermark: int) -> Iterator[Segment]:
        """Yields the waiting segments that are committed and have no known damage, the newest first."""
        if not self.has_work:
            return
        for segment in reversed(self._waiting):
            base, end = segment.base_offset, segment.end_offset
            if end <= from_offset:
                return
            is_damaged = any(first < end and base < behind for first, behind in self._log.damaged)
            if end <= high_watermark and not is_damaged and base not in self._held:
                yield segment

    # Steps ---

    @property
    def is_running(self) -> bool:
        """Whether a segment is being packed."""
        return self._job is not None

    @property
    def is_writing(self) -> bool:
        """Whether a request that changes a temporary file is outstanding."""
        job = self._job
        return self._discards > 0 or (job is not None and isinstance(job.request, WritePacked | DiscardPacked))

    def start(self, high_watermark: int, now: int) -> bool:
        """Begins to exchange a delayed file, or else to pack a segment. Returns False if neither is possible now.

        The newest segment goes first, because it stays longest. If the disk is full, the smallest does.
        """
        log = self._log
        if self.is_running or log.state != "open" or log.is_truncating:
            return False
        if self._end_delay(now):
            return True
        if now < self._full_disk_retry.at:
            return False
        packable = self._iter_packable(log.start_offset, high_watermark)
        unbegun = (each for each in packable if each.base_offset not in self._delayed)
        due = (each for each in unbegun if now >= self._retries.get(each.base_offset, _Retry()).at)
        segment = min(due, key=lambda each: each.size, default=None) if self._full_disk_retry.at else next(due, None)
        if segment is None or self.tools is None:
            return False
        self.has_looked_in_vain = False
        self._job = _Job(segment, PackWriter(log.folder, segment), self.tools)
        self._encode(self._job)
        return True

    def _end_delay(self, now: int) -> bool:
        """Makes the oldest delayed file ready, if its delay is over or its room is needed. Returns whether it did."""
        job = next(iter(self._delayed.values()), None)
        if job is None or not (now >= job.delayed_until or self.hurries or self._full_disk_retry.at):
            return False
        self._job = self._delayed.pop(job.segment.base_offset)
        self.is_ready = True
        self._log.proceed()
        return True

    def make_exchange(self) -> ExchangePacked | None:
        """Returns the maintenance request for the finished file, or None if a checkpoint has to come first."""
        job = self._job
        assert job is not None
        if job.segment.end_offset > self._checkpointer.sealed_below:
            return None
        self.is_ready = False
        job.request = ExchangePacked(owner=self._log.folder, lane="flush", base=job.segment.base_offset)
        return job.request

    def on_checkpoint_refused(self, now: int) -> None:
        """Gives up a file that waits for a checkpoint, since the checkpoint may need its room."""
        job = self._job
        if job is not None and self.is_ready and job.segment.end_offset > self._checkpointer.sealed_below:
            self._wait_for_room(now)
            self._discard(job)

    def abort(self) -> None:
        """Stops packing all segments, because they may change or go. An exchange that is under way ends first."""
        self._abort_segments(lambda _: True)

    def on_deleting(self, bases: list[int]) -> None:
        """Stops packing the segments that retention deletes."""
        self._abort_segments(bases.__contains__)

    def hold(self, base: int) -> bool:
        """Leaves a segment as it is until `release`. Returns False, and does not hold it, while it is being packed."""
        if self._job is not None and self._job.segment.base_offset == base:
            return False
        self._held.add(base)
        self._abort_segments(base.__eq__)  # a delayed file would bring the erased records back
        return True

    def release(self, base: int) -> None:
        """Lets a segment be packed again."""
        self._held.discard(base)

    def _abort_segments(self, is_chosen: Callable[[int], bool]) -> None:
        for base in list(filter(is_chosen, self._delayed)):
            self._discards += 1
            self._log.submit(self._make_discard(self._delayed.pop(base)))
        job = self._job
        if job is not None and is_chosen(job.segment.base_offset):
            job.is_aborted = True
            if job.request is None or isinstance(job.request, EncodeSlice):
                self._discard(job)

    def on_log_failed(self) -> None:
        """Forgets all jobs. The next start removes their temporary files."""
        self._delayed.clear()
        self._job = None
        self.is_ready = False

    def on_done(self, completion: Completion, now: int) -> LogEvent | None:
        """Takes the result of one of `PACK_REQUESTS`, and submits the next request."""
        job, request, error = self._job, completion.request, completion.error
        if job is None or request is not job.request:
            self._discards -= isinstance(request, DiscardPacked)
            return None  # or it is the slice of an aborted job
        job.request = None
        if isinstance(request, DiscardPacked):
            self._job = None
        elif isinstance(request, ExchangePacked) and error is None:
            self._on_exchanged(job)
        elif isinstance(request, ExchangePacked) and error is not None and not isinstance(error, LIMIT_ERRORS):
            return self._log.fail(error)
        elif job.is_aborted:
            self._discard(job)
        elif error is not None:
            return self._on_error(job, error, now)
        elif isinstance(request, EncodeSlice):
            self._on_encoded(job, completion.result)
        elif completion.result:
            self._begin_delay(job, completion.result, now)
        else:
            self._encode(job)
        return None

    def _encode(self, job: _Job) -> None:
        job.request = EncodeSlice(
            owner=self._log.folder, lane="pack", segment=job.segment, pack_bytes=job.tools.pack_bytes,
            start=job.slices[-1].end if job.slices else job.writer.end,
            encode=job.tools.encode_urgently if self.hurries else job.tools.encode,
        )  # fmt: skip
        self._log.submit(job.request)

    def _on_encoded(self, job: _Job, found: Slice | list[tuple[int, int]]) -> None:
        if not isinstance(found, Slice):
            undeleted = merge_ranges(found, self._log.start_offset)  # deleting is how damaged records are given up
            self._log.damaged = merge_ranges([*self._log.damaged, *undeleted])
            self._leave_damaged(job)
            return
        job.slices.append(found)
        is_last = found.end.position >= job.segment.size
        if not is_last and found.end.at - job.writer.end.at < WRITE_BYTES:
            self._encode(job)
        elif 2 * found.end.at > found.end.position:
            self._leave_plain(job)
        else:
            self._write(job, is_last=is_last)

    def _write(self, job: _Job, *, is_last: bool) -> None:
        job.request = WritePacked(
            owner=self._log.folder, lane="compaction", writer=job.writer, slices=job.slices, is_last=is_last,
            raise_format=job.tools.raise_format,
        )  # fmt: skip
        job.slices = []
        job.has_file = True
        self._log.submit(job.request)

    def _begin_delay(self, job: _Job, packed_size: int, now: int) -> None:
        job.packed_size = packed_size
        job.delayed_until = now + job.tools.swap_delay_ms
        self._delayed[job.segment.base_offset] = job
        self._job = None
        self._checkpointer.is_due = True  # it flushes the file's name, and gives `settle` the segment's size

    def _on_exchanged(self, job: _Job) -> None:
        job.segment.packed_size = job.packed_size
        self.saved_bytes += job.segment.size - job.packed_size
        self._stop_waiting(job.segment)
        self._full_disk_retry = _Retry()
        self._job = None

    def _on_error(self, job: _Job, error: OSError | ZBrokerError, now: int) -> LogEvent | None:
        if isinstance(error, DataDamaged):
            self._leave_damaged(job)
            return None
        if isinstance(error, DiskFull):
            self._wait_for_room(now)
        else:
            pause = self._retries.get(job.segment.base_offset, _Retry()).pause
            self._retries[job.segment.base_offset] = _Retry(now + pause, 2 * pause)
        self._discard(job)
        return PackingDelayed(str(error))

    def _wait_for_room(self, now: int) -> None:
        pause = self._full_disk_retry.pause
        self._full_disk_retry = _Retry(now + pause, min(2 * pause, FULL_DISK_RETRY_MAX_MS))

    def _leave_damaged(self, job: _Job) -> None:
        self._damaged.add(job.segment.base_offset)
        self._stop_waiting(job.segment)
        self._discard(job)

    def _leave_plain(self, job: _Job) -> None:
        job.segment.stays_plain = True
        self._stop_waiting(job.segment)
        self._discard(job)
        # A new segment's mark is saved with the checkpoint of the next segment. An idle log would never save one.
        if job.segment.base_offset < self._found_below:
            self.has_looked_in_vain = True
            self._unsaved_looks += 1
            if self._unsaved_looks >= LOOKS_A_CHECKPOINT or not self._waiting:
                self._unsaved_looks = 0
                self._checkpointer.is_due = True

    def _stop_waiting(self, segment: Segment) -> None:
        with contextlib.suppress(ValueError):
            self._waiting.remove(segment)

    def _discard(self, job: _Job) -> None:
        self.is_ready = False
        if job.has_file:
            job.request = self._make_discard(job)
            self._log.submit(job.request)
        else:
            self._job = None

    def _make_discard(self, job: _Job) -> DiscardPacked:
        return DiscardPacked(owner=self._log.folder, lane="compaction", writer=job.writer)
