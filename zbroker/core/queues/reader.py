"""Fetches a queue's records from the leaders of its partitions, and adjusts the jobs if a log has lost records.

The coordinator stores only the offsets of jobs. It needs their records to see keys and delays, and to hand them to
workers. The reader does no I/O itself: it puts each `Read` into its `outbox`, and gets the reply in `on_answer`.
Replies are cached as `Chunk`s. `Kind` lists the purposes of reads. The two main ones are `ahead`, for the new records
from the cursor on, which waits at the leader if there are none, and `again`, for a job that was set aside and is due. A
partition has at most one of each pending.

A log can lose records at both ends, and the jobs have to follow:

- Retention or an operator deletes its beginning. The jobs there are removed, and the cursor moves up to the log's
  start. Leased jobs stay. So do jobs whose records the queue has copied, unless the queue lets its jobs expire.
- A new leader lacks the end of the log, and gives these offsets to other records. The cursor is rewound to where the
  logs agree, and the jobs from there on are dropped. For example, the cursor is at 100, and the new leader's log agrees
  only up to 90. If the cursor stayed, the new records 90 to 99 would count as finished, and never run.

Compaction and erasures remove records from the middle. The *audit* reads the records of the jobs that are set aside
again and again, and finishes the jobs whose records compaction has removed. After an erasure, a similar search goes
through the unfinished jobs once.

The reader fetches only committed transactions. So in the replies here, `high_watermark` is the last stable offset, and
`replicated_end` is higher if an open transaction holds readers back.

These rules always hold:

- After a change of leader, no job is leased until the new leader has confirmed the record before the cursor, by its
  offset and leader epoch (`Source.is_checked`).
- `invalidate` drops a partition's cached records and increases its `generation`. The answer to a read of an earlier
  generation is ignored.
- While a background task removes jobs (`Source.repairs`), the partition is neither read nor leased.
- The chunks in `Source.ahead` begin at the cursor's chunk, and have no gap between them.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from itertools import chain
from typing import Literal, NamedTuple

import msgspec

from zbroker.core.queues.chunks import Chunk, Gap, TooManyHeaders
from zbroker.core.queues.erased import ErasedJobs
from zbroker.core.queues.jobs import JOB_US, NEVER, PartitionJobs
from zbroker.core.queues.ledger import Ledger
from zbroker.core.queues.records import CursorValue
from zbroker.errors import Diverged, OffsetOutOfRange, ZBrokerError
from zbroker.protocol.batch import Buffer
from zbroker.protocol.messages import Fetch, FetchReply, JobRecord, ListOffsets, ListOffsetsReply
from zbroker.protocol.unreadable import VOID, is_void, unreadable_offsets
from zbroker.shared.queue_settings import HoldCause

CACHE_BYTES = 16 << 20
"""The memory for the cached records of one queue."""
CACHE_MS = 5000
"""How long records stay in memory without being used."""
PASSED_CHUNKS_MAX = 32
"""The most chunks that a partition keeps before its cursor, for retries."""
READ_BYTES = 128 << 10
"""The size of a read that is meant for all its records."""
REREAD_BYTES = 64 << 10
"""The size of a read for jobs that are set aside. It is smaller, since most records around them are not needed."""
LARGE_READS_MAX = 8
"""Reads of a backlog that may be under way at once."""
POLL_MS = 2000
"""How long a read waits at the leader for a new record."""
ANSWER_MS = 1000
"""The extra time for an answer before the read is repeated. A later answer is still used."""
RETRY_MS = 100
"""The pause after a read that has failed."""
PEEK_MS = 5000
"""The longest interval between two requests for a partition's start and end, and the interval of audit reads."""
PEEK_AHEAD_MS = 1000
"""The interval while records are cached ahead. It is shorter, so that deleted records soon stop being leased."""
AWAIT_MS = 1000
"""How long a worker waits for a read before it takes later jobs."""
HELD_BACK_MS = 5000
"""How long a partition waits at an open transaction before workers are told."""

