"""Copies the records of jobs that are set aside for long into the queue's state, and applies erasures to the copies.

A job's record is in its topic's log. Unless the queue lets its jobs expire, it keeps retention from deleting the log
from its first unfinished job on. So one job that is delayed for a month would keep a month of finished records on the
disk. Once the job has a copy of its record (`copies`), it no longer needs the log, and retention can pass it.

Jobs are copied in the order of their offsets, once their records have reached `AGE_SHARE` of the topic's retention. For
example, with a retention of 4 days, a job that is delayed for 30 days is copied after 3 days. Most jobs are finished
before that, and are never copied.

No job depends on this timing: until its copy is committed, it holds retention back. So does a job that cannot have a
copy, because its record is too large or unreadable. Later jobs get no copy meanwhile, since that would free nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import chain

from zbroker.core.queues.chunks import Chunk, Gap, TooManyHeaders
from zbroker.core.queues.copies import COPY_BYTES, RECORD_BYTES_MAX, size_of
from zbroker.core.queues.jobs import JOB_US, NEVER
from zbroker.core.queues.ledger import Ledger
from zbroker.core.queues.reader import Reader, Source, Uncopied
from zbroker.protocol.batch import MAX_INT64
from zbroker.protocol.messages import JobRecord
from zbroker.shared.queue_settings import HoldCause

QUEUE_BYTES_MAX = 32 << 20
"""The most memory for the copies of one queue."""
AGE_SHARE = 0.75
"""The share of the topic's retention after which a record is copied."""
REREAD_MS = 60_000
"""How long it takes until a record is read again that could not be copied."""


class Copier:
    """Makes the copies of one queue. In each partition, at most one background task copies at a time (`_busy`)."""

    def __init__(self, ledger: Ledger, reader: Reader, start_task: Callable[[Iterator[None]], None]) -> None:
        self._ledger = ledger
        self._reader = reader
        self._start_task = start_task
        self._busy: set[Source] = set()
        reader.on_copy_read = self._on_read

    def look_after(self, source: Source) -> None:
        """Reads the first job without a copy, if it may be time to copy it."""
        if not (source.aside and self._copies_from(source) and self._has_room()) or source in self._busy:
            return
        offset = source.first_uncopied()
        last = source.uncopied
        if offset == NEVER or self._ledger.moment.copy_allowance <= 0:
            return
        if last is not None and last.cause and offset == last.offset:
            if self._ledger.moment.run_time < last.since + REREAD_MS:
                return
        elif last is not None and not last.cause and offset >= last.offset and not self._is_old(source, last.since):
            return
        self._reader.read_for_copy(source, offset)

    def cause_of_hold(self, source: Source, offset: int) -> HoldCause:
        """Returns why the job at the lowest offset that the queue needs of a partition holds retention back."""
        if source.entry(offset) is None or offset in source.leases:
            return "leased" if offset in source.leases else "waiting"
        if not self._ledger.moment.may_copy:
            return "old_level"
        if source.topic.compacts:
            return "compacted"
        if not self._has_room():
            return "no_room"
        return source.uncopied.cause if source.uncopied is not None and source.uncopied.offset == offset else ""

    def _copies_from(self, source: Source) -> bool:
        """Returns whether a partition's jobs get copies at all. That needs a queue that holds retention back."""
        # In a compacted topic, a newer record of its key ends a job, which a copy would hide.
        is_held = self._ledger.settings.holds and source.topic.retention is not None
        return is_held and self._ledger.moment.may_copy and not source.topic.compacts

    def _has_room(self) -> bool:
        return self._ledger.moment.has_copy_room and self._ledger.copies_bytes < QUEUE_BYTES_MAX

    def _is_old(self, source: Source, appended: int) -> bool:
        return self._ledger.moment.run_time - appended >= AGE_SHARE * (source.topic.retention or 0)

    def _on_read(self, source: Source, chunk: Chunk, first: int) -> None:
        if source not in self._busy:
            self._busy.add(source)
            self._start_task(self._copy_chunk(source, chunk, first, source.generation))

    def _copy_chunk(self, source: Source, chunk: Chunk, first: int, generation: int) -> Iterator[None]:
        """Copies the records of a chunk's jobs that are set aside, up to the first that cannot be copied now."""
        ledger = self._ledger
        for offset in chain.from_iterable(source.walk(first, chunk.stop)):
            yield
            while isinstance(found := chunk.record(offset, ledger), Gap) and found.stop == offset:
                yield
            may_go_on = self._copies_from(source) and self._has_room() and ledger.moment.copy_allowance > 0
            if source.generation != generation or not may_go_on:
                break
            ledger.budget -= JOB_US
            if offset in source.copies or offset in source.leases or source.entry(offset) is None:
                continue
            if isinstance(found, Gap) and found.error:
                cause: HoldCause = "large" if isinstance(found, TooManyHeaders) else "unreadable"
                source.uncopied = Uncopied(offset, ledger.moment.run_time, cause)
                break
            if isinstance(found, Gap):
                source.finish_without_record(offset, found)
                continue
            header = chunk.header
            if not self._is_old(source, header.run_time):
                source.uncopied = Uncopied(offset, header.run_time, "")
                break
            timestamp = min(header.timestamp_of(found.timestamp_delta), MAX_INT64)
            record = JobRecord(timestamp, found.key, found.value, found.headers, header.leader_epoch)
            if (size := size_of(record)) > RECORD_BYTES_MAX:
                source.uncopied = Uncopied(offset, ledger.moment.run_time, "large")
                break
            source.copy(offset, record)
            ledger.moment.copy_allowance -= COPY_BYTES + size
        self._busy.remove(source)
        self.look_after(source)


def erase_copies(source: Source) -> Iterator[None]:
    """Finishes the jobs whose copies are erased. A leased job loses the copy's contents, and ends with its lease."""
    for offset in source.copies.offsets():
        if source.copies.is_erased(offset):
            if offset in source.leases:
                source.copy(offset, None)
            else:
                source.finish_erased(offset)
        yield
