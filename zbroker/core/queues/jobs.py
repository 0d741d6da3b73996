"""Keeps the unfinished jobs of one partition of a queue: its cursor, pages and leases, and the next job of each key.

Each record is a job. The state lists only what is unfinished, so it does not grow with the finished jobs or with the
backlog. A job is in exactly one of these states:

- At or after the *cursor*: it has not been examined yet.
- *Leased*: a worker has it. If it came from a page, its entry stays there meanwhile, and is marked in `Page.leased`.
- *Set aside*: it has an entry in a page, and no lease. It is delayed, waits for its key, is ready for a worker, or is
  dead, which means that it has failed for good.
- Finished: it is before the cursor, and has neither a lease nor an entry.

A *page* has the entries for 64 consecutive offsets (`PAGE_OFFSETS`). An offset divided by 64 gives the page's number,
and the remainder is the job's bit in the page's masks. Pages stay packed as they are stored. A page has one timer per
kind of entry, not one per job.

For example, the cursor is at 70, job 3 is dead, job 65 waits for a retry, and job 69 is leased for the first time. Then
page 0 has one entry and the bit 3 in `present` and `dead`, page 1 has one entry and the bit 1 in `present`, and
`leases` has 69. All other jobs below 70 are finished.

In a queue that is ordered by key, at most one job of a key is leased. Only the key's first job that is not dead is
*offered*, that is, marked as ready, and only while no job of the key is leased.

An entry has a time and a *kind*, which says by which clock that time counts, or that the job is dead. `ledger.reached`
has, for each kind, the time up to which entries are due. A dead job is deleted when it is due. A key is a hash, and 0
for a job that needs no order.

All changes of pages and leases go through this module, so it also tracks what has to be written.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import OrderedDict
from collections.abc import Iterator
from heapq import heappush
from typing import Any

import msgspec

from zbroker.core.queues.copies import Copies
from zbroker.core.queues.discards import Discards
from zbroker.core.queues.ledger import ITEM_US, Ledger
from zbroker.core.queues.records import (
    DEAD,
    ENTRY,
    EXPIRED,
    KIND,
    PAGE_OFFSETS,
    CursorValue,
    Entry,
    ErrorValue,
    Lease,
    PageValue,
    StoredPartition,
    partition_tag,
)
from zbroker.protocol.batch import EncodedRecord

ERRORS_MAX = 10_000
"""The most dead jobs of a queue whose error messages are kept."""
ERROR_BYTES = 1000
"""The most bytes that are kept of an error message."""
EPOCHS_KEPT = 8
"""How many of the latest leader epochs a cursor remembers, to find its place again if the log loses its end."""
NEVER = 1 << 63
"""Stands for no offset or no time. It is higher than all real ones."""
JOB_US = 8
"""The estimated cost of changing one entry, in microseconds."""
PAGE_US = 30
"""The estimated cost of looking at all entries of a page, in microseconds."""


class Page(msgspec.Struct, gc=False):
    """The jobs that are set aside among 64 offsets. In a mask, bit n stands for the nth of these offsets.

    `data` has one entry for each bit of `present`, in the order of the offsets. The masks `dead`, `leased`, `ready` and
    `suspect` are parts of `present`, and do not overlap. A page without entries is deleted.

    Attributes:
        ready: the jobs that any worker can take now.
        suspect: the jobs that could be taken now, but may have crashed earlier workers. These are not in `ready`.
        wakes: for each kind of entry, the time of the page's timer.
    """

    data: bytes = b""
    present: int = 0
    dead: int = 0
    leased: int = 0
    ready: int = 0
    suspect: int = 0
    wakes: tuple[int, ...] = (NEVER, NEVER, NEVER)


def offsets_in(number: int, mask: int) -> Iterator[int]:
    """Yields the offsets in a page's mask, in ascending order."""
    while mask:
        bit = mask & -mask
        mask ^= bit
        yield number * PAGE_OFFSETS + bit.bit_length() - 1