Kind = Literal["begin", "ahead", "again", "peek", "confirm", "audit", "erased", "stable", "copy", "revoked"]
"""What a read is for.

========= =================================================================================================
begin     the offset at which the queue begins in a partition, for its first cursor
ahead     new records, from the cursor on
again     the record of a job that was set aside
peek      the log's start and end, without records
confirm   the same for an `EndCheck`, whose caller needs an answer that is newer than its request
audit     the records of jobs that are set aside, to find those that compaction has removed
erased    the records of unfinished jobs, to find those that an erasure has removed
stable    the last stable offset with its leader epoch, to which a purge moves the cursor
copy      the records to copy (`copier`)
revoked   the records of unfinished jobs, to find those of revoked tasks (`revoker`)
========= =================================================================================================
"""


class Uncopied(NamedTuple):
    """A job that was read, and has got no copy.

    Attributes:
        since: the run time of that read; without a cause, the run time at which its record was appended.
        cause: empty if the record was too young. Then all later records are, too.
    """

    offset: int
    since: int
    cause: HoldCause


class Topic:
    """A topic of a queue.

    Attributes:
        topic_id: empty until the metadata have provided it.
        latest: in the partitions with lower numbers, the queue begins at the end. In the others, at the first record.
        erasure: the id of its last erasure.
        retention: after how many ms it deletes records, or None.
        to_read: partitions that may have new records or need a read, the next one first.
        due: partitions that may have jobs ready in their pages.
    """

    def __init__(self) -> None:
        self.name = ""
        self.topic_id = ""
        self.latest = 0
        self.restoring = False
        self.compacts = False
        self.erasure = ""
        self.retention: int | None = None
        self.sources: dict[int, Source] = {}
        self.to_read: OrderedDict[Source, None] = OrderedDict()
        self.due: OrderedDict[Source, None] = OrderedDict()


class Source(PartitionJobs):
    """A partition of a queue: its jobs, and how far its records are read.

    Attributes:
        leader: the node and its leader epoch, as the metadata have them.
        generation: increases whenever earlier reads become invalid.
        is_checked: the current leader has confirmed the cursor.
        repairs: the number of pending tasks that remove jobs. The partition is not read until they are done.
        end: the highest end offset that the leader has reported, at the time `heard_at`.
        held_back_at: where an open transaction begins, or -1. It was first heard of at `held_back_since`.
        heard_for: the number of the last request of a worker that came before the leader was asked for that end.
            For a later request, `end` may lack a record that its producer knows to be stored (`awaits_end`).
        ahead: the cached chunks from the cursor on, without a gap.
        passed: the cached chunks before the cursor, the newest last.
        reads: the pending reads, by kind.
        awaited: for each kind of read, the time since which a worker has been waiting for it.
        audit_from: the offset at which the audit continues. It cycles through the jobs that are set aside.
        audit_at: the time of the audit's next read.
        cut_at: the log is known to have no records before this offset, although leased jobs may lie there.
        uncopied: the job at which copying has last stopped.
        unreported: how many jobs were lost since that was last logged, and why.
    """

    def __init__(self, ledger: Ledger, topic: Topic, stored_id: str, number: int) -> None:
        super().__init__(ledger, stored_id, number)
        self.topic = topic
        self.due = topic.due
        self.leader: tuple[str | None, int] = (None, -1)
        self.generation = 0
        self.repairs = 0
        self.end = 0
        self.retry_at = 0
        self.audit_from = 0
        self.audit_at = 0
        self.cut_at = 0
        self.erased = ErasedJobs()
        self.uncopied: Uncopied | None = None
        self.heard_at = -PEEK_MS
        self.heard_for = 0
        self.held_back_at = -1
        self.held_back_since = 0
        self.is_checked = False
        self.ahead: list[Chunk] = []
        self.passed: list[Chunk] = []
        self.reads: dict[Kind, Read] = {}
        self.awaited: dict[Kind, int] = {}
        self.unreported = (0, "")

    @property
    def backlog(self) -> int:
        """The number of jobs that wait for a worker, by the last known end offset."""
        if self.cursor is None:
            return self.waiting
        first = self.cursor.offset
        return self.waiting + max(0, self.end - first - len(self.discards.offsets) - self.erased.count_from(first))

    @property
    def next_unsearched(self) -> int:
        """The offset of the first unfinished job that may be erased and was not looked at, or `NEVER`."""
        first = self.erased.searched_to
        if self.cursor is None or first >= self.erased.below:
            return NEVER
        offset = self.first_needed(first)
        return offset if offset < self.erased.below else NEVER

    @property
    def topic_id(self) -> str:
        """The id of the topic."""
        return self.topic.topic_id

    @property
    def is_held_back(self) -> bool:
        """Whether the cursor is at a transaction that has been open for `HELD_BACK_MS`."""
        is_at_transaction = self.cursor is not None and self.cursor.offset == self.held_back_at
        return is_at_transaction and self.ledger.moment.now - self.held_back_since >= HELD_BACK_MS

    def count_unread(self, end: int) -> int:
        """Returns the number of jobs from the cursor up to an offset that are neither discarded nor erased."""
        assert self.cursor is not None
        first = self.cursor.offset
        discarded = self.discards.count_before(end) - self.discards.count_before(first)
        return end - first - discarded - (self.erased.count_from(first) - self.erased.count_from(end))

    def is_erased(self, offset: int) -> bool:
        """Returns whether a leased job's record is known to be erased."""
        return offset in self.erased or self.copies.is_erased(offset)

    def copy(self, offset: int, record: JobRecord | None) -> None:
        """Gives a job a copy of its record. None removes the contents of its copy."""
        self.copies.put(offset, record)
        self.ledger.changed[self] = None
        self.ledger.copied[self.topic_id] = self.topic.erasure

    def finish_erased(self, offset: int) -> None:
        """Ends a job that was set aside, and whose copy is erased."""
        self.finish(offset)
        self.ledger.outcomes["erased"] += 1

    def finish_without_record(self, offset: int, gap: Gap) -> None:
        """Ends a job that was set aside, and whose record turns out to be missing or unusable."""
        if isinstance(gap, TooManyHeaders):
            self.finish(offset)  # frees its key
            self.bury(offset, 0, 0, gap.error, self.ledger.moment.stamp)
            return
        self.finish(offset)
        if gap.error:
            self.count_lost(1, gap.error)
        else:
            self.ledger.outcomes["compacted" if self.topic.compacts or offset >= self.erased.below else "erased"] += 1

    def count_lost(self, count: int, why: str) -> None:
        """Counts jobs that were lost together with their records."""
        if count and self.cursor is not None:
            self.cursor.lost += count
            self.set_cursor(self.cursor)
            self.ledger.lost_at = self.ledger.moment.now
            self.unreported = (self.unreported[0] + count, why)


