"""Decides in which steps one replica removes the bytes of erased records. It does no I/O, and reads no clock.

Until a log has finished an erasure, every read applies it. A *pass* finishes the erasures that were pending when it
began. Each call of `advance` derives the next step from the log's state:

1. It waits until the log has, as committed records, all that the erasures reach. A replica that finished earlier could
   still copy them from a leader that has not heard of the erasure.
2. It rolls the active segment, and has a checkpoint name the segments as sealed.
3. It searches each segment, and rewrites those with an erased record. In a compacted topic, a compaction does that.
4. A new file waits for `swap_delay_ms`, and then replaces its segment in this replica's time slot, during which no
   other replica does so. So SD cards that lose confirmed writes cannot lose a segment on all replicas.
5. It has the journal removed, and then the log's tails in `cut-off`, since both may have copies of the records.
6. It waits for `swap_delay_ms` again, so that none of this can be lost, and saves the file `erased`.

A truncation ends the pass. A segment with damage stays as it is, and keeps the pass from ending until it is repaired or
deleted. So does a *kept tail*, the copy of records that a follower has cut off for a repair, which may have erased
records too. A `Rule` is one erasure as it applies to this partition.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple, Protocol

import msgspec

from zbroker.core.log.checkpointer import Checkpointer
from zbroker.core.log.cleaner.cleaner import Cleaner
from zbroker.core.log.damage import merge_ranges
from zbroker.core.log.erasing.rewriting import (
    DiscardRewritten,
    RemoveTails,
    Rewrite,
    RewriteSlice,
    Rewritten,
    SaveErased,
    SwapRewritten,
)
from zbroker.core.log.erasing.state import Erased
from zbroker.core.log.events import LogEvent
from zbroker.core.log.kept_tails import KeptTails
from zbroker.core.log.log_view import LogView
from zbroker.core.log.os_errors import LIMIT_ERRORS
from zbroker.core.log.packs.packer import Packer
from zbroker.core.log.reader import LogReader
from zbroker.core.log.segment import Segment
from zbroker.core.log.storage import Completion, StorageRequest
from zbroker.core.log.tail import LogTail
from zbroker.errors import StorageFailed
from zbroker.protocol.erasures import NO_RULES, Rule, Rules, erasures_after, rules_for
from zbroker.protocol.messages import Erasure

RETRY_MS = 5000
"""The pause after a first failure. It doubles with each further one, because every try wears the disk."""
RETRY_MAX_MS = 600_000
_NO_END = 1 << 62


class JournalView(Protocol):
    """What an eraser uses of `Journal`, which documents it."""

    removals: int

    def drain(self) -> int:
        """Has the journal removed, and returns `removals` as it will be then."""


class Conditions(NamedTuple):
    """What a node tells an eraser of its partition.

    Attributes:
        is_in_sync: the metadata have this replica in the ISR.
        has_slot: it is this replica's time slot, so no other replica replaces a segment now.
        may_rewrite: the node has the time and the room for another rewrite.
        swap_delay_ms: the time after which even a cheap SD card has really done a flush that it has confirmed.
    """

    now: int
    high_watermark: int
    is_in_sync: bool
    has_slot: bool
    may_rewrite: bool
    swap_delay_ms: int


class _Waiting(NamedTuple):
    rewritten: Rewritten
    since: int


class _Pass(msgspec.Struct, eq=False):
    """One pass.

    Attributes:
        compaction_end: where erasures that only ask for a compaction end at the latest. Any writer may ask for one,
            with ends that the log never reaches, and the pass would wait for ever.
        clean: the segments that have no erased record, by base offset.
        failed: the segments that wait for another try, by base offset.
        journal_removals: the journal has no erased record once it has been removed so often; -1 until that is asked.
        swept_at: when the tails were removed; None before.
    """

    rules: Rules
    compaction_end: int
    clean: set[int] = set()
    failed: set[int] = set()
    has_forced_compaction: bool = False
    journal_removals: int = -1
    swept_at: int | None = None


class Eraser:
    """The erasures of one log.

    Attributes:
        erasures: all of the partition's erasures, the oldest first.
        last: the rule of the last of them that reaches the partition.
        pending: the erasures whose records the log may still have.
        progress: grows with each step that gets a pass nearer to its end.
        obstacle: what has kept the last `advance` from going on, other than a time slot or a delay; else empty.
        wants_rewrite: the last `advance` would have begun a rewrite, if it had been allowed to.
        swap_end: a file waits for `make_swap`, and reads below this offset must end first; else 0.
    """

    def __init__(
        self, log: LogView, tail: LogTail, reader: LogReader, checkpointer: Checkpointer, cleaner: Cleaner,
        packer: Packer, kept_tails: KeptTails,
    ) -> None:  # fmt: skip
        self._log, self._tail, self._reader, self._checkpointer = log, tail, reader, checkpointer
        self._cleaner, self._packer, self._kept_tails = cleaner, packer, kept_tails
        self.pending = NO_RULES
        self.progress = 0
        self.obstacle = ""
        self.wants_rewrite = False
        self.swap_end = 0
        self.erasures: tuple[Erasure, ...] = ()
        self.last: Rule | None = None
        self._knows_erased = False
        """Whether recovery has said which erasures the log has finished."""
        self._partition = 0
        self._copied_without = ""
        """An erasure that the leader knew while this log was empty. The log never gets records that this erasure or an
        earlier one has erased, so one pass finishes them all."""
        self._erased = Erased()
        self._pass: _Pass | None = None
        self._rewrite: Rewrite | None = None
        self._waiting: dict[int, _Waiting] = {}
        """The finished files by base offset, the oldest first."""
        self._obsolete: list[int] = []
        """The base offsets of the rewritten files that were given up, and have yet to be deleted."""
        self._request: StorageRequest | None = None
        self._swap: SwapRewritten | None = None
        self._passes: dict[StorageRequest, _Pass | None] = {}
        """The pass of each outstanding request. Its result counts for no other."""
        self._is_checkpoint_stale = False
        """Whether a new checkpoint has to be saved before the pass may end, as after a swap."""
        self._retry_at, self._retry_pause = 0, RETRY_MS
        self._failure = ""

    # What is pending ---

    def set_erasures(self, erasures: tuple[Erasure, ...], partition: int) -> None:
        """Takes the partition's erasures, the oldest first. A pass goes on with its own, or many could starve it."""
        before = self.erasures
        self.erasures, self._partition = erasures, partition
        added = erasures_after(erasures, before[-1].id) if before else None
        if added is not None and all(each.id != self._erased.id for each in added):  # the metadata may be behind
            if new := [rule for rule in rules_for(added, partition) if rule.end]:
                self.last, self.pending = new[-1], Rules((*self.pending, *new))
            return
        rules = (Rule(each, partition) for each in reversed(erasures) if each.ends)
        self.last = next((rule for rule in rules if rule.end), None)
        if self._pass is not None and not {rule.id for rule in self._pass.rules} <= {each.id for each in erasures}:
            self.abort()
        if self._knows_erased:
            self.on_erased(self._erased)
        else:  # the log serves nothing yet, and has most likely finished all the others
            self.pending = Rules([self.last] if self.last else ())

    def on_erased(self, erased: Erased) -> None:
        """Takes what the log has finished. If the metadata do not have that erasure, all are pending."""
        self._erased, self._knows_erased = erased, True
        left = erasures_after(self.erasures, erased.id)
        left = self.erasures if left is None else left
        if self._copied_without and (later := erasures_after(left, self._copied_without)) is not None:
            left = left[-len(later) - 1 :]  # the pass for this one stores that all earlier ones are finished
        rules = rules_for((each for each in left if each.ends), self._partition)
        self.pending = Rules(rule for rule in rules if rule.end)
        if not self.pending:
            self._cleaner.hold(is_held=False)

    def on_leader_knows(self, erasure_id: str) -> None:
        """Takes an erasure that the leader knows. An empty log never gets its records, nor those of earlier erasures.

        Later leaders know it too if this replica does, since the metadata then have it before their epochs.
        """
        log = self._log
        is_empty = log.state == "open" and not (log.end_offset or log.is_truncating or self._kept_tails.ends)
        is_new = erasure_id not in ("", self._copied_without)
        if is_empty and is_new and erasures_after(self.erasures, erasure_id) is not None:
            self._copied_without = erasure_id
            self.abort()
            self.on_erased(self._erased)

    def on_truncating(self, offset: int) -> None:
        """Ends the pass. Below an erasure's end, what the log copies next may have erased records again."""
        self.abort()
        if offset < self._erased.below:
            self.on_erased(Erased())

    def on_checkpointed(self) -> None:
        """Notes that the checkpoint on disk has the present segments."""
        self._is_checkpoint_stale = False

    @property
    def is_busy(self) -> bool:
        """Whether one of its requests is outstanding."""
        return bool(self._passes)

    @property
    def is_rewriting(self) -> bool:
        """Whether a segment is being searched or rewritten."""
        return self._rewrite is not None

    def waiting_segments(self) -> list[Segment]:
        """Returns the rewritten segments that wait beside the old ones."""
        return [each.rewritten.segment for each in self._waiting.values()]

    # Steps ---

    def advance(self, given: Conditions, journal: JournalView) -> None:
        """Takes the next steps that are possible."""
        log = self._log
        self.wants_rewrite = False
        self._wait_for_slot(given)
        if log.state != "open" or log.is_truncating or not self.pending:
            return
        if log.full:
            self.abort()  # deleting the pass's new files makes room
            self.obstacle = "its disk is full"
            return
        work = self._pass = self._pass or self._begin_pass(given)
        end = max(self._end_of(rule, work) for rule in work.rules)
        self.obstacle = self._failure
        if min(given.high_watermark, log.written_offset) < end:
            self.obstacle = "it has not caught up with the leader, or there is no leader"
            if not (work.clean or self._waiting or self._rewrite or self.is_busy):
                self.abort()  # the next one takes the later erasures too
        elif self._has_sealed(end, given.high_watermark) and self._has_cleaned(work, end, given):
            self._finish(work, end, given, journal)

    def _wait_for_slot(self, given: Conditions) -> None:
        """Keeps all swaps within this replica's time slot, also those that slow reads or other requests have held up.

        That includes ordinary compactions, which the roll makes due on all replicas at once. A full log needs them.
        """
        self._cleaner.hold(is_held=bool(self.pending) and not (given.has_slot or self._log.full))
        if not given.has_slot:
            self._withdraw_swap()

    def _withdraw_swap(self) -> None:
        if self.swap_end:
            self.swap_end = 0
            self._reader.unblock()

    def _begin_pass(self, given: Conditions) -> _Pass:
        log = self._log
        self._is_checkpoint_stale = self._checkpointer.has_files
        return _Pass(self.pending, log.end_offset if given.is_in_sync else _NO_END)

    def _end_of(self, rule: Rule, work: _Pass) -> int:
        """Returns where an erasure ends in this log. After an unclean election, a later epoch may begin before that."""
        log = self._log
        end = min(rule.end, log.end_of_epoch(rule.epoch)[1]) if log.last_epoch > rule.epoch else rule.end
        return min(end, work.compaction_end) if rule.is_compaction else end

    def _has_sealed(self, end: int, high_watermark: int) -> bool:
        """Returns whether the segments below an offset are committed, and a checkpoint has them as sealed."""
        log, tail = self._log, self._tail
        if tail.segment is not None and tail.segment.base_offset < end:
            tail.roll(log.end_offset, log.settings.index_interval)
            log.proceed()
        sealed_end = next((each.base_offset for each in log.segments if each.base_offset >= end), None)
        if sealed_end is None:
            return not log.segments and tail.segment is None
        if sealed_end > self._checkpointer.sealed_below:
            log.request_checkpoint()
            return False
        if sealed_end > high_watermark:
            self.obstacle = "the last records of a segment are not committed"
        return sealed_end <= high_watermark

    def _has_cleaned(self, work: _Pass, end: int, given: Conditions) -> bool:
        """Goes on with the segments below an offset. Returns whether none has an erased record."""
        segments = [each for each in self._log.segments if each.base_offset < end and each.size]
        if self._log.settings.compact:
            return not segments or self._has_compacted(work, end)
        since = min((rule.since for rule in work.rules if not rule.is_compaction), default=_NO_END)
        # Of a segment that recovery could not read, the latest timestamp is not known.
        left = [each for each in segments if each.base_offset not in work.clean and not 0 <= each.max_timestamp < since]
        if self._cleaner.is_running:  # the topic was compacted until now, and a swap may be under way
            return False
        if work.failed and given.now >= self._retry_at:
            work.failed.clear()
            if not (self._waiting or self._rewrite or self.is_busy):
                self._take_later_rules(work, given)
                return False
        self._choose_swap(given)
        begun = {*self._waiting, *work.failed, *([self._swap.rewritten.segment.base_offset] if self._swap else ())}
        if (segment := next((each for each in left if each.base_offset not in begun), None)) is not None:
            self._begin_rewrite(work, segment, given)
        return not left

    def _take_later_rules(self, work: _Pass, given: Conditions) -> None:
        """Begins again if there are later erasures, so that one damaged segment does not keep them from all others."""
        if work.rules[-1].id != self.pending[-1].id:
            self._pass = self._begin_pass(given)

    def _has_compacted(self, work: _Pass, end: int) -> bool:
        cleaner = self._cleaner
        if not work.has_forced_compaction:
            work.has_forced_compaction = True
            cleaner.force_below(end)
        if merge_ranges(self._log.damaged, 0, end):
            self.obstacle = "its log has damage"
        elif cleaner.is_running and not cleaner.is_waiting_for_slot:
            self.progress += 1
        return not cleaner.forced_below

    def _begin_rewrite(self, work: _Pass, segment: Segment, given: Conditions) -> None:
        log = self._log
        if self._request is not None or self._rewrite is not None:
            return
        self.wants_rewrite = not given.may_rewrite
        if given.may_rewrite and self._packer.hold(segment.base_offset):
            source = msgspec.structs.replace(segment, index=None)
            self._rewrite = Rewrite(log.folder, source, work.rules, log.settings.index_interval)
            self._proceed()

    def _choose_swap(self, given: Conditions) -> None:
        oldest = next(iter(self._waiting.values()), None)
        if oldest is None or self._swap is not None or self.swap_end:
            return
        if given.has_slot and given.now >= oldest.since + given.swap_delay_ms:
            self.swap_end = oldest.rewritten.segment.end_offset
            self._log.proceed()

    def make_swap(self) -> SwapRewritten:
        """Returns the maintenance request for the oldest finished file."""
        waiting = self._waiting.pop(next(iter(self._waiting)))
        self.swap_end = 0
        self._swap = SwapRewritten(owner=self._log.folder, lane="flush", rewritten=waiting.rewritten)
        self._passes[self._swap] = self._pass
        return self._swap

    def _finish(self, work: _Pass, end: int, given: Conditions, journal: JournalView) -> None:
        log = self._log
        if self._kept_tails.ends:
            self.obstacle = "it is being repaired"
            return
        if self._is_checkpoint_stale:
            log.request_checkpoint()
            return
        if work.journal_removals < 0:
            work.journal_removals = journal.drain()
        if journal.removals < work.journal_removals or self.is_busy or given.now < self._retry_at:
            return
        if work.swept_at is None:
            self._submit(RemoveTails(owner=log.folder, lane="compaction", folders=[log.folder]))
        elif given.now >= work.swept_at + given.swap_delay_ms:
            below = max(self._erased.below, *(rule.end for rule in work.rules if not rule.is_compaction), end)
            erased = Erased(work.rules[-1].id, below, max(self._erased.reached, end))
            if self._checkpointer.has_files:
                self._submit(SaveErased(owner=log.folder, lane="compaction", erased=erased))
            else:
                self._on_finished(erased)

    def _on_finished(self, erased: Erased) -> None:
        self.abort()
        self._retry_pause = RETRY_MS
        self.on_erased(erased)

    # Requests ---

    def _submit(self, request: StorageRequest) -> None:
        self._request = request
        self._passes[request] = self._pass
        self._log.submit(request)

    def _proceed(self) -> None:
        """Removes the files that nobody needs any more, or else goes on with the rewrite."""
        log = self._log
        if self._request is not None or log.state != "open":
            return
        if self._obsolete:
            self._submit(DiscardRewritten(owner=log.folder, lane="compaction", bases=self._obsolete))
            self._obsolete = []
        elif self._rewrite is not None:
            self._submit(RewriteSlice(owner=log.folder, lane="compaction", work=self._rewrite))

    def on_done(self, completion: Completion, now: int) -> LogEvent | None:
        """Takes the result of one of `ERASING_REQUESTS`."""
        request, error = completion.request, completion.error
        work = self._passes.pop(request)
        if request is self._swap:
            self._swap = None
        else:
            self._request = None
        if self._log.state in ("closed", "failed"):
            return None
        # After another error of a swap, nobody knows which of the two files is in place.
        is_unknown = isinstance(request, SwapRewritten) and not isinstance(error, LIMIT_ERRORS)
        if error is not None and (is_unknown or isinstance(error, StorageFailed)):
            return self._log.fail(error)
        if isinstance(request, SwapRewritten):
            self._on_swapped(request.rewritten.segment, work, error, now)
        elif work is not None and work is self._pass:
            self._on_step_done(request, work, error, now)
        self._proceed()
        return None

    def _on_step_done(self, request: StorageRequest, work: _Pass, error: Exception | None, now: int) -> None:
        if isinstance(request, RewriteSlice):
            if request.work is self._rewrite and (error is not None or request.work.is_done):
                self._on_rewritten(request.work, work, error, now)
        elif error is not None:
            self._wait(str(error), now)
        elif isinstance(request, RemoveTails):
            work.swept_at = now
            self.progress += 1
        elif isinstance(request, SaveErased):
            self._on_finished(request.erased)

    def _on_rewritten(self, rewrite: Rewrite, work: _Pass, error: Exception | None, now: int) -> None:
        log, source = self._log, rewrite.source
        self._rewrite = None
        if rewrite.damaged is not None:
            log.damaged = merge_ranges([*log.damaged, *merge_ranges(rewrite.damaged, log.start_offset)])
            cause = f"the segment with the offsets {source.base_offset} to {source.end_offset - 1} has damage"
            self._give_up(source.base_offset, work, cause, now)
        elif error is not None:
            self._give_up(source.base_offset, work, str(error), now)
        elif rewrite.result is not None:
            self._waiting[source.base_offset] = _Waiting(rewrite.result, now)
        else:
            self._on_clean(source.base_offset, work)

    def _on_swapped(self, segment: Segment, work: _Pass | None, error: Exception | None, now: int) -> None:
        base = segment.base_offset
        work = work or _Pass(NO_RULES, 0)
        if error is None:
            self._log.replace_segments({base}, [segment])
            self._is_checkpoint_stale = self._checkpointer.is_due = True
            self._on_clean(base, work)
        else:
            self._give_up(base, work, str(error), now)
        self._reader.unblock()

    def _on_clean(self, base: int, work: _Pass) -> None:
        work.clean.add(base)
        self._packer.release(base)
        self.progress += 1

    def _give_up(self, base: int, work: _Pass, cause: str, now: int) -> None:
        if not work.failed:
            self._wait(cause, now)
        work.failed.add(base)
        self._obsolete.append(base)
        self._packer.release(base)

    def _wait(self, cause: str, now: int) -> None:
        self._failure = cause
        self._retry_at = now + self._retry_pause
        self._retry_pause = min(2 * self._retry_pause, RETRY_MAX_MS)

    # Giving up ---

    def abort(self) -> None:
        """Ends the pass, and gives up its files."""
        self._pass = None
        self._failure, self._retry_at = "", 0
        self._cleaner.force_below(0)
        self.on_deleting([*self._waiting, *([self._rewrite.source.base_offset] if self._rewrite else ())])

    def on_deleting(self, bases: Iterable[int]) -> None:
        """Gives up the new files of segments that go or change. A swap that is under way ends first."""
        for base in bases:
            if self._rewrite is not None and self._rewrite.source.base_offset == base:
                self._rewrite = None
            elif self._waiting.pop(base, None) is None:
                continue
            self._withdraw_swap()
            self._obsolete.append(base)
            self._packer.release(base)
        self._proceed()
