"""Reports to the controller where this node's logs end, for the partitions that have no leader.

After a crash of all in-sync replicas, any of them may have lost records. The controller then elects the one with the
best log (`unclean_recovery`, `log_comparison`), and needs each log's end offset and last leader epoch for that.

A log is reported once it is open and its replica knows that there is no leader, so that nothing is appended any more.
The report is repeated until the metadata have it, and is made again after each restart of the node.
"""

from __future__ import annotations

from zbroker.core.broker.cluster.controller_channel import ControllerChannel
from zbroker.core.broker.interfaces import BrokerSettings
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.replica_manager import ReplicaManager
from zbroker.core.metadata.controller.unclean_recovery import reported_log_end
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.protocol.peer_messages import LogCondition, LogEnd, ReportLogEnds

LOGS_MAX = 1000
"""The most logs in one message. The others follow in the next."""


class LogEndReporter:
    """The reports of one node."""

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        controller_channel: ControllerChannel,
        replica_manager: ReplicaManager,
    ) -> None:
        self._settings = settings
        self._quorum = quorum
        self._controller_channel = controller_channel
        self._replica_manager = replica_manager
        self._is_reporting = False

    def report_new(self, now: int) -> None:
        """Reports the log ends that the metadata lack. Call it on each tick, and when a start has opened the logs."""
        metadata = self._quorum.cluster_state
        if self._is_reporting or not metadata.is_up(self._settings.node):
            return
        request = ReportLogEnds(incarnation=self._settings.incarnation, logs=[])
        for partition in self._replica_manager.leaderless:
            log_end = self._log_end(partition)
            if log_end is None:
                continue
            request.logs.append(log_end)
            # A leader that may lack tombstones makes every replica that is behind it discard its whole log.
            is_damaged = partition.replica.is_damaged or partition.log.cleaner.state.is_assumed
            request.conditions.append(LogCondition(partition.log.last_epoch, is_damaged))
            if len(request.logs) == LOGS_MAX:
                break
        if request.logs:
            self._is_reporting = True
            self._controller_channel.ask(request, lambda _: self._on_reported(), now)

    def _on_reported(self) -> None:
        self._is_reporting = False

    def _log_end(self, partition: Partition) -> LogEnd | None:
        """Returns a log's end for a report; None if the log may still change, or the metadata have its report."""
        metadata, log = self._quorum.cluster_state, partition.log
        appointed = partition.replica.leader_and_isr
        if appointed is None or appointed.leader is not None or partition.replica.state != "idle":
            return None
        topic = metadata.topics.get(partition.topic_id)
        if topic is None or log.written_offset != log.end_offset:
            return None
        state = topic.partitions[partition.number]
        if state.epoch != appointed.epoch or reported_log_end(metadata, state, self._settings.node) is not None:
            return None
        end = log.end_offset
        return LogEnd(partition.topic_id, partition.number, state.epoch, end, log.epoch_at(end - 1))