class EndCheck(msgspec.Struct, eq=False):
    """A request to the confirmed leader of every partition for its end offset.

    Attributes:
        pending: the number of leaders that have not answered yet.
        has_failed: whether a leader failed to report its end.
        is_held_back: whether a partition has an open transaction.
        ends: each partition's end offset and leader epoch.
        stable_ends: each partition's last stable offset, if `find_stable_ends` has made the check.
    """

    pending: int = 0
    has_failed: bool = False
    is_held_back: bool = False
    ends: dict[Source, tuple[int, int]] = {}
    stable_ends: dict[Source, ListOffsetsReply] = {}


class Read(msgspec.Struct, eq=False):
    """A request to a partition's leader. The caller sends it, and passes the answer to `Reader.on_answer`."""

    source: Source
    node: str
    kind: Kind
    request: Fetch | ListOffsets
    generation: int
    sent_at: int
    deadline: int
    requests_before: int
    check: EndCheck | None = None


class Reader:
    """Sends the reads of one queue, and caches their records.

    Attributes:
        outbox: reads to send. The caller clears it.
        asked_at: when a worker last asked for jobs.
        on_copy_read: is given the chunk of each `read_for_copy`, and the offset that was asked for.
        on_revoked_read: the same for `read_for_revoked`.
    """

    def __init__(
        self, ledger: Ledger, start_task: Callable[[Iterator[None]], None], drop_leases: Callable[[Source, int], None]
    ) -> None:
        """
        Args:
            start_task: runs a generator in the background, in short steps.
            drop_leases: ends a partition's leases from an offset on, without a trace.
        """
        self.outbox: list[Read] = []
        self.asked_at = -CACHE_MS
        self.on_copy_read: Callable[[Source, Chunk, int], None] = lambda _source, _chunk, _first: None
        self.on_revoked_read: Callable[[Source, Chunk, int], None] = self.on_copy_read
        self._ledger = ledger
        self._start_task = start_task
        self._drop_leases = drop_leases
        self._pending: dict[Read, None] = {}
        self._large: set[Read] = set()
        self._ahead: OrderedDict[Chunk, Source] = OrderedDict()
        self._passed: OrderedDict[Chunk, Source] = OrderedDict()
        self._ahead_bytes = 0
        self._passed_bytes = 0

    # Asking ---

    def read_ahead(self, source: Source, *, is_urgent: bool = False, may_wait: bool = False) -> None:
        """Reads the next records after the cursor, if the cache has room or a worker has no other job.

        A read may wait at the leader only directly after another read. Otherwise a leader that does not answer would
        look like an empty partition.
        """
        cursor = source.cursor
        ahead = source.ahead
        if cursor is None or "ahead" in source.reads or len(ahead) > 1:
            return
        if ahead:
            offset = ahead[-1].stop
            epoch = ahead[-1].epoch
            room = CACHE_BYTES // 4
        else:
            offset = cursor.offset
            epoch = cursor.epoch
            room = CACHE_BYTES // 2
        is_large = source.end > offset
        if not is_urgent and (is_large or ahead) and self._ahead_bytes >= room:
            return
        if is_large and len(self._large) >= LARGE_READS_MAX:
            return
        wait = POLL_MS if may_wait and not is_large else 0
        read = self._send(source, "ahead", offset, epoch, READ_BYTES, wait)
        if read is not None and is_large:
            self._large.add(read)

    def is_polled(self, source: Source) -> bool:
        """Returns whether a read is waiting at the leader, and no new records are known."""
        read = source.reads.get("ahead")
        return (
            read is not None
            and isinstance(read.request, Fetch)
            and read.request.max_wait > 0
            and source.end <= read.request.offset
        )

    def is_awaited(self, source: Source, kind: Kind) -> bool:
        """Returns whether a worker should wait for a read before it takes later jobs. True for the first `AWAIT_MS`."""
        now = self._ledger.moment.now
        return now - source.awaited.setdefault(kind, now) < AWAIT_MS

    def awaits_end(self, source: Source, request: int) -> bool:
        """Asks for a partition's end, unless the leader was asked after a worker's request came.

        Returns whether that worker should wait for the answer. A read that waits at the leader is not enough: a
        producer may hear of its record sooner than the coordinator does.
        """
        if source.heard_for >= request or source.cursor is None:
            return False
        if "peek" not in source.reads:
            self._send(source, "peek", source.cursor.offset, source.cursor.epoch)
        if "ahead" in source.awaited:  # a silent leader is not waited for twice
            source.awaited.setdefault("peek", source.awaited["ahead"])
        return self.is_awaited(source, "peek")

    def find(self, source: Source, offset: int) -> Chunk | None:
        """Returns the cached chunk for an offset before the cursor. Otherwise starts a read, and returns None."""
        if not source.is_checked:
            self.read_ahead(source, is_urgent=True)
            return None
        for chunk in (*source.ahead[:1], *reversed(source.passed)):
            if chunk.first <= offset < chunk.stop:
                self.touch(chunk)
                return chunk
        if "again" not in source.reads and len(self._large) < 2 * LARGE_READS_MAX:
            read = self._send(source, "again", offset, -1, REREAD_BYTES)
            if read is not None:
                self._large.add(read)
        return None

    def read_for_copy(self, source: Source, offset: int) -> None:
        """Reads the records from an offset on, once the leader has confirmed that they are those of the jobs."""
        if source.is_checked and "copy" not in source.reads and len(self._large) < LARGE_READS_MAX // 2:
            read = self._send(source, "copy", offset, -1, REREAD_BYTES)
            if read is not None:
                self._large.add(read)

    def read_for_revoked(self, source: Source, offset: int) -> bool:
        """Reads the records from an offset on. Returns whether a read was sent."""
        return "revoked" not in source.reads and self._send(source, "revoked", offset, -1, READ_BYTES) is not None

    def check_ends(self, sources: list[Source]) -> EndCheck:
        """Asks the leaders for the end offsets of partitions, and returns the pending check."""
        check = EndCheck()
        for source in sources:
            cursor = source.cursor
            source.retry_at = 0
            if cursor is None:
                read = self._send(source, "begin")
            else:
                read = self._send(source, "confirm", cursor.offset, cursor.epoch)
            if read is None or cursor is None:
                check.has_failed = True
            if read is not None:
                read.check = check
                check.pending += 1
        return check

    def find_stable_ends(self, sources: list[Source]) -> EndCheck:
        """Does what `check_ends` does, and also asks for what a cursor needs in order to jump to each end."""
        check = self.check_ends(sources)
        for source in sources:
            if source.cursor is not None and (read := self._send(source, "stable")) is not None:
                read.check = check
                check.pending += 1
        return check

    def look_after(self, source: Source) -> None:
        """Sends a partition's periodic reads: for its first cursor, for fresh offsets, and for the audit."""
        now = self._ledger.moment.now
        if source.topic.compacts and source.aside and source.is_checked and now >= source.audit_at:
            source.audit_at = now + PEEK_MS
            offset = source.first_uncopied(source.audit_from)
            if offset == NEVER:  # the audit starts over
                offset = source.first_uncopied()
            if offset != NEVER:
                self._send(source, "audit", offset, -1, READ_BYTES)
        self._search_erased(source)
        if source.cursor is None:
            if "begin" not in source.reads:
                self._send(source, "begin")
        elif now - source.heard_at >= (PEEK_AHEAD_MS if source.ahead else PEEK_MS) and "peek" not in source.reads:
            self._send(source, "peek", source.cursor.offset, source.cursor.epoch)

    def _search_erased(self, source: Source) -> None:
        """Reads the next jobs that may be erased."""
        erased = source.erased
        if erased.searched_to < erased.below and source.is_checked and not (erased.is_busy or "erased" in source.reads):
            offset = source.next_unsearched
            if offset == NEVER:
                erased.searched_to = erased.below
            elif offset < source.end:
                self._send(source, "erased", offset, -1, READ_BYTES)

    def _send(
        self, source: Source, kind: Kind, offset: int = 0, epoch: int = -1, size: int = 0, wait: int = 0
    ) -> Read | None:
        node = source.leader[0]
        now = self._ledger.moment.now
        if node is None or source.repairs or source.topic.restoring or now < source.retry_at:
            return None
        request: Fetch | ListOffsets
        if kind == "begin":
            at: Literal["earliest", "latest"] = "latest" if source.number < source.topic.latest else "earliest"
            request = ListOffsets(topic_id=source.topic_id, partition=source.number, at=at)
            request.isolation = "committed" if at == "latest" else None
        elif kind == "stable":
            request = ListOffsets(topic_id=source.topic_id, partition=source.number, isolation="committed")
        else:
            request = Fetch(
                topic_id=source.topic_id,
                partition=source.number,
                offset=offset,
                last_fetched_epoch=epoch,
                max_bytes=size,
                max_wait=wait,
                erasure=source.topic.erasure,
            )
        read = Read(source, node, kind, request, source.generation, now, now + wait + ANSWER_MS, self._ledger.requests)
        source.reads[kind] = read
        self._pending[read] = None
        self.outbox.append(read)
        return read

    # Answers ---

    def on_answer(self, read: Read, answer: object, data: Buffer) -> None:
        """Handles a leader's reply or error."""
        source = read.source
        request = read.request
        moment = self._ledger.moment
        is_current = read.generation == source.generation
        is_good = isinstance(answer, FetchReply | ListOffsetsReply) and answer.leader_epoch == source.leader[1]
        self._end(read, has_failed=not (is_current and is_good))
        if not is_current:
            return
        if is_good and isinstance(answer, FetchReply) and isinstance(request, Fetch):
            self._on_fetched(read, request, answer, data)
        elif is_good and isinstance(answer, ListOffsetsReply) and read.kind == "stable":
            assert read.check is not None
            read.check.stable_ends[source] = answer
        elif moment.refusal is not None:
            source.retry_at = moment.now + RETRY_MS
        elif is_good and isinstance(answer, ListOffsetsReply):
            if source.cursor is None:
                epoch = answer.last_fetched_epoch
                cursor = CursorValue(answer.offset, epoch)
                if epoch >= 0:
                    cursor.epochs = ((epoch, answer.offset),)
                source.set_cursor(cursor)
                source.awaited.clear()
            source.end = max(source.end, answer.high_watermark)
        elif not (
            isinstance(answer, ZBrokerError) and isinstance(request, Fetch) and self._follow_loss(read, request, answer)
        ):
            source.retry_at = moment.now + RETRY_MS

    def _on_fetched(self, read: Read, request: Fetch, reply: FetchReply, data: Buffer) -> None:
        source = read.source
        now = self._ledger.moment.now
        assert source.cursor is not None
        if not source.is_checked:
            source.awaited.clear()
        source.is_checked = True
        source.heard_at = now
        source.end = max(source.end, reply.high_watermark)
        source.heard_for = max(source.heard_for, read.requests_before)
        source.awaited.pop("peek", None)
        if reply.replicated_end <= reply.high_watermark:
            source.held_back_at = -1
        elif reply.high_watermark != source.held_back_at:
            source.held_back_at = reply.high_watermark
            source.held_back_since = now
        if read.check is not None:
            read.check.ends[source] = (reply.high_watermark, reply.leader_epoch)
            read.check.is_held_back |= reply.replicated_end > reply.high_watermark
        first_aside = source.first_uncopied() if self._ledger.settings.holds else source.first_aside()
        if reply.log_start_offset > min(source.cursor.offset, first_aside):
            self._cut_before(source, reply.log_start_offset, are_lost=reply.removed_until != VOID)
        elif reply.next_offset > request.offset and not request.max_bytes:  # the leader has passed over blanks
            if source.cursor.offset == request.offset and self._ledger.moment.refusal is None:
                source.advance(source.cursor, reply.next_offset, reply.last_fetched_epoch)
                self._send(source, "peek", reply.next_offset, reply.last_fetched_epoch)
        elif reply.next_offset > request.offset:
            first = min(reply.base_offset, request.offset)
            try:
                self._keep(read, request, Chunk(data, first, reply.next_offset, reply.last_fetched_epoch))
            except ZBrokerError:  # changed on its way, since the leader has checked it
                source.retry_at = now + RETRY_MS
        elif request.max_bytes:
            if reply.high_watermark > request.offset or now - read.sent_at < min(request.max_wait, RETRY_MS):
                source.retry_at = now + RETRY_MS  # a leader that is stopping lets nothing wait
                return
            source.awaited.pop("ahead", None)
        if read.kind == "ahead" and now - self.asked_at < CACHE_MS:
            self.read_ahead(source, may_wait=True)
        if read.kind != "erased":  # after an empty answer, it would ask without a pause
            self._search_erased(source)

    def _follow_loss(self, read: Read, request: Fetch, error: ZBrokerError) -> bool:
        """Adjusts the jobs if the error means that the log has lost records. Returns whether it does."""
        source = read.source
        match error:
            case OffsetOutOfRange(details={"start": int(start)}) if request.offset < start:
                self._cut_before(source, start, are_lost=not is_void(error))
            case OffsetOutOfRange(details={"end": int(end)}):
                self._on_diverged(source, end, None)
            case Diverged(details={"end": int(end), "epoch": int(epoch)}):
                self._on_diverged(source, end, epoch)
            case _ if unreadable := unreadable_offsets(error, request.offset):
                source.is_checked = True
                self._keep(read, request, Chunk(b"", request.offset, unreadable.stop, -1, str(error)))
            case _:
                return False
        return True

    def _end(self, read: Read, *, has_failed: bool) -> None:
        source = read.source
        if read in self._pending:
            del self._pending[read]
            self._large.discard(read)
            if read.check is not None:
                read.check.pending -= 1
                read.check.has_failed |= has_failed
        if source.reads.get(read.kind) is read:
            del source.reads[read.kind]
        source.topic.to_read[source] = None

    def on_tick(self) -> None:
        """Abandons reads that have timed out, and evicts unused chunks."""
        now = self._ledger.moment.now
        for read in [each for each in self._pending if each.deadline <= now]:
            self._end(read, has_failed=True)
        for chunks in self._ahead, self._passed:
            while chunks and now - (oldest := next(iter(chunks))).used_at >= CACHE_MS:
                self._evict(oldest)

    # Logs that have lost records ---

    def invalidate(self, source: Source) -> None:
        """Discards a partition's cached records and pending reads."""
        source.generation += 1
        source.is_checked = False
        source.uncopied = None
        source.retry_at = 0
        source.heard_at = self._ledger.moment.now - PEEK_MS
        source.awaited.clear()
        for read in list(source.reads.values()):
            self._end(read, has_failed=True)
        for chunk in (*reversed(source.ahead), *source.passed):
            self._evict(chunk)
        source.topic.to_read[source] = None

    def pause_during(self, source: Source, steps: Iterator[None]) -> Iterator[None]:
        """Takes steps that remove jobs. From this call until their end, the partition is neither read nor leased."""

        def task() -> Iterator[None]:
            yield from steps
            source.repairs -= 1
            self.invalidate(source)

        source.repairs += 1
        self.invalidate(source)
        return task()

    def _repair(self, source: Source, steps: Iterator[None]) -> None:
        self._start_task(self.pause_during(source, steps))

    def _cut_before(self, source: Source, start: int, *, are_lost: bool) -> None:
        """Removes the jobs before `start`, whose records were deleted.

        Leased jobs stay with their workers. Jobs with copies stay too, unless the queue lets its jobs expire.
        """

        def steps() -> Iterator[None]:
            why = f"the records before offset {start} were deleted"
            for found in source.walk(0, start):
                offsets = [each for each in found if each not in source.copies or not self._ledger.settings.holds]
                for offset in offsets:
                    source.finish(offset)
                if are_lost:
                    source.count_lost(len(offsets), why)
                yield
            if source.cursor is not None and source.cursor.offset < start:
                if are_lost:
                    source.count_lost(source.count_unread(start), why)
                source.advance(source.cursor, start, -1)

        source.cut_at = start
        self._repair(source, steps())

    def _on_diverged(self, source: Source, end: int, epoch: int | None) -> None:
        """Rewinds the cursor to at most `end`, where the leader's log diverges. `epoch` is its epoch there."""
        cursor = source.cursor
        assert cursor is not None
        if epoch is not None:  # the leader's epoch may go on where a later one was seen
            end = min([end, *(first for seen, first in cursor.epochs if seen > epoch)])
        source.discards.remove(end, NEVER)
        end = min(end, cursor.offset)
        epochs = tuple(each for each in cursor.epochs if each[1] < end)
        if epoch is None:
            before = -1
        elif epochs and epochs[-1][0] >= 0:
            before = epochs[-1][0]
        else:
            before = epoch
        self._ledger.report(
            "queue_went_back", topic=source.topic.name, partition=source.number, before=cursor.offset, offset=end
        )
        self._repair(source, self.cut_from(source, CursorValue(end, before, epochs)))

    def cut_from(self, source: Source, cursor: CursorValue | None) -> Iterator[None]:
        """Drops the jobs from a new cursor on (all jobs for None), and sets the cursor. Pause reads meanwhile."""
        first = 0 if cursor is None else cursor.offset
        source.end = first
        source.cut_at = 0
        source.erased = ErasedJobs(source.erased.below)
        self._drop_leases(source, first)
        for offsets in source.walk(first):
            for offset in offsets:
                source.finish(offset)
            yield
        if cursor is not None and source.cursor is not None:
            cursor.lost = source.cursor.lost
            cursor.valid_from = self._ledger.moment.serial
        source.set_cursor(cursor)

    def _audit(self, source: Source, chunk: Chunk, generation: int) -> Iterator[None]:
        """Finishes jobs whose records were compacted away. Until due, they would block keys and retention."""
        source.audit_from = chunk.stop
        for offset in chain.from_iterable(source.walk(chunk.first, chunk.stop)):
            while isinstance(found := chunk.record(offset, self._ledger), Gap) and found.stop == offset:
                yield
            if source.generation != generation:
                return
            if isinstance(found, Gap) and not found.error and offset not in source.leases and source.entry(offset):
                source.finish_without_record(offset, found)
            self._ledger.budget -= JOB_US
            yield

    def _find_erased(self, source: Source, erased: ErasedJobs, chunk: Chunk, first: int) -> Iterator[None]:
        """Finishes a chunk's erased jobs that are set aside, and remembers those that wait or are leased."""
        stop = min(chunk.stop, erased.below)
        for offset in range(first, stop):
            self._ledger.budget -= 1
            yield
            if source.erased is not erased or source.cursor is None:
                break
            if offset < source.cursor.offset and offset not in source.leases and not source.entry(offset):
                continue
            if offset in source.copies:  # only the copy tells, since the log may have a hole where retention has been
                continue
            while isinstance(found := chunk.record(offset, self._ledger), Gap) and found.stop == offset:
                yield
            self._ledger.budget -= JOB_US // 2
            if source.erased is not erased or not isinstance(found, Gap) or found.error:
                continue
            if offset not in source.leases and source.entry(offset):
                source.finish_without_record(offset, found)
            elif not source.discards.has(offset, found.epoch):
                erased.add(offset)
        erased.searched_to = stop
        erased.is_busy = False
        self._search_erased(source)

    # Records in memory ---

    def _keep(self, read: Read, request: Fetch, chunk: Chunk) -> None:
        source = read.source
        assert source.cursor is not None
        chunk.used_at = self._ledger.moment.now
        if read.kind == "audit":
            self._start_task(self._audit(source, chunk, read.generation))
            return
        if read.kind == "copy":
            self.on_copy_read(source, chunk, request.offset)
            return
        if read.kind == "revoked":
            self.on_revoked_read(source, chunk, request.offset)
            return
        if read.kind == "erased":
            if not source.erased.is_busy and request.offset >= source.erased.searched_to:  # else it was repeated
                source.erased.is_busy = True
                self._start_task(self._find_erased(source, source.erased, chunk, request.offset))
            return
        if read.kind == "again":
            self._keep_passed(source, chunk)
        elif request.offset == (source.ahead[-1].stop if source.ahead else source.cursor.offset):
            source.ahead.append(chunk)
            self._ahead[chunk] = source
            self._ahead_bytes += chunk.size
        else:
            return
        source.awaited.pop(read.kind, None)
        # The new chunk stays however large it is: somebody waits for it.
        while self._ahead_bytes + self._passed_bytes > CACHE_BYTES:
            others = (each for chunks in (self._passed, self._ahead) for each in chunks if each is not chunk)
            oldest = next(others, None)
            if oldest is None:
                break
            self._evict(oldest)

    def _keep_passed(self, source: Source, chunk: Chunk) -> None:
        source.passed.append(chunk)
        self._passed[chunk] = source
        self._passed_bytes += chunk.size
        if len(source.passed) > PASSED_CHUNKS_MAX:
            self._evict(source.passed[0])

    def touch(self, chunk: Chunk) -> None:
        """Marks a chunk as recently used."""
        chunk.used_at = self._ledger.moment.now
        (self._ahead if chunk in self._ahead else self._passed).move_to_end(chunk)

    def on_passed(self, source: Source) -> None:
        """Moves the chunk that the cursor has passed to `passed`, where it stays cached for retries."""
        chunk = source.ahead.pop(0)
        del self._ahead[chunk]
        self._ahead_bytes -= chunk.size
        self._keep_passed(source, chunk)
        while self._passed_bytes > CACHE_BYTES // 8 and len(self._passed) > 1:  # most of it is never wanted again
            self._evict(next(iter(self._passed)))

    def _evict(self, chunk: Chunk) -> None:
        if (source := self._passed.pop(chunk, None)) is not None:
            source.passed.remove(chunk)
            self._passed_bytes -= chunk.size
            return
        source = self._ahead[chunk]
        source.topic.to_read[source] = None
        if "ahead" in source.reads:
            self._end(source.reads["ahead"], has_failed=True)
        while chunk in self._ahead:  # with all that follows it
            last = source.ahead.pop()
            del self._ahead[last]
            self._ahead_bytes -= last.size
