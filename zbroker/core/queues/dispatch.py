"""Chooses the jobs for a worker's request, and leases them to that worker.

The request's topics are served in their order, which is their priority. Within a topic, jobs that were set aside and
are due now, such as retries, go before new records. Partitions are served round-robin, so that none starves.

A new record is examined only when a request reaches it, so a backlog costs the queue no state. The partition's cursor
then moves past the record, and one of these happens:

- The job is leased.
- It is set aside in a page, because a header delays it, or because the queue is ordered by key and an earlier job of
  its key is unfinished.
- It becomes a dead job, because its headers are malformed or too many.
- It is skipped, because it was discarded, or its record is gone or unreadable.

The records have to be fetched from the partitions' leaders (`reader`). While such a read is under way, the request *is
blocked* for a short time, and gets no job of a less urgent topic. Otherwise the order would depend on which records
happen to be cached.
"""

from __future__ import annotations

from itertools import chain, islice

from zbroker.base.lease_limit import LEASES_MAX
from zbroker.core.queues.chunks import Chunk, Gap, TooManyHeaders
from zbroker.core.queues.ledger import Ledger, Requester
from zbroker.core.queues.reader import Reader, Source, Topic
from zbroker.core.queues.records import BY_RUN_TIME, BY_WALL, EXPIRED, Lease, hash_key
from zbroker.core.queues.revocations import Revocations
from zbroker.core.queues.workers import Worker, Workers
from zbroker.protocol.batch import MAX_INT64, BatchHeader, Headers, PayloadRecord
from zbroker.protocol.messages import JobRecord, LeasedJob, Work
from zbroker.shared.celery_layout import REVOKED_HEADER

REPLY_BYTES_MAX = 4 << 20
JOB_BYTES = 100
"""What a job takes in a reply besides its record and its topic's name."""
HEADER_BYTES = 8
"""What a header takes in a reply besides its name and value."""
TIME_DIGITS_MAX = 18
"""The most digits of a time in a header, so that it fits into the 64 bits of a page's entry."""
RECORD_US = 4
"""The estimated cost of examining one new record, in microseconds. A job from a page counts twice as much."""
CHECKED_MAX = 32
"""The most partitions of more urgent topics whose leaders are asked before a request gets a less urgent job."""
DELAY = "zbroker-delay"
NOT_BEFORE = "zbroker-not-before"


class Demand:
    """A `work` request that is not answered yet.

    Attributes:
        room: how many more jobs fit into the reply.
        room_bytes: how many more bytes fit into the reply.
        deadline: when the request is answered even without a job.
        patience: the deadline that applies while the request `is_blocked`.
        is_blocked: a pending read or unfinished work may still produce a job for the request.
        checks_before: how many checks for an empty queue had begun when the request arrived.
        number: the request's position among the requests of all workers.
    """

    __slots__ = (
        "checks_before",
        "deadline",
        "is_blocked",
        "jobs",
        "lost",
        "number",
        "patience",
        "request",
        "requester",
        "room",
        "room_bytes",
        "topics",
        "worker",
    )

    def __init__(self, requester: Requester, request: Work, worker: Worker, topics: list[Topic]) -> None:
        self.requester = requester
        self.request = request
        self.worker = worker
        self.topics = topics
        self.room = min(request.max_jobs, LEASES_MAX - len(worker.leases))
        self.room_bytes = min(request.max_bytes, REPLY_BYTES_MAX)
        self.jobs: list[LeasedJob] = []
        self.lost: list[bytes] = []
        self.deadline = 0
        self.patience = 0
        self.checks_before = 0
        self.number = 0
        self.is_blocked = False


