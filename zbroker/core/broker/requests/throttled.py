"""Makes the writes, fetches and job requests of a user with a rate limit wait in that user's token buckets.

It gives each request its cost in bytes, its deadline, and what happens at that deadline:

request                      waits at most                       and then
a write                      half of its timeout, and 5 s        is refused with `Overloaded`, so it comes again
a write with `acks` none     the same                            is appended: its client would never know
a fetch that has records     1 s                                 is answered without records, so it comes again
a worker that asks for jobs  300 ms, within any lease            is heard, and answered without jobs
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from msgspec.structs import replace

from zbroker.base.units import format_rate
from zbroker.core.broker.interfaces import RequestContext, Respond, Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.quotas import FetchQuota
from zbroker.core.broker.requests.fetch_handler import PendingFetch
from zbroker.core.broker.throttle import REQUEST_BYTES, Bucket, Request
from zbroker.core.log.events import ReadDone
from zbroker.errors import Overloaded, ZBrokerError
from zbroker.protocol.batch import HEADER_SIZE, read_header
from zbroker.protocol.frames import Frame
from zbroker.protocol.messages import Fetch, Produce, ProduceIf, ProduceReply, RestoreRecords, Work, WorkReply

WRITE_WAIT_MS, FETCH_WAIT_MS, WORK_WAIT_MS = 5000, 1000, 300
CHUNKS_A_SECOND = 4
"""A chunk has at most this part of a second's bytes, so that records come steadily."""
COST_MAX = 64 << 20
"""What a batch counts as at most. Its header may claim any size, and is checked only later."""


def add_write(
    bucket: Bucket,
    to: RequestContext,
    request: Produce | ProduceIf | RestoreRecords,
    batch: Frame,
    now: int,
    *,
    start: Callable[[], None],
    respond: Respond | None,
) -> None:
    """Has a write started in its turn. It counts uncompressed, since the node unpacks it for its checks.

    Args:
        respond: None if the client wants no reply.
    """
    size = max(len(batch), REQUEST_BYTES)
    unpacked = read_header(batch).uncompressed_size if len(batch) >= HEADER_SIZE else 0
    deadline = now + min(request.timeout // 2, WRITE_WAIT_MS)
    give_up = None if respond is None else partial(_refuse, respond, to.principal.name, bucket.rate)
    lane = to.client, request.topic_id or request.topic, request.partition
    bucket.add(lane, Request(max(size, min(unpacked, COST_MAX)), size, deadline, start, give_up), now)


def add_work(
    bucket: Bucket, to: RequestContext, request: Work, now: int, *, start: Callable[[RequestContext], None]
) -> None:
    """Has a worker's request started in its turn. Its jobs count once they are known; outcomes alone never wait."""

    def count(response: Response) -> Response:
        for job in response.jobs if isinstance(response, WorkReply) else ():
            parts = (job.key, job.value, *(part for header in job.headers for part in header))
            bucket.take(sum(len(part) for part in parts if part))
        return to.screen(response) if to.screen else response

    def start_without_jobs() -> None:
        request.max_jobs = request.max_wait = 0
        start(to)

    if not request.max_jobs:
        start(to)
        return
    request.max_bytes = min(request.max_bytes, max(bucket.rate // CHUNKS_A_SECOND, REQUEST_BYTES))
    waiting = Request(
        REQUEST_BYTES, 0, now + WORK_WAIT_MS, partial(start, replace(to, screen=count)), start_without_jobs
    )
    bucket.add((to.client, request.queue, request.worker_id), waiting, now)


def as_slowed(to: RequestContext) -> RequestContext:
    """The context of a write that has waited. Its reply says so: producers do not count that time against theirs."""

    def mark(response: Response) -> Response:
        return replace(response, slowed=True) if isinstance(response, ProduceReply) else response

    return to if to.screen else replace(to, screen=mark)


def _refuse(respond: Respond, user: str, rate: int) -> None:
    respond(Overloaded(f"user {user} writes faster than its rate of {format_rate(rate)}", user=user, rate=rate))


class ThrottledFetch(PendingFetch):
    """A fetch that waits for its user's bucket once there are records. It pays for a full chunk until it has read."""

    __slots__ = ("_bucket",)

    def __init__(
        self,
        bucket: Bucket,
        partition: Partition,
        request: Fetch,
        *,
        client: bytes,
        quota: FetchQuota,
        respond: Respond,
    ) -> None:
        request.max_bytes = min(request.max_bytes, max(bucket.rate // CHUNKS_A_SECOND, REQUEST_BYTES))
        super().__init__(partition, request, client=client, quota=quota, respond=respond)
        self._bucket = bucket

    def _acquire(self) -> None:
        partition = self._partition
        request = Request(self._request.max_bytes, 0, partition.now + FETCH_WAIT_MS, super()._acquire, self._give_up)
        self._bucket.add((self._client, partition.topic_id, partition.number), request, partition.now)

    def _give_up(self) -> None:
        try:
            self._partition.check_readable()
            if self._is_position_valid():
                self._reply(self._request.offset, self._request.offset, b"")
        except ZBrokerError as error:
            self._respond(error)

    def _on_read(self, event: ReadDone) -> None:
        self._bucket.take(max(len(event.chunk), REQUEST_BYTES) - self._request.max_bytes)
        super()._on_read(event)
