"""Finds the jobs of revoked Celery tasks, makes them due, and removes each revocation once it has no unfinished job.

A revocation names a task's id, which is inside a record's value. So only reading the records shows which jobs it
concerns. This search is not needed to keep a revoked task from running, since each job is checked when it is leased
(`revocations`). But without the search, a revoked job that is delayed would stay until it is due, and revocations would
pile up for ever.

One search serves all new revocations, and at most one search runs at a time:

1. It asks the leaders where the partitions end.
2. It reads the records of all unfinished jobs up to there, except those that the queue has copied.
3. It looks at the copies. They come last, so that a job that gets a copy during step 2 is not missed.

The jobs that it has found are then checked from time to time (the *sweep*). A revocation is removed only after a whole
search, and when all its jobs are finished. If the search has found none, that is at once.

Nothing of this is stored, so a new coordinator searches again.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

import msgspec

from zbroker.core.queues.chunks import Chunk, Gap
from zbroker.core.queues.ledger import Ledger
from zbroker.core.queues.reader import RETRY_MS, EndCheck, Reader, Source
from zbroker.core.queues.records import BY_RUN_TIME, EXPIRED
from zbroker.core.queues.revocations import Revocations

PAUSE_MS = 1000
"""The least time between two searches, and between two looks at the jobs that were found."""
PAUSE_FACTOR = 4
"""The pause is so many times as long as the last search, so that a large backlog is not read constantly."""
PAUSE_MS_MAX = 60_000
REVOCATIONS_LISTED_PER_US = 10
"""The estimated cost of beginning a search, in the ledger's budget."""
REVOCATIONS_PER_PAUSE_MS = 5
"""The pause between two sweeps grows by a ms for so many revocations, so that long sweeps are rare."""

Places = list[tuple[Source, int]]


class _Search(msgspec.Struct):
    """A search that is under way.

    Attributes:
        found: the tasks that it serves, each with its jobs so far.
        check: its `ends` are those of the partitions that are still to be read.
        offset: all jobs before it were looked at, in the first of these partitions.
    """

    found: dict[bytes, Places]
    check: EndCheck
    began_at: int
    offset: int = 0
    read_at: int = 0


class Revoker:
    """Makes the searches of one queue."""

    def __init__(
        self,
        ledger: Ledger,
        reader: Reader,
        revocations: Revocations,
        sources: dict[int, Source],
        start_task: Callable[[Iterator[None]], None],
    ) -> None:
        self._ledger = ledger
        self._reader = reader
        self._revocations = revocations
        self._sources = sources
        self._start_task = start_task
        self._search: _Search | None = None
        self._found: dict[bytes, Places] = {}
        self._is_busy = False
        self._search_at = 0
        self._sweep_at = 0
        reader.on_revoked_read = self._on_read

    def look_after(self) -> None:
        """Takes the next step, if one is due."""
        now = self._ledger.moment.now
        if self._is_busy or self._ledger.moment.refusal is not None:
            return
        unsearched = self._revocations.unsearched
        if self._search is None and unsearched and now >= self._search_at:
            check = self._reader.check_ends(list(self._sources.values()))
            self._search = _Search({task: [] for task in unsearched}, check, now)
            self._ledger.budget -= len(unsearched) // REVOCATIONS_LISTED_PER_US
            unsearched.clear()
        if self._search is not None:
            self._go_on(self._search)
        elif self._found and now >= self._sweep_at:
            self._start(self._sweep())

    def remove_all(self) -> Iterator[None]:
        """Removes all revocations, since the queue is deleted."""
        self._search = None
        for task in list(self._revocations.tasks):
            self._revocations.remove(task)
            yield

    def _start(self, steps: Iterator[None]) -> None:
        def task() -> Iterator[None]:
            yield from steps
            self._is_busy = False

        self._is_busy = True
        self._start_task(task())
        self._ledger.budget = 0  # so that another step follows at once

    def _go_on(self, search: _Search) -> None:
        """Sends a search's next read, or ends the search if all partitions are read."""
        now = self._ledger.moment.now
        if search.check.pending:
            return
        if search.check.has_failed:
            self._revocations.unsearched |= dict.fromkeys(search.found)
            self._search, self._search_at = None, now + PAUSE_MS
            return
        ends = search.check.ends
        while ends:
            source, (end, _) = next(iter(ends.items()))
            if self._has(source) and source.cursor is not None:
                if not source.is_checked:
                    return
                offset = source.first_needed(max(search.offset, source.cut_at))
                if offset < min(end, source.end):
                    if now >= search.read_at and self._reader.read_for_revoked(source, offset):
                        search.read_at = now + RETRY_MS  # in case the answer has no records
                    return
            del ends[source]
            search.offset = 0
        self._start(self._end(search))

    def _has(self, source: Source) -> bool:
        return self._sources.get(source.tag) is source

    def _on_read(self, source: Source, chunk: Chunk, first: int) -> None:
        search = self._search
        if search is None or self._is_busy or search.check.pending or next(iter(search.check.ends), None) is not source:
            return
        # The answer to a read of an earlier search may begin beyond jobs that this search has not seen.
        if first <= source.first_needed(max(search.offset, source.cut_at)):
            self._start(self._look_at(search, source, chunk, first, source.generation))

    def _look_at(self, search: _Search, source: Source, chunk: Chunk, first: int, generation: int) -> Iterator[None]:
        offset = max(first, search.offset)
        while offset < chunk.stop:
            if source.generation != generation:
                return
            self._ledger.budget -= 1
            record = chunk.record(offset, self._ledger) if self._is_unfinished(source, offset) else Gap(offset + 1, -1)
            if not isinstance(record, Gap):
                self._check_job(search, source, offset, record.value)
            offset = search.offset = record.stop if isinstance(record, Gap) else offset + 1
            yield
        search.read_at = 0

    def _check_job(self, search: _Search, source: Source, offset: int, value: bytes | None) -> None:
        """Adds a job to the search's results if its task is searched for, and makes the job due if it is delayed."""
        task = self._revocations.find_in(value)
        if task is None or task not in search.found:
            return
        search.found[task].append((source, offset))
        entry = source.entry(offset)
        if entry is not None and not entry.is_dead and offset not in source.leases:
            source.set_aside(offset, BY_RUN_TIME | entry.flags & EXPIRED, entry.attempts, 0, entry.key)

    def _end(self, search: _Search) -> Iterator[None]:
        for source in list(self._sources.values()):
            for offset in source.copies.offsets():
                if offset in source.copies and (copy := source.copies.get(offset)) is not None:
                    self._check_job(search, source, offset, copy.value)
                yield
        now = self._ledger.moment.now
        self._found |= search.found
        self._search, self._search_at = (
            None,
            now + min(max(PAUSE_MS, PAUSE_FACTOR * (now - search.began_at)), PAUSE_MS_MAX),
        )
        yield from self._sweep()

    def _sweep(self) -> Iterator[None]:
        """Removes the revocations whose jobs are all finished. One that was repeated waits for the next search."""
        for task, places in list(self._found.items()):
            self._ledger.budget -= 1 + len(places)
            if task in self._revocations.unsearched:
                del self._found[task]
            elif not any(self._is_unfinished(*place) for place in places):
                del self._found[task]
                self._revocations.remove(task)
            yield
        self._sweep_at = self._ledger.moment.now + PAUSE_MS + len(self._found) // REVOCATIONS_PER_PAUSE_MS

    def _is_unfinished(self, source: Source, offset: int) -> bool:
        if source.cursor is None or not self._has(source):
            return False
        return offset >= source.cursor.offset or offset in source.leases or source.entry(offset) is not None