class Dispatcher:
    """Leases jobs to requests."""

    def __init__(self, ledger: Ledger, reader: Reader, workers: Workers, revocations: Revocations) -> None:
        self._revocations = revocations
        self._ledger = ledger
        self._reader = reader
        self._workers = workers

    def fill(self, demand: Demand) -> None:
        """Leases the jobs that a request can have now."""
        self._reader.asked_at = self._ledger.moment.now
        for rank, topic in enumerate(demand.topics):
            if topic.restoring:
                continue
            if rank and self._awaits_urgent(demand, rank):
                demand.is_blocked = True
                return
            numbers = demand.request.partitions.get(topic.name)
            wanted = None if numbers is None else set(numbers)
            if topic.due:
                self._fill_due(demand, topic, wanted)
            if topic.to_read and demand.room and not demand.is_blocked and not self._ledger.is_full:
                self._fill_new(demand, topic, wanted)
            if demand.is_blocked or not demand.room:
                return

    def _awaits_urgent(self, demand: Demand, rank: int) -> bool:
        """Returns whether the topic at `rank` has jobs that must wait for the leaders of more urgent topics."""
        topic = demand.topics[rank]
        if not demand.request.topics or not (topic.due or any(source.ahead for source in topic.to_read)):
            return False
        urgent = chain.from_iterable(each.sources.values() for each in demand.topics[:rank] if not each.restoring)
        awaited = [source for source in islice(urgent, CHECKED_MAX) if self._reader.awaits_end(source, demand.number)]
        return bool(awaited)

    # Jobs that were set aside ---

    def _fill_due(self, demand: Demand, topic: Topic, wanted: set[int] | None) -> None:
        for _ in range(len(topic.due)):
            source = next(iter(topic.due))
            topic.due.move_to_end(source)
            if wanted is None or source.number in wanted:
                self._take_due(demand, source)
            if not source.waiting:
                del topic.due[source]
            if not demand.room or self._ledger.budget <= 0:
                demand.is_blocked = True
                return

    def _take_due(self, demand: Demand, source: Source) -> None:
        ledger = self._ledger
        worker = demand.worker
        chunk = None
        while demand.room and ledger.budget > 0:
            offset = source.next_ready(suspect=worker.suspect not in worker.leases)
            if offset is None:
                return
            if source.is_checked and offset in source.copies:
                if (copy := source.copies.get(offset)) is None:
                    source.finish_erased(offset)
                else:
                    self._lease_again(demand, source, offset, copy, copy.timestamp)
                continue
            if chunk is None or not chunk.first <= offset < chunk.stop:
                chunk = self._reader.find(source, offset)
                if chunk is None:
                    demand.is_blocked |= self._reader.is_awaited(source, "again")
                    return
            ledger.budget -= 2 * RECORD_US
            record = chunk.record(offset, ledger)
            if not isinstance(record, Gap):
                self._lease_again(demand, source, offset, record, chunk.header.timestamp_of(record.timestamp_delta))
            elif record.stop > offset:
                source.finish_without_record(offset, record)

    def _lease_again(
        self, demand: Demand, source: Source, offset: int, record: PayloadRecord | JobRecord, timestamp: int
    ) -> None:
        entry = source.entry(offset)
        assert entry is not None
        self._lease(demand, source, timestamp, offset, record, entry.attempts, entry.flags & EXPIRED, entry.key)

    # New records ---

    def _fill_new(self, demand: Demand, topic: Topic, wanted: set[int] | None) -> None:
        reader = self._reader
        lacking = []
        for _ in range(len(topic.to_read)):
            source = next(iter(topic.to_read))
            topic.to_read.move_to_end(source)
            if wanted is not None and source.number not in wanted:
                continue
            if source.ahead:
                self._take_new(demand, source)
            reader.read_ahead(source)
            if not source.ahead:
                if reader.is_polled(source):
                    del topic.to_read[source]
                else:
                    lacking.append(source)
            if not demand.room or self._ledger.budget <= 0 or self._ledger.is_full:
                demand.is_blocked = not self._ledger.is_full
                return
        for source in lacking:
            reader.read_ahead(source, is_urgent=True)
            demand.is_blocked |= reader.is_awaited(source, "ahead")

    def _take_new(self, demand: Demand, source: Source) -> None:
        ledger = self._ledger
        cursor = source.cursor
        assert cursor is not None
        by_key = ledger.settings.order == "key"
        while source.ahead and demand.room and ledger.budget > 0:
            chunk = source.ahead[0]
            first = cursor.offset
            offset = first
            self._reader.touch(chunk)
            while offset < chunk.stop and demand.room and ledger.budget > 0:
                ledger.budget -= RECORD_US
                record = chunk.record(offset, ledger)
                if source.discards.offsets and _is_discarded(source, chunk, offset, record):
                    record = Gap(offset + 1, chunk.header.leader_epoch)
                if isinstance(record, Gap):
                    self._pass_over(source, offset, record)
                    offset = record.stop
                    continue
                header = chunk.header
                key = 0
                if by_key and record.key is not None:
                    key = hash_key(record.key)
                is_aside = bool(record.headers or key) and self._set_aside(source, header, offset, record, key)
                timestamp = header.timestamp_of(record.timestamp_delta)
                if not (is_aside or self._lease(demand, source, timestamp, offset, record, 0, 0, key)):
                    break
                offset += 1
                if header.leader_epoch != cursor.epoch:
                    source.advance(cursor, offset, header.leader_epoch)
                cursor.offset = offset
                if is_aside and ledger.is_full:
                    break
            if offset != first:
                source.set_cursor(cursor)
            if offset >= chunk.stop:
                self._reader.on_passed(source)
            if ledger.is_full:
                return

    def _pass_over(self, source: Source, offset: int, gap: Gap) -> None:
        """Moves the cursor over offsets that have no job to hand out."""
        assert source.cursor is not None
        if isinstance(gap, TooManyHeaders):
            source.finish_without_record(offset, gap)
        elif gap.error:
            source.count_lost(gap.stop - offset, gap.error)
        if gap.stop > offset:
            source.advance(source.cursor, gap.stop, gap.epoch)

    def _set_aside(self, source: Source, header: BatchHeader, offset: int, record: PayloadRecord, key: int) -> bool:
        """Sets a new job aside unless it can run now. Returns whether the job was set aside."""
        ledger = self._ledger
        try:
            kind, due = _due_time(record.headers, header)
        except ValueError as error:
            source.bury(offset, 0, key, str(error), ledger.moment.stamp)
            return True
        if due <= ledger.reached[kind] or self._revocations.find_in(record.value):
            if key not in source.keys:
                return False
            kind = BY_RUN_TIME
            due = 0
        source.set_aside(offset, kind, 0, due, key)
        return True

    def _lease(
        self,
        demand: Demand,
        source: Source,
        timestamp: int,
        offset: int,
        record: PayloadRecord | JobRecord,
        attempts: int,
        flags: int,
        key: int,
    ) -> bool:
        """Adds a job to the reply if it fits. Returns whether the job was added."""
        topic = source.topic.name
        moment = self._ledger.moment
        size = JOB_BYTES + len(topic) + len(record.key or b"") + len(record.value or b"")
        for name, value in record.headers:
            size += HEADER_BYTES + len(name) + len(value or b"")
        if size > demand.room_bytes and demand.jobs:
            demand.room = 0
            return False
        demand.room -= 1
        demand.room_bytes -= size
        lease = Lease(source.tag, offset, moment.serial, attempts + 1, flags, key, moment.run_time)
        receipt = self._workers.grant(demand.worker, source, lease)
        job = LeasedJob(
            receipt=receipt,
            topic=topic,
            partition=source.number,
            offset=offset,
            timestamp=min(timestamp, MAX_INT64),  # a producer's delta may be anything
            key=record.key,
            value=record.value,
            headers=record.headers,
            attempt=attempts + 1,
            suspect=receipt == demand.worker.suspect,
        )
        if self._revocations.tasks and self._revocations.find_in(record.value):
            job.headers = (*job.headers, (REVOKED_HEADER, b""))
        demand.jobs.append(job)
        return True


