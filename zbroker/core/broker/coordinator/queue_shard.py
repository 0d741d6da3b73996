"""Runs the queues of one partition of `__queues` on one node.

Every replica of that partition builds the queues' state from its records. While this node leads the partition, each
queue has a `QueueCoordinator`, which decides about its jobs and does no I/O. This module surrounds each of its steps.
Before the step it sets the time and the limits. Afterwards it hands the records and answers to `ReplicatedState`, which
answers once the records are committed, and sends the coordinator's reads to the leaders of the queue's topics.

It also tells the coordinators when the node cannot commit or answer. The leases' clock then stands still, as it does
while the node is frozen, so that workers do not lose their jobs through the node's fault.

The retention floors that it reports are always those of committed state. A floor from a decision that is later lost
could let retention delete a job that the next coordinator still needs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from zbroker.core.broker.coordinator.copy_traces import CopyTraces
from zbroker.core.broker.coordinator.replicated_state import Decisions, ReplicatedState
from zbroker.core.broker.coordinator.service import Requester
from zbroker.core.broker.interfaces import ReportEvent, Response
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.groups.records import partition_of
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.core.metadata.records import QueueState
from zbroker.core.metadata.state import ClusterState
from zbroker.core.queues import operations, purges, records
from zbroker.core.queues.coordinator import QueueCoordinator, QueueView, TopicView
from zbroker.core.queues.ledger import Moment
from zbroker.core.queues.reader import Read
from zbroker.core.queues.records import TRACES_KEY, StoredQueue, Traces, decode_traces
from zbroker.core.queues.workers import STALL_MS
from zbroker.errors import ZBrokerError
from zbroker.protocol.batch import Buffer, EncodedRecord
from zbroker.protocol.features import COPY_LEVEL
from zbroker.protocol.messages import (
    AlterJobs,
    DescribeQueue,
    Fetch,
    ListJobs,
    ListOffsets,
    PurgeQueue,
    RevokeTasks,
    Work,
)

AskLeader = Callable[[str, Fetch | ListOffsets, bool, Callable[[Response, Buffer, int], None], int], None]
QueueRequest = Work | DescribeQueue | ListJobs | AlterJobs | PurgeQueue | RevokeTasks
Floors = dict[tuple[str, int], tuple[int, int]]
FIRST_SERIALS = 2**62
COPIES_BYTES_MAX = 64 << 20
"""The most memory for the copies of all queues of one partition. Every replica has them in memory."""
COPY_ALLOWANCE = 256 << 10
"""The bytes of copies that may be appended until the earlier ones are committed."""


class QueueShard:
    """See the module.

    Attributes:
        stored: the queues by id, as far as committed records are applied. Coordinators take them over.
        coordinators: by queue id, while this node coordinates.
    """

    def __init__(
        self,
        partition: Partition,
        *,
        node: str,
        metadata: Callable[[], ClusterState],
        busy: dict[Any, QueueShard],
        wall: Callable[[int], int],
        respond: Callable[[Requester, Response], None],
        park: Callable[[Requester], None],
        on_loaded: Callable[[int], None],
        on_erasure: Callable[[Partition, int], None],
        ask_leader: AskLeader,
        random: Callable[[], float],
        report: ReportEvent,
    ) -> None:
        """
        Args:
            busy: where a coordinator is entered that wants another decision.
            wall: the wall time at a monotonic time.
            park: a request is held: it does not count as in flight any more.
            on_loaded: this node coordinates from now on.
            on_erasure: the partition has a new erasure to finish.
        """
        self.partition = partition
        self.stored: dict[str, StoredQueue] = {}
        self.coordinators: dict[str, QueueCoordinator] = {}
        self._traces = CopyTraces(partition, on_erasure)
        self._has_copy_room = True
        self._copy_allowance = self._copies_end = 0
        self._replicated = partition.listener = ReplicatedState(partition, self, respond, kind="queue")
        self._node, self._metadata, self._busy, self._wall = node, metadata, busy, wall
        self._park, self._on_loaded, self._ask_leader = park, on_loaded, ask_leader
        self._random, self._report = random, report
        self._declared: dict[str, QueueState] = {}
        self._first_serial = 0
        self._is_asking = False
        self._committed = self._committed_at = 0
        self._floors: dict[str, Floors] = {}
        self._next_floors: tuple[int, dict[str, Floors]] | None = None
        """Floors that hold once the log is committed up to an offset."""

    # Decisions ---

    def handle(self, requester: Requester, queue_id: str, request: QueueRequest, now: int) -> None:
        """Lets a request be decided; it is answered now or later.

        Raises:
            NotLeader, NotReady, ShuttingDown: nothing is decided here, or not yet.
        """
        self._replicated.check_loaded()
        if not (queue := self.coordinators[queue_id]).is_loaded:
            self.decide(queue, now)
        self._begin(queue, now)
        queue.check_loaded()
        if isinstance(request, Work):
            queue.work(requester, request)
        elif isinstance(request, DescribeQueue):
            operations.describe(queue, requester, request, self._node)
        elif isinstance(request, ListJobs):
            queue.ledger.answers.append((requester, operations.list_jobs(queue, request)))
        elif isinstance(request, PurgeQueue):
            purges.purge(queue, requester, request)
        elif isinstance(request, RevokeTasks):
            operations.revoke_tasks(queue, requester, request)
        else:
            operations.alter_jobs(queue, requester, request)
        queue.advance()
        if isinstance(request, Work) and all(answered is not requester for answered, _ in queue.ledger.answers):
            self._park(requester)
        self._commit(queue)

    def decide(self, queue: QueueCoordinator, now: int) -> None:
        """Lets a coordinator do a slice of what is left to do."""
        if self.coordinators.get(queue.ledger.queue_id) is queue:
            self._begin(queue, now)
            queue.advance()
            self._commit(queue)

    def _on_answer(self, queue: QueueCoordinator, read: Read, answer: Response, data: Buffer, now: int) -> None:
        if self.coordinators.get(queue.ledger.queue_id) is not queue:
            return
        self._begin(queue, now)
        queue.reader.on_answer(read, answer, data)
        if self._is_asking or queue in self._busy:  # many answers in a row are followed by one slice
            self._busy[queue] = self
        else:
            queue.advance()
            self._commit(queue)

    def _begin(self, queue: QueueCoordinator, now: int) -> None:
        partition, clock = self.partition, self.partition.cluster_clock
        now = max(now, partition.now)
        partition.wake(now)
        refusal: ZBrokerError | None = self._replicated.append_error()
        serial = self._first_serial + partition.log.end_offset
        moment = Moment(now, self._wall(now), clock.run_time, clock.stamp_at(now), serial, refusal)
        moment.first_serial = self._first_serial
        moment.may_copy = self._metadata().feature_level >= COPY_LEVEL
        moment.has_copy_room, moment.copy_allowance = self._has_copy_room, self._copy_allowance
        queue.ledger.begin(moment)

    def _commit(self, queue: QueueCoordinator) -> None:
        ledger, moment = queue.ledger, queue.ledger.moment
        answers, ledger.answers = ledger.answers, []
        reads, queue.reader.outbox = queue.reader.outbox, []
        for event, facts in ledger.events:
            self._report(event, **facts)
        ledger.events.clear()
        if queue.is_busy:
            self._busy[queue] = self
        if queue.is_gone:
            del self.coordinators[ledger.queue_id]
        written = queue.take_records()
        if ledger.copied:
            written[:0] = self._traces.before_copies(ledger.copied)
            ledger.copied = {}
            self._copy_allowance, self._copies_end = moment.copy_allowance, self.partition.log.end_offset + len(written)
        self._replicated.propose((written, answers), moment.wall)
        self._is_asking = True
        for read in reads:
            on_answer = partial(self._on_answer, queue, read)
            self._ask_leader(read.node, read.request, read.kind == "confirm", on_answer, moment.now)
        self._is_asking = False

    # Metadata ---

    def on_metadata(self, touched: set[str], now: int) -> None:
        """Creates and updates the coordinators for the present metadata. `touched` has the ids of changed topics."""
        if not self._replicated.is_loaded:
            return
        metadata, before = self._metadata(), self._declared
        shards = len(metadata.topics[self.partition.topic_id].partitions)
        self._declared = declared = {
            queue.queue_id: queue
            for queue in metadata.queues.values()
            if partition_of(queue.name, shards) == self.partition.number
        }
        # A leader is appointed after all that its predecessors knew: what the metadata lack is deleted.
        for queue_id in {**before, **self.stored, **declared}:
            state = declared.get(queue_id)
            if state is not None and state is before.get(queue_id) and touched.isdisjoint(state.topics):
                continue
            view = None if state is None else _view(metadata, state)
            if (queue := self.coordinators.get(queue_id)) is None:
                stored = self.stored.pop(queue_id, None) or StoredQueue()
                queue = self.coordinators[queue_id] = QueueCoordinator(queue_id, view, stored, self._random)
            self._begin(queue, now)
            queue.update(view)
            self._busy[queue] = self

    def follow_erasures(self, now: int) -> None:
        """Has the log compacted if it may have copies of records that were erased, or whose topic was deleted."""
        if self._traces.traces.topics and self._replicated.is_loaded and self._replicated.append_error() is None:
            written = self._traces.after_erasures(self._metadata().topics, self.coordinators.values())
            if written:
                self.partition.wake(now)
                self._replicated.propose((written, ()), self._wall(now))

    def unerased(self) -> Iterable[str]:
        """Returns the ids of the topics whose erased records may be in this replica's files, as copies."""
        topics = self._metadata().topics
        return self._traces.unerased(topics) if self._replicated.has_replayed else topics

    def reports(self) -> Iterator[QueueReport]:
        """Yields a report of each queue that is coordinated here.

        While decisions are uncommitted, a report has the floors that an earlier call has computed.
        """
        queues = {id_: each for id_, each in self.coordinators.items() if each.is_loaded and each.view is not None}
        committed, now = self.partition.high_watermark, self.partition.now
        if self._next_floors is not None and self._next_floors[0] <= committed:
            self._floors, self._next_floors = self._next_floors[1], None
        if self._next_floors is None and not any(each.ledger.changed for each in queues.values()):
            floors = {queue_id: operations.floors(queue) for queue_id, queue in queues.items()}
            if self.partition.log.end_offset <= committed:
                self._floors = floors
            else:
                self._next_floors = self.partition.log.end_offset, floors
        for queue_id, queue in queues.items():
            ledger = queue.ledger
            begun = (lease.since for source in queue.sources.values() for lease, _ in source.leases.values())
            oldest = min(begun, default=ledger.moment.run_time)
            in_force = self._floors.get(queue_id, {})
            causes = {
                place: queue.copier.cause_of_hold(source, in_force[place][0])
                for source in queue.sources.values()
                if (place := (source.topic_id, source.number)) in in_force
            }
            yield QueueReport(
                queue_id=queue_id, name=ledger.name, floors=in_force, causes=causes,
                workers=len(queue.workers.by_id), jobs=operations.count_jobs(queue), outcomes=dict(ledger.outcomes),
                lost=operations.count_lost(queue), lost_ago=None if ledger.lost_at is None else now - ledger.lost_at,
                oldest_lease=max(0, ledger.moment.run_time - oldest), is_full=ledger.is_full,
                unattended=ledger.pace.unattended(ledger.moment.run_time), longest_job=ledger.pace.longest_job,
                is_ordered=ledger.settings.order == "key", dead_error=ledger.dead_error,
            )  # fmt: skip

    # The state machine ---

    @property
    def is_idle(self) -> bool:
        """Whether there is no queue."""
        return not self.coordinators

    def reset(self) -> None:
        """The state begins anew."""
        self.stored = {}
        self._traces.traces = Traces()

    def replay(self, record: EncodedRecord) -> None:
        """Applies a committed record."""
        if record[1] == TRACES_KEY and record[2]:
            self._traces.take(decode_traces(record[2]))
        else:
            records.replay(self.stored, record)

    def on_loaded(self) -> None:
        """This node coordinates the queues from now on; their leases begin anew."""
        now = self.partition.now
        self._first_serial = int(self._random() * FIRST_SERIALS)
        self.on_metadata(set(), now)
        if self._declared:
            self._report("coordinating_queues", partition=self.partition.name, queues=len(self._declared))
        self._on_loaded(now)

    def on_unloaded(self) -> Iterable[Requester]:
        """This node coordinates no more. Returns the requests that wait."""
        queues, self.coordinators, self._declared = self.coordinators.values(), {}, {}
        self._floors, self._next_floors = {}, None
        self._copy_allowance = self._copies_end = 0
        return [each for queue in queues for each in (*dict(queue.ledger.answers), *queue.take_waiting())]

    def on_tick(self, now: int) -> Decisions:
        """Tells the coordinators the time. Returns no decisions: those with work are marked busy, and decide later."""
        partition = self.partition
        if partition.high_watermark != self._committed or partition.high_watermark >= partition.log.end_offset:
            self._committed, self._committed_at = partition.high_watermark, now
        stalled_for = max(now - self._committed_at, self._replicated.unconfirmed_for(now))
        is_stalled = stalled_for > STALL_MS or self._replicated.append_error() is not None
        self._has_copy_room = sum(each.ledger.copies_bytes for each in self.coordinators.values()) < COPIES_BYTES_MAX
        if partition.high_watermark >= self._copies_end:
            self._copy_allowance = COPY_ALLOWANCE
        for queue in self.coordinators.values():
            self._begin(queue, now)
            if queue.on_tick(is_stalled=is_stalled):
                self._busy[queue] = self
        return (), ()


def _view(metadata: ClusterState, queue: QueueState) -> QueueView:
    topics = []
    for topic_id, latest in queue.topics.items():
        topic = metadata.topics[topic_id]
        leaders = tuple((each.leader, each.epoch) for each in topic.partitions)
        view = TopicView(
            topic_id,
            topic.name,
            latest,
            topic.restoring,
            leaders,
            topic.settings.compacts,
            queue.stored_id(topic_id),
            topic.erasures,
            topic.settings.retention,
        )
        topics.append(view)
    return QueueView(queue.name, queue.settings, tuple(topics))