class PartitionJobs:
    """The unfinished jobs of one partition.

    Attributes:
        stored_id: identifies the topic in the stored records.
        cursor: None until the leader has reported where the queue begins.
        leases: each lease with its worker, by offset.
        numbers: the page numbers, sorted.
        ready: the numbers of pages that may have ready jobs, in the order in which they became ready.
        suspects: the same for suspect jobs.
        due: the topic's partitions that may have ready or suspect jobs. This partition adds itself.
        keys: by key hash, the sorted offsets of the jobs before the cursor that are neither finished nor dead.
        aside: the number of jobs in pages that are not leased.
        dead: how many of the `aside` jobs are dead.
        waiting: how many of the `aside` jobs are ready or suspect.
    """

    def __init__(self, ledger: Ledger, stored_id: str, number: int) -> None:
        self.ledger = ledger
        self.stored_id = stored_id
        self.number = number
        self.tag = partition_tag(ledger.queue_id, stored_id, number)
        self.cursor: CursorValue | None = None
        self.leases: dict[int, tuple[Lease, Any]] = {}
        self.pages: dict[int, Page] = {}
        self.numbers: list[int] = []
        self.errors: dict[int, str] = {}
        self.discards = Discards(ledger)
        """The *marks* of jobs that were discarded before the cursor reached them. It passes them without a lease."""
        self.copies = Copies(ledger)
        """The queue's own copies of jobs' records. Such a job no longer needs its record in the topic."""
        self.ready: OrderedDict[int, None] = OrderedDict()
        self.suspects: OrderedDict[int, None] = OrderedDict()
        self.due: OrderedDict[Any, None] = OrderedDict()
        self.keys: dict[int, list[int]] = {}
        self.aside = 0
        self.dead = 0
        self.waiting = 0
        self._copied_below = 0
        """All jobs in the pages below this number have copies."""
        self._leased_keys: set[int] = set()
        self._changed_pages: dict[int, None] = {}
        self._changed_errors: dict[int, None] = {}
        self._new_timers: dict[tuple[int, int], None] = {}
        self._is_cursor_changed = False

    # The cursor ---

    def set_cursor(self, cursor: CursorValue | None) -> None:
        """Sets the cursor and marks it for writing. Also call this after changing the cursor in place."""
        self.cursor = cursor
        self._is_cursor_changed = True
        self.ledger.changed[self] = None

    def advance(self, cursor: CursorValue, offset: int, epoch: int) -> None:
        """Moves the cursor to an offset. `epoch` is the leader epoch of the record before that offset."""
        if epoch > (cursor.epochs[-1][0] if cursor.epochs else -1):
            cursor.epochs = (*cursor.epochs[1 - EPOCHS_KEPT :], (epoch, cursor.offset))
        cursor.offset = offset
        cursor.epoch = epoch
        self.set_cursor(cursor)

    def jump(self, cursor: CursorValue, offset: int, epoch: int) -> None:
        """Moves the cursor over records that were not read. `epoch` is the leader epoch of the last of them.

        It is unknown where that epoch began, so the skipped records get the epoch -1. If they counted as that epoch's,
        and the log later lost the epoch, the cursor would be rewound over all of them, and they would be jobs again.
        """
        if epoch > (cursor.epochs[-1][0] if cursor.epochs else -1):
            cursor.epochs = (*cursor.epochs[2 - EPOCHS_KEPT :], (-1, cursor.offset), (epoch, offset))
        self.advance(cursor, offset, epoch)

    def first_aside(self, first: int = 0) -> int:
        """Returns the lowest offset from `first` on whose job is in a page and not leased, or `NEVER`."""
        for at in range(bisect_left(self.numbers, first // PAGE_OFFSETS), len(self.numbers)):
            page = self.pages[self.numbers[at]]
            for offset in offsets_in(self.numbers[at], page.present & ~page.leased):
                if offset >= first:
                    return offset
        return NEVER

    def first_uncopied(self, first: int = 0) -> int:
        """Returns what `first_aside` does, but passes over the jobs that have copies."""
        copied = self.copies.masks
        if not copied:
            return self.first_aside(first)
        is_at_front = first // PAGE_OFFSETS <= self._copied_below
        for at in range(bisect_left(self.numbers, max(first // PAGE_OFFSETS, self._copied_below)), len(self.numbers)):
            number = self.numbers[at]
            page = self.pages[number]
            mask = page.present & ~copied.get(number, 0)
            is_at_front &= not mask
            if is_at_front:
                self._copied_below = number + 1
            for offset in offsets_in(number, mask & ~page.leased):
                if offset >= first:
                    return offset
        return NEVER

    def first_needed(self, first: int = 0) -> int:
        """Returns the lowest offset from `first` on that the queue needs from the log. There must be a cursor."""
        assert self.cursor is not None
        leased = (offset for offset in self.leases if offset >= first and offset not in self.copies)
        return min(max(first, self.cursor.offset), self.first_uncopied(first), *leased)

    def numbers_from(self, number: int, count: int) -> list[int]:
        """Returns up to `count` page numbers, starting at `number`."""
        at = bisect_left(self.numbers, number)
        return self.numbers[at : at + count]

    # Changes to a job ---

    def entry(self, offset: int) -> Entry | None:
        """Returns a job's entry, or None if the job is not in a page."""
        page = self.pages.get(offset // PAGE_OFFSETS)
        bit = 1 << (offset % PAGE_OFFSETS)
        if page is None or not page.present & bit:
            return None
        entries_before = (page.present & (bit - 1)).bit_count()
        return Entry(*ENTRY.unpack_from(page.data, entries_before * ENTRY.size))

    def lease(self, lease: Lease, worker: object) -> None:
        """Records that a worker holds a job. The job is either new or from a page."""
        offset = lease.offset
        self.leases[offset] = lease, worker
        if lease.key:
            self._withdraw_key(lease.key)
            self._enter_key(lease.key, offset)
            self._leased_keys.add(lease.key)
        page = self.pages.get(offset // PAGE_OFFSETS)
        if page is None:
            return
        bit = 1 << (offset % PAGE_OFFSETS)
        if page.present & bit:
            self._withdraw(page, bit)
            page.leased |= bit
            self.aside -= 1

    def can_lease(self, lease: Lease) -> bool:
        """Returns whether a stored lease is consistent with the pages. A crash can leave a partial write."""
        entry = self.entry(lease.offset)
        return (
            self.cursor is not None
            and lease.offset < self.cursor.offset
            and lease.offset not in self.leases
            and (entry is None or (not entry.is_dead and entry.attempts == lease.attempt - 1))
        )

    def is_leased(self, key: int) -> bool:
        """Returns whether a worker holds a job with this key."""
        return key in self._leased_keys

    def set_aside(self, offset: int, flags: int, attempts: int, due: int, key: int) -> None:
        """Puts a job in any state into its page, as waiting or dead. `Entry` describes the arguments."""
        number = offset // PAGE_OFFSETS
        bit = 1 << (offset % PAGE_OFFSETS)
        is_dead = flags & KIND == DEAD
        page = self.pages.get(number)
        if page is None:
            page = self._add_page(number, Page())
        self._end_lease(offset)
        self._replace(number, page, offset, ENTRY.pack(offset % PAGE_OFFSETS, flags, attempts, due, key))
        page.present |= bit
        self.aside += 1
        if number < self._copied_below and offset not in self.copies:
            self._copied_below = number
        if is_dead:
            page.dead |= bit
            self.dead += 1
        if key and is_dead:
            self._leave_key(key, offset)
        elif key:
            self._enter_key(key, offset)
        if is_dead or due > self.ledger.reached[flags & KIND]:
            self._set_timer(number, page, flags & KIND, due)
        elif not key:
            self._offer(number, page, bit, flags, attempts)
        if key:
            self._offer_key(key)

    def bury(self, offset: int, attempts: int, key: int, error: str, died: int) -> None:
        """Marks a job as dead since the run time `died`."""
        ledger = self.ledger
        self.set_aside(offset, DEAD, attempts, died, key)
        error = error.encode(errors="replace")[:ERROR_BYTES].decode(errors="ignore")
        ledger.dead_error = error
        if error and ledger.errors < ERRORS_MAX:
            ledger.errors += 1
            self.errors[offset] = error
            self._changed_errors[offset] = None

    def finish(self, offset: int) -> None:
        """Removes a job in any state, and frees its key."""
        key = self._end_lease(offset)
        if self.copies.masks and offset in self.copies:
            self.copies.remove(offset)
            self.ledger.changed[self] = None
        if self.pages and (entry := self.entry(offset)) is not None:
            number = offset // PAGE_OFFSETS
            key = entry.key
            page = self.pages[number]
            self._replace(number, page, offset, b"")
            if not page.present:
                del self.pages[number]
                del self.numbers[bisect_left(self.numbers, number)]
                self.ready.pop(number, None)
                self.suspects.pop(number, None)
                self.ledger.pages -= 1
        if key:
            self._leave_key(key, offset)
            self._offer_key(key)

    def discard_waiting(self, offset: int, epoch: int) -> bool:
        """Discards a job that the cursor has not reached. Returns False if it was discarded before."""
        self.ledger.changed[self] = None
        self.ledger.budget -= JOB_US
        return self.discards.add(offset, epoch)

    def walk(self, first: int = 0, stop: int = NEVER, *, dead: bool = False) -> Iterator[list[int]]:
        """Yields, page by page, the offsets of the jobs in pages that are not leased, or only of the dead jobs.

        The caller may change any job between two pages.
        """
        number = first // PAGE_OFFSETS
        while (at := bisect_left(self.numbers, number)) < len(self.numbers) and self.numbers[at] * PAGE_OFFSETS < stop:
            number = self.numbers[at]
            page = self.pages[number]
            self.ledger.budget -= ITEM_US
            mask = page.dead if dead else page.present & ~page.leased
            yield [offset for offset in offsets_in(number, mask) if first <= offset < stop]
            number += 1

    def _end_lease(self, offset: int) -> int:
        """Ends a job's lease, if it has one. Returns the lease's key, or 0."""
        held = self.leases.pop(offset, None)
        if held is None:
            return 0
        lease, _ = held
        self._leased_keys.discard(lease.key)
        return lease.key

    def _add_page(self, number: int, page: Page) -> Page:
        self.pages[number] = page
        insort(self.numbers, number)
        self.ledger.pages += 1
        return page

    def _replace(self, number: int, page: Page, offset: int, entry: bytes) -> None:
        """Replaces or removes the entry of an offset, and clears the offset from all masks and counts."""
        ledger = self.ledger
        data = page.data
        bit = 1 << (offset % PAGE_OFFSETS)
        at = (page.present & (bit - 1)).bit_count() * ENTRY.size
        after = at
        if page.present & bit:
            after += ENTRY.size
            page.present ^= bit
            self._withdraw(page, bit)
            if page.leased & bit:
                page.leased ^= bit
            else:
                self.aside -= 1
            if page.dead & bit:
                page.dead ^= bit
                self.dead -= 1
                if self.errors.pop(offset, None):
                    ledger.errors -= 1
                    self._changed_errors[offset] = None
        page.data = data[:at] + entry + data[after:]
        ledger.pages_bytes += len(entry) - (after - at)
        ledger.budget -= JOB_US
        ledger.changed[self] = None
        self._changed_pages[number] = None

    # Which job is next ---

    def next_ready(self, *, suspect: bool) -> int | None:
        """Returns the offset of the next job to lease from a page. With `suspect`, suspects come first."""
        for numbers in (self.suspects, self.ready) if suspect else (self.ready,):
            while numbers:
                number = next(iter(numbers))
                page = self.pages[number]
                mask = page.ready if numbers is self.ready else page.suspect
                if mask:
                    return number * PAGE_OFFSETS + (mask & -mask).bit_length() - 1
                del numbers[number]
        return None

    def is_suspect(self, flags: int, attempts: int) -> bool:
        """Returns whether a job may be crashing its workers.

        That is so if its last lease expired (`EXPIRED`), and it has used at least half of its attempts, rounded down.
        """
        return bool(flags & EXPIRED) and attempts >= self.ledger.settings.attempts // 2

    def _offer(self, number: int, page: Page, bit: int, flags: int, attempts: int) -> None:
        """Marks a job in a page as ready for a worker, or as a suspect that is ready."""
        if (page.ready | page.suspect) & bit:
            return
        if flags & EXPIRED and self.is_suspect(flags, attempts):
            page.suspect |= bit
            self.suspects[number] = None
        else:
            page.ready |= bit
            self.ready[number] = None
        self.waiting += 1
        self.due[self] = None

    def _withdraw(self, page: Page, bit: int) -> None:
        """Undoes `_offer`, if the job is offered."""
        if (page.ready | page.suspect) & bit:
            page.ready &= ~bit
            page.suspect &= ~bit
            self.waiting -= 1

    def _offer_key(self, key: int) -> None:
        """Offers a key's first job, if it is due and the key is free."""
        offsets = self.keys.get(key)
        if offsets and key not in self._leased_keys and (entry := self.entry(offsets[0])) is not None:
            number = offsets[0] // PAGE_OFFSETS
            kind = entry.flags & KIND
            if entry.time <= self.ledger.reached[kind]:
                self._offer(number, self.pages[number], 1 << entry.slot, entry.flags, entry.attempts)
            else:  # its timer may have fired already, if a clock was set back since
                self._set_timer(number, self.pages[number], kind, entry.time)

    def _withdraw_key(self, key: int) -> None:
        offsets = self.keys.get(key)
        if offsets and (page := self.pages.get(offsets[0] // PAGE_OFFSETS)) is not None:
            self._withdraw(page, 1 << (offsets[0] % PAGE_OFFSETS))

    def _enter_key(self, key: int, offset: int) -> None:
        offsets = self.keys.setdefault(key, [])
        at = bisect_left(offsets, offset)
        if at == len(offsets) or offsets[at] != offset:
            if at == 0:
                self._withdraw_key(key)
            offsets.insert(at, offset)
            self.ledger.keyed += 1

    def _leave_key(self, key: int, offset: int) -> None:
        offsets = self.keys.get(key, [])
        at = bisect_left(offsets, offset)
        if at < len(offsets) and offsets[at] == offset:
            del offsets[at]
            self.ledger.keyed -= 1
            if not offsets:
                del self.keys[key]

    # Time ---

    def review(self, number: int) -> None:
        """Offers the jobs of a page that are due, discards those that are dead for too long, and sets its timers."""
        page = self.pages[number]
        reached = self.ledger.reached
        self.ledger.budget -= PAGE_US
        page.wakes = (NEVER, NEVER, NEVER)
        wakes = [NEVER, NEVER, NEVER]
        busy = page.leased | page.ready | page.suspect
        for slot, flags, attempts, due, key in ENTRY.iter_unpack(page.data):
            kind = flags & KIND
            if due > reached[kind]:
                if due < wakes[kind]:
                    wakes[kind] = due
            elif not busy >> slot & 1:
                self.ledger.budget -= 1
                if kind == DEAD:
                    self.finish(number * PAGE_OFFSETS + slot)
                elif key:
                    self._offer_key(key)
                else:
                    self._offer(number, page, 1 << slot, flags, attempts)
        for kind, due in enumerate(wakes):
            self._set_timer(number, page, kind, due)

    def _set_timer(self, number: int, page: Page, kind: int, due: int) -> None:
        """Sets a page's timer. Only `write_pages` adds it to the heap, so filling a page adds one timer."""
        if due < page.wakes[kind]:
            page.wakes = (*page.wakes[:kind], due, *page.wakes[kind + 1 :])
            self.ledger.changed[self] = None
            self._new_timers[number, kind] = None

    # Storing ---

    def load(self, stored: StoredPartition) -> Iterator[None]:
        """Loads the stored state in steps, and drops jobs at or after the cursor. Call `review` afterwards."""
        self.cursor = stored.cursor
        ledger = self.ledger
        end = 0 if stored.cursor is None else stored.cursor.offset
        self.errors = stored.errors
        self.discards.load(stored.discards)
        for offset, value in stored.copies.items():
            self.copies.load(offset, value)
            ledger.budget -= ITEM_US
            yield
        if self.discards.count_before(end):
            ledger.changed[self] = None
        ledger.errors += len(self.errors)
        ledger.dead_error = next(reversed(self.errors.values()), ledger.dead_error)
        for number in sorted(stored.pages):
            data = stored.pages.pop(number)
            page = self._add_page(number, Page(data))
            for slot, flags, _, _, key in ENTRY.iter_unpack(data):
                page.present |= 1 << slot
                if flags & KIND == DEAD:
                    page.dead |= 1 << slot
                elif key:
                    self._enter_key(key, number * PAGE_OFFSETS + slot)
                    ledger.budget -= ITEM_US
            self.aside += page.present.bit_count()
            self.dead += page.dead.bit_count()
            ledger.pages_bytes += len(data)
            ledger.budget -= PAGE_US
            yield
        for offsets in self.walk(end):
            for offset in offsets:
                self.finish(offset)
            yield
        for offset in list(self.errors):
            entry = self.entry(offset)
            if entry is None or not entry.is_dead:
                del self.errors[offset]
                ledger.errors -= 1
                ledger.changed[self] = None
                self._changed_errors[offset] = None
            ledger.budget -= ITEM_US
            yield

    def drop_unused_copies(self) -> Iterator[None]:
        """Removes the copies without a job, which a partial write has left. Load the leases first."""
        for offset in self.copies.offsets():
            if offset not in self.leases and self.entry(offset) is None:
                self.finish(offset)
            self.ledger.budget -= ITEM_US
            yield

    def write_pages(self, records: list[EncodedRecord]) -> None:
        """Adds the records of the new copies, and of the errors and pages that have changed."""
        ledger = self.ledger
        place = (self.stored_id, self.number)
        self.copies.write_new(place, records)
        for offset in self._changed_errors:
            text = self.errors.get(offset)
            records.append(ledger.record("error", (*place, offset), ErrorValue(text) if text else None))
        for number in self._changed_pages:
            page = self.pages.get(number)
            records.append(ledger.record("page", (*place, number), None if page is None else PageValue(page.data)))
        for number, kind in self._new_timers:
            if (page := self.pages.get(number)) is not None and page.wakes[kind] != NEVER:
                heappush(ledger.timers[kind], (page.wakes[kind], self.tag, number))
        self._changed_errors = {}
        self._changed_pages = {}
        self._new_timers = {}

    def write_cursor(self, records: list[EncodedRecord]) -> None:
        """Adds the cursor's record if it has changed, and then those of the discards and the removed copies.

        In the other order, a partial write could remove a mark that the stored cursor has not passed, or the copy of a
        job that is still stored.
        """
        place = (self.stored_id, self.number)
        if self._is_cursor_changed:
            self._is_cursor_changed = False
            records.append(self.ledger.record("cursor", place, self.cursor))
        if self.discards.offsets:
            self.discards.remove(0, NEVER if self.cursor is None else self.cursor.offset)
        self.discards.write(place, records)
        self.copies.write_removed(place, records)
