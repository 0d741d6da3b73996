"""Carries out what operators ask of a queue: counting and listing its jobs, and changing jobs that no worker holds.

- To *redrive* a dead job is to make it ready again, with no attempts used.
- To *discard* a job is to remove it without running it.
- To *revoke* a task of Celery is to have its worker drop it (`revocations`).
- To *restore* is to set the cursors and jobs that a backup has saved with `list_jobs`. That is allowed only while their
  topic is being restored.

A change is validated first, so a refused request has changed nothing. The work then runs as a background task of the
coordinator, in short steps, and the request stays in `QueueCoordinator.held` until it is answered.

The coordinator may not know of the newest records. So describing a queue, and discarding a job at or after the cursor,
first ask the partitions' leaders where the logs end.

In this module, a `Source` is one partition of the queue.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from heapq import merge
from itertools import groupby

from msgspec.structs import replace

from zbroker.core.queues.coordinator import QueueCoordinator
from zbroker.core.queues.copier import QUEUE_BYTES_MAX
from zbroker.core.queues.copies import RECORD_BYTES_MAX, size_of
from zbroker.core.queues.discards import DISCARDS_MAX
from zbroker.core.queues.jobs import NEVER, Page, offsets_in
from zbroker.core.queues.ledger import ITEM_US, Requester
from zbroker.core.queues.reader import ANSWER_MS, EndCheck, Source
from zbroker.core.queues.records import BY_RUN_TIME, BY_WALL, DEAD, ENTRY, EXPIRED, KIND, PAGE_OFFSETS, CursorValue
from zbroker.core.queues.workers import DELAY_MAX
from zbroker.errors import InvalidRequest, LimitReached, NotReady, UnknownPartition, UnsupportedVersion
from zbroker.protocol.messages import (
    AlterJobs,
    AlterJobsReply,
    DescribeQueue,
    DescribeQueueReply,
    JobId,
    JobListing,
    ListJobs,
    ListJobsReply,
    Queue,
    QueueCursor,
    RevokeTasks,
    RevokeTasksReply,
)
from zbroker.shared.queue_settings import FOREVER

LISTED_MAX = 1000
"""The most jobs in one reply to `ListJobs`."""
LISTED_BYTES_MAX = 1 << 20
"""The bytes of copied records after which such a reply ends."""
PAGES_SEARCHED_MAX = 4000
"""The most pages that are searched for one reply, so that a search with few matches cannot hold up the node."""
ATTEMPTS_MAX = 1000
"""The most attempts that a restored job may have used. It is the highest value of the setting `attempts`."""
SAVED_FORMAT = 1
"""`JobListing.saved` is an `ENTRY` with this in place of the offset, and with a run time relative to the listing."""


# Counts and lists ---


def count_jobs(queue: QueueCoordinator) -> dict[str, int]:
    """Returns the number of jobs in each state, based on the last known end offsets."""
    counts = dict.fromkeys(("waiting", "delayed", "leased", "dead"), 0)
    for source in queue.sources.values():
        counts["waiting"] += source.backlog
        counts["delayed"] += source.aside - source.dead - source.waiting
        counts["leased"] += len(source.leases)
        counts["dead"] += source.dead
    return counts


def count_lost(queue: QueueCoordinator) -> int:
    """Returns the number of jobs that were lost with their records."""
    return sum(source.cursor.lost for source in queue.sources.values() if source.cursor)


def floors(queue: QueueCoordinator) -> dict[tuple[str, int], tuple[int, int]]:
    """Returns, by topic id and partition, the lowest offset that is needed from the log, and the cursor's leader epoch.

    Retention has to keep the log from that offset on. A topic that is being restored is left out: its cursors are set
    earlier than the jobs below them, so the offset would be too high.
    """
    return {
        (source.topic_id, source.number): (source.first_needed(), cursor.epoch)
        for source in queue.sources.values()
        if (cursor := source.cursor) is not None and not source.topic.restoring
    }


def describe(queue: QueueCoordinator, requester: Requester, request: DescribeQueue, node: str) -> None:
    """Answers with a queue's counts, once the leaders have reported their end offsets or have timed out."""
    ledger = queue.ledger
    asked_at = queue.ledger.moment.now

    def ask_leaders(*, is_last: bool) -> None:
        check = queue.reader.check_ends(list(queue.sources.values()))

        def on_checked() -> None:
            # A leader that has made the cursor move, or gave it its first place, is asked again.
            if check.has_failed and not is_last and ledger.moment.now - asked_at < ANSWER_MS:
                ask_leaders(is_last=True)
            elif not check.has_failed and any(map(_has_unsearched_jobs, queue.sources.values())):
                queue.held[requester] = check, on_checked
            else:
                answer(incomplete=check.has_failed)

        queue.held[requester] = check, on_checked

    def answer(*, incomplete: bool) -> None:
        declared = Queue(
            name=ledger.name, queue_id=ledger.queue_id, topics=list(queue.named), settings=ledger.settings.to_strings()
        )
        counts = count_jobs(queue)
        reply = DescribeQueueReply(
            queue=declared,
            coordinator=node,
            workers=len(queue.workers.by_id),
            waiting=counts["waiting"],
            delayed=counts["delayed"],
            leased=counts["leased"],
            dead=counts["dead"],
            lost=count_lost(queue),
            incomplete=incomplete,
        )
        if request.include_cursors:
            reply.cursors = [
                QueueCursor(topic=each.topic.name, topic_id=each.topic_id, partition=each.number, offset=cursor.offset)
                for each in _in_order(queue)
                if (cursor := each.cursor) is not None
            ]
            reply.revoked = list(queue.revocations.tasks)
        ledger.answers.append((requester, reply))

    ask_leaders(is_last=False)