def _is_discarded(source: Source, chunk: Chunk, offset: int, record: PayloadRecord | Gap) -> bool:
    """Returns whether an offset has a record whose job was discarded before the cursor reached it."""
    is_read = not isinstance(record, Gap) or isinstance(record, TooManyHeaders)
    return is_read and source.discards.has(offset, chunk.header.leader_epoch)


def _due_time(headers: Headers, batch: BatchHeader) -> tuple[int, int]:
    """Returns the clock and the time at which a record's headers allow it to run.

    Raises:
        ValueError: the headers are malformed.
    """
    found = None
    for name, value in headers:
        if name in (DELAY, NOT_BEFORE):
            if found is not None:
                raise ValueError(f"found more than one of the headers {DELAY} and {NOT_BEFORE}, expected one")
            if value is None or not value.isdigit() or len(value) > TIME_DIGITS_MAX:
                shown = "no value" if value is None else repr(value[:40])[1:]
                raise ValueError(f"header {name}: found {shown}, expected milliseconds as 1 to 18 decimal digits")
            time = int(value)
            if name == NOT_BEFORE:
                found = (BY_WALL, time)
            elif time:
                found = (BY_RUN_TIME, batch.run_time + time)
            else:
                found = (BY_RUN_TIME, 0)
    return found or (BY_RUN_TIME, 0)
