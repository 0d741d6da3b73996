"""Routes requests about queues on one node: finds a queue's coordinator, and passes each request to it.

A queue's name decides which partition of `__queues` has its state, and that partition's leader coordinates it. This
module also tells the coordinators of new metadata, and gives time slices to those with unfinished work, one after the
other. It never decides anything about a queue. A node without `__queues` does not import the code that does.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any

from zbroker.core.broker.coordinator.service import CoordinatorService, Requester
from zbroker.core.broker.interfaces import BrokerSettings, ReportEvent, RequestContext
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.broker.request_channel import RequestChannel
from zbroker.core.metadata.health.queue_report import QueueReport
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.records import QueueState
from zbroker.errors import UnknownQueue
from zbroker.protocol.messages import FindCoordinator
from zbroker.shared.queue_settings import check_queue_name
from zbroker.shared.topics import QUEUES_TOPIC

if TYPE_CHECKING:
    from zbroker.core.broker.coordinator.queue_shard import AskLeader, QueueRequest, QueueShard


class QueueService(CoordinatorService["QueueShard"]):
    """What one node does for queues.

    Attributes:
        busy: coordinators that have work left, in turn, each with its shard. `go_on` is wanted soon then.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        replica_manager: ReplicaManager,
        *,
        request_channel: RequestChannel,
        ask_leader: AskLeader,
        random: Callable[[], float],
        report: ReportEvent,
    ) -> None:
        super().__init__(settings, quorum, replica_manager, request_channel, topic=QUEUES_TOPIC, kind="queue")
        self.busy: dict[Any, QueueShard] = {}
        self._ask_leader, self._random, self._report = ask_leader, random, report
        self._wall_offset = 0
        self._declared: dict[str, QueueState] = {}
        self._touched: set[str] = set()

    def attach_shard(self, partition: Partition) -> None:
        """A partition of `__queues` is opened here."""
        from zbroker.core.broker.coordinator.queue_shard import QueueShard

        QueueShard(
            partition, node=self._settings.node, metadata=lambda: self._quorum.cluster_state, busy=self.busy,
            wall=lambda now: now + self._wall_offset, respond=self._respond, park=self._park,
            on_loaded=self.complete_lookups, on_erasure=self._replica_manager.erasures.on_event,
            ask_leader=self._ask_leader, random=self._random, report=self._report,
        )  # fmt: skip

    # Requests ---

    def find_coordinator(self, to: RequestContext, request: FindCoordinator, now: int, _wall: int) -> None:
        """Answers with the coordinator of a queue, once there is one."""
        self._add_lookup(to, self._find_queue(request.queue).name, now)

    def handle(self, to: RequestContext, request: QueueRequest, now: int, wall: int) -> None:
        """Takes a request to the coordinator of its queue, which answers it now or later."""
        self._wall_offset = wall - now
        self._refresh(now)
        queue = self._find_queue(request.queue)
        self._find_shard(queue.name, now).handle(Requester(to), queue.queue_id, request, now)

    def _find_queue(self, name: str) -> QueueState:
        queue = self._quorum.cluster_state.queues.get(name)
        if queue is None:
            raise UnknownQueue(f"there is no queue {check_queue_name(name)!r}; see `zbroker queue list`")
        return queue

    # Metadata and time ---

    def on_metadata(self, touched: Iterable[str]) -> None:
        """Topics have changed, or their leaders."""
        if self._quorum.cluster_state.queues:
            self._touched.update(touched)

    def _refresh(self, now: int) -> None:
        declared = self._quorum.cluster_state.queues
        if declared is not self._declared or self._touched:
            self._declared, touched, self._touched = declared, self._touched, set()
            for shard in self.shards():
                shard.on_metadata(touched, now)

    def on_tick(self, now: int, wall: int) -> None:
        """About every 100 ms, before the partitions'."""
        self._wall_offset = wall - now
        self._refresh(now)
        for shard in self.shards():
            shard.follow_erasures(now)
        self.complete_lookups(now)

    def go_on(self, now: int, wall: int) -> None:
        """Gives a slice to the coordinators that have work left, until one of them has used its slice up."""
        self._wall_offset = wall - now
        for queue, shard in list(self.busy.items()):
            self.busy.pop(queue, None)
            shard.decide(queue, now)
            if queue.is_busy:
                return

    def unerased(self) -> set[str]:
        """Returns the ids of the topics whose erased records may be in this node's files of `__queues`."""
        return {topic_id for shard in self.shards() for topic_id in shard.unerased()}

    def reports(self) -> list[QueueReport]:
        """The queues that this node coordinates."""
        return [report for shard in self.shards() for report in shard.reports()]