def _has_unsearched_jobs(source: Source, below: int = NEVER) -> bool:
    """Returns whether an answer should wait for the search for erased jobs. It does not wait for a long search."""
    return source.ledger.moment.now - source.erased.began_at < ANSWER_MS and source.next_unsearched < below


def _in_order(queue: QueueCoordinator) -> list[Source]:
    return [topic.sources[number] for topic in queue.topics.values() for number in sorted(topic.sources)]


def _find(queue: QueueCoordinator, place: JobId | QueueCursor) -> Source:
    sources = queue.topic_named(place.topic).sources
    if place.partition not in sources:
        raise UnknownPartition(f"topic {place.topic!r} has partitions 0 to {len(sources) - 1}, not {place.partition}")
    return sources[place.partition]


def list_jobs(queue: QueueCoordinator, request: ListJobs) -> ListJobsReply:
    """Returns the next part of the list of the jobs in a state, and where the following part begins."""
    sources = _in_order(queue)
    if any(source.cursor and _has_unsearched_jobs(source, source.cursor.offset) for source in sources):
        raise NotReady(f"queue {queue.ledger.name!r} is discarding erased jobs; try again in a moment")
    if request.state == "all" and queue.ledger.copies_bytes and not request.saves_records:
        raise UnsupportedVersion(
            f"queue {queue.ledger.name!r} has jobs whose records this client would not save; upgrade the client"
        )
    first = 0
    size = 0
    state = request.state
    if request.start is not None:
        start = sources.index(_find(queue, request.start))
        sources = sources[start:]
        first = request.start.offset
    jobs: list[JobListing] = []
    limit = min(request.limit, LISTED_MAX)
    searched = 0
    no_page = Page()
    for source in sources:
        leased: defaultdict[int, int] = defaultdict(int)
        for offset in source.leases if state in ("leased", "all") else ():
            leased[offset // PAGE_OFFSETS] |= 1 << (offset % PAGE_OFFSETS)
        numbers = [] if state == "leased" else source.numbers_from(first // PAGE_OFFSETS, PAGES_SEARCHED_MAX + 1)
        for number, _ in groupby(merge(numbers, sorted(each for each in leased if each >= first // PAGE_OFFSETS))):
            page = source.pages.get(number, no_page)
            searched += 1
            aside = {"dead": page.dead, "delayed": page.present & ~page.dead & ~page.leased, "all": page.present}
            if searched > PAGES_SEARCHED_MAX:
                following = JobId(topic=source.topic.name, partition=source.number, offset=number * PAGE_OFFSETS)
                return ListJobsReply(jobs=jobs, next=following)
            for offset in offsets_in(number, aside.get(state, 0) | leased.get(number, 0)):
                if offset >= first:
                    if len(jobs) >= limit or size >= LISTED_BYTES_MAX:
                        following = JobId(topic=source.topic.name, partition=source.number, offset=offset)
                        return ListJobsReply(jobs=jobs, next=following)
                    job = _listing(queue, source, offset, with_saved=state == "all")
                    size += size_of(job.record) if job.record else 0
                    if job.record or offset not in source.copies or state == "leased":  # else it is erased
                        jobs.append(job)
        at = source.discards.count_before(first)
        for offset in source.discards.offsets[at : at + limit + 1] if state == "all" else ():
            name = source.topic.name
            if len(jobs) >= limit:
                return ListJobsReply(jobs=jobs, next=JobId(topic=name, partition=source.number, offset=offset))
            jobs.append(JobListing(topic=name, partition=source.number, offset=offset, discarded=True))
        first = 0
    return ListJobsReply(jobs=jobs)


def _listing(queue: QueueCoordinator, source: Source, offset: int, *, with_saved: bool) -> JobListing:
    ledger = queue.ledger
    moment = queue.ledger.moment
    job = JobListing(topic=source.topic.name, partition=source.number, offset=offset, state="delayed")
    if offset in source.leases:
        lease, worker = source.leases[offset]
        job.state = "leased"
        job.attempts = lease.attempt
        job.worker = worker.name
        job.due = moment.wall + worker.deadline - queue.workers.clock
        flags = lease.flags
        attempts = lease.attempt - 1
        time = 0
        key = lease.key
    else:
        entry = source.entry(offset)
        assert entry is not None
        _, flags, attempts, time, key = entry
        job.attempts = attempts
        if flags & KIND == DEAD:
            time -= moment.run_time
            job.state = "dead"
            job.error = source.errors.get(offset, "")
            if ledger.settings.keep_dead != FOREVER:
                job.due = moment.wall + time + ledger.settings.keep_dead
        elif flags & KIND == BY_WALL:
            job.due = time
        else:
            time = max(0, time - moment.run_time)
            job.due = moment.wall + time
    if offset in source.copies:
        job.record = source.copies.get(offset)
    if with_saved:
        job.saved = ENTRY.pack(SAVED_FORMAT, flags, attempts, time, key)
    return job


# Changing ---


def alter_jobs(queue: QueueCoordinator, requester: Requester, request: AlterJobs) -> None:
    """Begins a change, which is made in slices and then answered.

    Raises:
        ZBrokerError: it is refused, and nothing has changed.
    """
    ledger = queue.ledger
    if ledger.moment.refusal is not None:
        raise ledger.moment.refusal
    if request.action == "restore":
        steps = _restore(queue, request, *_check_restore(queue, request))
    elif request.jobs is None:
        steps = (
            sum(_alter(source, offset, request.action) for offset in offsets)
            for source in _in_order(queue)
            for offsets in source.walk(dead=True)
        )
    else:
        named = [(_find(queue, job), job.offset) for job in request.jobs]
        waiting = [source for source, offset in named if not _is_before_cursor(source, offset)]
        if waiting and request.action == "discard":
            _discard_waiting(queue, requester, named, waiting)
            return
        steps = (_alter(source, offset, request.action) for source, offset in named)
    _count_and_answer(queue, requester, steps)


def revoke_tasks(queue: QueueCoordinator, requester: Requester, request: RevokeTasks) -> None:
    """Stores revocations, and answers.

    Raises:
        ZBrokerError: it is refused, and nothing has changed.
    """
    if queue.ledger.moment.refusal is not None:
        raise queue.ledger.moment.refusal
    queue.revocations.add(request.tasks)
    queue.ledger.answers.append((requester, RevokeTasksReply()))


def _count_and_answer(queue: QueueCoordinator, requester: Requester, steps: Iterator[int]) -> None:
    """Starts a task that takes the steps, and answers with the sum of the jobs that they have changed."""
    ledger = queue.ledger

    def task() -> Iterator[None]:
        count = 0
        for changed in steps:
            count += changed
            ledger.budget -= ITEM_US
            yield
        if queue.held.pop(requester, queue) is None:  # else the queue was deleted meanwhile
            ledger.answers.append((requester, AlterJobsReply(count=count)))

    queue.held[requester] = None
    queue.tasks.append(task())


def _is_before_cursor(source: Source, offset: int) -> bool:
    return source.cursor is not None and offset < source.cursor.offset


def _discard_waiting(
    queue: QueueCoordinator, requester: Requester, named: list[tuple[Source, int]], waiting: list[Source]
) -> None:
    """Discards jobs of which some lie after the cursor, once the leaders have said that these exist.

    Args:
        waiting: the partition of each job that lies after the cursor.
    """
    ledger = queue.ledger
    if ledger.discards + len(waiting) > DISCARDS_MAX:
        raise LimitReached(
            f"queue {ledger.name!r} takes at most {DISCARDS_MAX:,} discarded jobs that no worker has reached; run a "
            "worker, or drop a whole backlog with `zbroker queue purge`"
        )
    check = queue.reader.check_ends(list(dict.fromkeys(waiting)))

    def on_checked() -> None:
        if check.has_failed:
            error = NotReady("a partition's leader has not said which jobs are waiting; try again in a moment")
            ledger.answers.append((requester, error))
        else:
            _count_and_answer(queue, requester, (_discard(source, offset, check) for source, offset in named))
            ledger.budget = 0  # so that another step follows at once

    queue.held[requester] = check, on_checked


def _discard(source: Source, offset: int, check: EndCheck) -> int:
    if _is_before_cursor(source, offset):
        return _alter(source, offset, "discard")
    end, epoch = check.ends.get(source, (0, 0))
    if (
        source.cursor is not None
        and offset < end
        and offset not in source.erased
        and source.discard_waiting(offset, epoch)
    ):
        return 1
    return 0


def _alter(source: Source, offset: int, action: str) -> int:
    entry = source.entry(offset)
    if entry is None or offset in source.leases:
        return 0
    if action == "discard":
        source.finish(offset)
    elif entry.is_dead:
        source.set_aside(offset, BY_RUN_TIME, 0, 0, entry.key)
    else:
        return 0
    return 1


def _check_restore(queue: QueueCoordinator, request: AlterJobs) -> tuple[dict[Source, int], list[Source]]:
    """Validates a restore. Returns the offsets of the cursors, and the partition of each job."""
    discarded = [job for job in request.restored if job.discarded]
    if queue.ledger.discards + len(discarded) > 2 * DISCARDS_MAX:
        raise LimitReached(f"queue {queue.ledger.name!r} has too many discarded jobs that no worker has reached")
    sizes = [size_of(job.record) for job in request.restored if job.record is not None]
    if max(sizes, default=0) > RECORD_BYTES_MAX:
        raise InvalidRequest(f"a job's `record` has at most {RECORD_BYTES_MAX:,} bytes, as list_jobs gives it")
    if sizes and queue.ledger.copies_bytes > 3 * QUEUE_BYTES_MAX:
        raise LimitReached(
            f"queue {queue.ledger.name!r} has no room for more copies of records; run the restore again once some of "
            "its delayed and dead jobs are finished"
        )
    cursors = {_find(queue, cursor): cursor.offset for cursor in request.cursors}
    sources = [_find(queue, job) for job in request.restored]
    for source in (*cursors, *sources):
        if not source.topic.restoring:
            raise InvalidRequest(f"topic {source.topic.name!r} is not being restored, so its jobs cannot be")
    for job, source in zip(request.restored, sources, strict=True):
        name = f"{job.topic}/{job.partition}/{job.offset}"
        if job.discarded:
            continue
        if job.offset >= cursors.get(source, source.cursor.offset if source.cursor else 0):
            raise InvalidRequest(f"job {name} is not below its partition's cursor; restore that first")
        if len(job.saved) < ENTRY.size or job.saved[0] != SAVED_FORMAT or job.saved[1] & KIND > DEAD:
            raise InvalidRequest(f"job {name}: expected `saved` as list_jobs gives it for the state `all`")
    return cursors, sources


def _restore(
    queue: QueueCoordinator, request: AlterJobs, cursors: dict[Source, int], sources: list[Source]
) -> Iterator[int]:
    ledger = queue.ledger
    for source, offset in cursors.items():
        if source.topic.restoring:
            source.discards.remove(0, NEVER)
            yield from (0 for _ in queue.reader.cut_from(source, CursorValue(offset)))
    for job, source in zip(request.restored, sources, strict=True):
        if not source.topic.restoring or source.cursor is None:
            continue  # another request came between
        if job.offset >= source.cursor.offset:
            if job.discarded:
                source.discard_waiting(job.offset, source.leader[1])
                yield 1
            continue
        if job.discarded:
            continue
        _, flags, attempts, time, key = ENTRY.unpack_from(job.saved)
        time = max(-DELAY_MAX, min(time, 2 * DELAY_MAX))
        attempts = min(attempts, ATTEMPTS_MAX)
        if ledger.settings.order != "key":
            key = 0
        source.finish(job.offset)
        if job.record is not None:  # the restored log has epochs of its own
            source.copy(job.offset, replace(job.record, epoch=-1))
        if flags & KIND == DEAD:
            source.bury(job.offset, attempts, key, job.error, ledger.moment.stamp + time)
        else:
            due = time
            if flags & KIND == BY_RUN_TIME and time:  # it was saved relative to the listing
                due += ledger.moment.stamp
            source.set_aside(job.offset, flags & (KIND | EXPIRED), attempts, due, key)
        yield 1
