"""Purges a queue: drops its waiting and delayed jobs, and leaves its leased and dead jobs and all records.

A client repeats a request whose answer was lost, and a request may arrive late. If one request meant "drop all jobs",
its second copy would drop the jobs that were sent after the purge had returned.

So a purge takes two requests. The first fixes where each partition ends, and gets a *ticket*, a random number that
stands for these ends. The second names the ticket, and drops the jobs before those ends. A ticket drops its jobs only
once, and exists only in this coordinator's memory. A request with an unknown ticket counts as a first request. So a
late copy of either request drops nothing, and a purge stores only pages and cursors.

If a partition's leader changes between the two requests, that partition is left out, and the answer has a new ticket.
"""

from __future__ import annotations

from collections.abc import Iterator

from zbroker.core.queues.coordinator import Purge, QueueCoordinator
from zbroker.core.queues.ledger import Requester
from zbroker.core.queues.reader import Source
from zbroker.errors import InvalidRequest, NotReady
from zbroker.protocol.messages import ListOffsetsReply, PurgeQueue, PurgeQueueReply

TICKETS_KEPT = 64
"""A request with an older ticket gets a new one."""
PARTITION_US = 10
"""The estimated cost of purging a partition besides its jobs, in microseconds."""
TICKET_MAX = 2**53
"""Tickets are below this, since a random float has only 53 bits."""


def purge(queue: QueueCoordinator, requester: Requester, request: PurgeQueue) -> None:
    """Begins the next step of a purge, which is answered later.

    Raises:
        ZBrokerError: it is refused, and nothing has changed.
    """
    moment = queue.ledger.moment
    if moment.refusal is not None:
        raise moment.refusal
    for topic in queue.topics.values():
        if topic.restoring:
            raise InvalidRequest(f"topic {topic.name!r} is being restored; purge the queue when that has ended")
    if request.ticket in queue.purges:
        queue.held[requester] = None
        queue.tasks.append(_redeem(queue, requester, queue.purges[request.ticket]))
    else:
        _issue_ticket(queue, requester, count=0)


def _issue_ticket(queue: QueueCoordinator, requester: Requester, count: int) -> None:
    """Answers with a new ticket, once the leaders have confirmed the cursors and have reported their ends.

    Args:
        count: the jobs that the purge has dropped with earlier tickets.
    """
    ledger = queue.ledger
    check = queue.reader.find_stable_ends(list(queue.sources.values()))

    def on_checked() -> None:
        if check.has_failed:
            error = NotReady("a partition's leader has not said which jobs are waiting; try again in a moment")
            ledger.answers.append((requester, error))
            return
        ticket = 1 + int(ledger.random() * (TICKET_MAX - 1))
        queue.purges[ticket] = Purge(check.stable_ends, count)
        if len(queue.purges) > TICKETS_KEPT:
            del queue.purges[next(iter(queue.purges))]
        ledger.answers.append((requester, PurgeQueueReply(ticket=ticket, count=count)))

    queue.held[requester] = check, on_checked


def _redeem(queue: QueueCoordinator, requester: Requester, begun: Purge) -> Iterator[None]:
    """Drops a ticket's jobs in steps, and answers. Tasks run in turn, so a repeated request finds nothing left."""
    while begun.ends:
        source, end = begun.ends.popitem()
        if queue.sources.get(source.tag) is not source:  # its topic has left the queue
            continue
        if source.leader[1] == end.leader_epoch:
            yield from queue.reader.pause_during(source, _drop_jobs(source, end, begun))
        else:  # the new leader may have given these offsets to later jobs
            begun.is_incomplete = True
        queue.ledger.budget -= PARTITION_US
        yield
    if requester not in queue.held:  # the queue was deleted meanwhile
        return
    if begun.is_incomplete:
        _issue_ticket(queue, requester, begun.count)
    else:
        del queue.held[requester]
        queue.ledger.answers.append((requester, PurgeQueueReply(count=begun.count)))


def _drop_jobs(source: Source, end: ListOffsetsReply, begun: Purge) -> Iterator[None]:
    """Drops a partition's waiting and delayed jobs before an end, and counts them."""
    cursor = source.cursor
    assert cursor is not None
    if cursor.offset < end.offset:
        begun.count += source.count_unread(end.offset)
        source.jump(cursor, end.offset, end.last_fetched_epoch)
    for offsets in source.walk(0, end.offset):
        for offset in offsets:
            entry = source.entry(offset)
            if entry is not None and not entry.is_dead:
                source.finish(offset)
                begun.count += 1
        source.ledger.budget -= len(offsets)
        yield
