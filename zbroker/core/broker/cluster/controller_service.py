"""Does the controller's work while this node is the controller: it decides requests, and watches over the cluster.

The decisions themselves are the pure functions in `core.metadata.controller`. This module calls them with the *draft*,
which is the uncommitted state, and appends their records to the metadata log. It answers once these are committed. A
refusal waits for a commit too, since it may rest on earlier decisions that are not committed yet. Nothing is carried
out here: each node does that once it has applied the records.

On its ticks, the controller also acts by itself. It elects leaders, moves them back to the preferred replicas, finishes
moves and removals, adds replicas and voters, and marks slow nodes.

It *fences* a node that it takes for dead, which ends the node's leaderships until it registers again. Either of these
is enough:

- gone: a majority of the voters report that the node's port refuses connections, so its process has ended.
- silent: this node has been the controller for a session timeout, and has not heard the other node for that long. For
  the previous controller the wait is shorter by an election timeout, since a majority had not heard it for that long
  when they elected a new one.

For example, of the voters A, B and C, the process of C is killed. Its port refuses connections, A and B report that,
and C is fenced at once. If C's machine loses power, nothing refuses, and C is fenced only after the session timeout.

While nodes keep pausing, as under overload, these times are longer by the *allowance* (`pauses`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import msgspec

from zbroker.core.broker.cluster.late_replicas import LateReplicas
from zbroker.core.broker.cluster.peer_connections import PeerConnections
from zbroker.core.broker.interfaces import BrokerSettings, NewId, ReportEvent
from zbroker.core.metadata.bootstrap import ClusterIdentity
from zbroker.core.metadata.controller import (
    automatic_replicas,
    feature_levels,
    internal_topics,
    log_comparison,
    node_removal,
    partition_leaders,
    planned_moves,
    queues,
    reassignment,
    topic_alteration,
    topic_lifecycle,
    unclean_recovery,
    voters,
)
from zbroker.core.metadata.controller.batch_limit import check_batch_limit, largest_batch
from zbroker.core.metadata.controller.partition_limit import check_partition_limit
from zbroker.core.metadata.controller.replica_removal import with_new_epochs
from zbroker.core.metadata.controller.slow_nodes import SlowNodeJudge
from zbroker.core.metadata.quorum import MetadataQuorum
from zbroker.core.metadata.records import (
    LeaderChanged,
    MetadataRecord,
    NodeForgotten,
    ProducerIdsAllocated,
    TopicDeleted,
    UncleanLeaderElected,
    UncleanRecoveryStarted,
)
from zbroker.core.metadata.state import ClusterState
from zbroker.core.replication.high_watermark import is_majority
from zbroker.errors import InvalidTopic, NotReady, UnsupportedVersion, ZBrokerError
from zbroker.protocol.messages import (
    AcceptLoss,
    AlterTopic,
    ChangeVoters,
    CreateTopic,
    DeclareQueue,
    DeleteTopic,
    EraseRecords,
    FinishUpgrade,
    StartMoves,
)
from zbroker.protocol.peer_messages import (
    ControlledShutdown,
    ControllerRequest,
    CreateInternalTopic,
    RegisterNode,
    RenewDiskToken,
    ReportLogEnds,
)

CONNECTIONS_REFUSED_MS = 500
"""How long a report that a node is gone counts; it is repeated while it is true."""
PREFERRED_ELECTION_MS = 5000
"""How often the controller checks whether leaderships can go back to the preferred replicas."""
PREFERRED_ELECTION_STEP_MS, PREFERRED_ELECTION_STEPS = 100, 20
"""Leaderships go back gradually, so that clients need not follow all at once: every 100 ms, a twentieth of those left.

Each moves once a round, so a node that resigns at once has time to mend its replica and does not delay the others.
"""
MEMBERSHIP_CHECK_MS = 500
"""How often the controller checks whether the nodes' files name other voters or nodes than the metadata have."""
COMPARISON_MS = 1000
"""How often the controller looks for partitions that have waited long enough for a second replica."""
SPEED_CHECK_MS = 1000
GROWTH_CHECK_MS, GROWTH_STEP = 2000, 10
"""How often the controller looks for topics that lack replicas, and how many of them it plans in one tick."""
GROWTH_PAUSE_MS = 500
"""By how much each topic that lacks replicas delays the next check. Thousands may wait for room for years."""
TRANSFER_RETRY_MS = 30_000
"""How often a slow or leaving controller asks another voter to take over. Nothing is decided during an attempt."""
REPLACED_MS = 30_000
"""How long a node is down before one on another data folder and at another address takes its place."""

Decide = Callable[[ClusterState, str, Any], Sequence[MetadataRecord]]
"""Takes the uncommitted state, the node that has sent a request, and the request. Returns the records to append."""


class ControllerResult(msgspec.Struct):
    """The controller's answer. It holds on a node once that has applied the metadata log below the offset `end`."""

    end: int
    values: dict[str, Any] = {}
    error: ZBrokerError | None = None


OnResult = Callable[[ControllerResult], None]


class ControllerService:
    """One node's part as controller; idle while another node is the controller.

    Attributes:
        decisions: the function that decides each type of request. The broker takes them from `RequestHandler.apis`.
        is_leaving: says whether a node is about to stop, so that it gets no leaderships back.
        late_replicas: the answers to `AlterTopic` and `EraseRecords` that wait for the topic's replicas.
    """

    def __init__(
        self,
        settings: BrokerSettings,
        quorum: MetadataQuorum,
        peers: PeerConnections,
        *,
        identity: Callable[[], ClusterIdentity | None],
        new_id: NewId,
        report: ReportEvent,
    ) -> None:
        """
        Args:
            identity: the cluster that this node's disk belongs to.
        """
        self.decisions: Mapping[type[Any], Decide] = {}
        self.is_leaving: Callable[[str], bool] = lambda _node: False
        self.late_replicas = LateReplicas(quorum)
        self._settings = settings
        self._quorum = quorum
        self._peers = peers
        self._identity = identity
        self._new_id = new_id
        self._report = report
        self._controller_since: int | None = None
        self._checked_changes = -1
        """The draft's `records_applied` when `_advance_changes` last found nothing to do; else -1."""
        self._previous_controller: str | None = None
        """The controller before this node, which is fenced sooner if it stays silent."""
        self._refused_connections: dict[str, dict[str, tuple[int, int]]] = {}
        """Reports that a node is gone, by node and reporter: the node's incarnation and the time of the report."""
        self._refused_since: dict[str, int] = {}
        """Since when nodes' ports refuse this node's own connects."""
        self._down_since: dict[str, int] = {}
        """Since when nodes are down, as far as this controller has seen it."""
        self._up_since: dict[tuple[str, int], int] = {}
        """Since when each incarnation is up, as far as this controller has seen it."""
        self._slow_node_judge = SlowNodeJudge()
        self._growing: list[str] = []
        """The topics that lack replicas, and have not had their turn yet."""
        self._next_growth_check = 0
        self._next_speed_check = 0
        self._next_transfer = 0
        self._next_comparison = 0
        self._next_membership_check = 0
        self._next_preferred_election = 0
        self._returned_leaderships: set[tuple[str, int]] = set()
        """The partitions whose leaderships have gone back to the preferred replica in the present round."""
        self._now = self._wall = 0

    @property
    def _draft(self) -> ClusterState | None:
        """The metadata with all proposed records; None unless this node is the controller, and ready to decide.

        The decisions know no level below the minimum, so none is made before `on_metadata` has proposed the raise.
        """
        draft = self._quorum.uncommitted_state if self._quorum.is_controller else None
        return None if draft is None or feature_levels.raise_to_minimum(draft) else draft

    @property
    def _session_timeout(self) -> int:
        return self._settings.session_timeout + self._peers.allowance

    # Requests ---

    def handle(
        self, node: str, request: ControllerRequest, on_result: OnResult, wall: int, *, spares_reserve: bool = False
    ) -> None:
        """Decides a request from a node. Calls `on_result` once the decision and all earlier ones are committed."""
        self._wall = wall
        quorum, draft = self._quorum, self._draft
        if draft is None:
            on_result(ControllerResult(0, error=NotReady("this node is not the controller, or not yet")))
            return
        records: Sequence[MetadataRecord] = ()
        result: dict[str, Any] = {}
        refusal: ZBrokerError | None = None
        try:
            decided = self.decisions[type(request)](draft, node, request)
            if spares_reserve:
                self._check_reserve(draft, decided)
            records = with_new_epochs(draft, decided)
            result = _result(draft, request, records)
        except ZBrokerError as error:
            refusal = error

        def committed(error: ZBrokerError | None) -> None:
            if isinstance(request, AlterTopic | EraseRecords) and error is None and refusal is None:
                self.late_replicas.when_applied(request.name, applied, self._now)
            else:
                on_result(ControllerResult(end, result, refusal if error is None else error))

        def applied(late: list[str]) -> None:
            on_result(ControllerResult(end, {"late": late}))

        self._report_recoveries(draft, records)
        end = quorum.replica.log.end_offset + len(records)
        try:
            quorum.propose(records, committed, wall)
        except NotReady as error:  # two changes of the voters do not overlap
            on_result(ControllerResult(0, error=error))
        if isinstance(request, ReportLogEnds):
            self._propose(draft, unclean_recovery.finish_recoveries(draft))
            self._compare_logs(draft)

    def _check_reserve(self, state: ClusterState, records: Sequence[MetadataRecord]) -> None:
        queues.check_reserve(state, records)
        check_partition_limit(state, records, self._settings.session_timeout, spares_reserve=True)

    def _propose(self, draft: ClusterState, records: Sequence[MetadataRecord]) -> None:
        if records:
            self._report_recoveries(draft, records)
            with contextlib.suppress(NotReady):  # tried again with the next tick, where it is still wanted
                self._quorum.propose(with_new_epochs(draft, records), lambda _: None, self._wall)

    def _report_recoveries(self, draft: ClusterState, records: Sequence[MetadataRecord]) -> None:
        """Logs the records that begin or end an unclean recovery, or that elect an unverified leader."""
        for record in records:
            if isinstance(record, LeaderChanged) and record.unverified:
                name = draft.topics[record.topic_id].name
                self._report("leader_unverified", topic=name, partition=record.partition, leader=record.leader)
            if not isinstance(record, UncleanRecoveryStarted | UncleanLeaderElected):
                continue
            topic = draft.topics[record.topic_id]
            facts = {"topic": topic.name, "partition": record.partition, "epoch": record.epoch}
            if isinstance(record, UncleanRecoveryStarted):
                waiting = sorted(topic.partitions[record.partition].last_known_isr)
                self._report("recovery_began", **facts, waiting_for=waiting)
            else:
                lost_from = record.lost_from
                self._report("leader_recovered", **facts, leader=record.leader, end=record.end, lost_from=lost_from)

    # Evidence and time ---

    def on_link(self, node: str, is_refused: bool, now: int) -> None:
        """Notes when a node's port began to refuse connects. This node may be the one that fences it."""
        if is_refused:
            self._refused_since.setdefault(node, now)
        else:
            self._refused_since.pop(node, None)

    def on_connections_refused(self, reporter: str, nodes: Mapping[str, int], now: int) -> None:
        """A node reports which peers refuse its connections, each with the incarnation that it knew."""
        self._now = now
        known = self._quorum.cluster_state.nodes
        for node, incarnation in nodes.items():
            if node in known:
                self._refused_connections.setdefault(node, {})[reporter] = (incarnation, now)
        self._fence_unreachable()

    def on_metadata(self, now: int, wall: int) -> None:
        """Notices whether this node is the controller. If so, does the duties that cannot wait for a tick."""
        self._now, self._wall = now, wall
        quorum = self._quorum
        if quorum.is_controller and quorum.uncommitted_state is not None:
            self._propose(quorum.uncommitted_state, feature_levels.raise_to_minimum(quorum.uncommitted_state))
        draft = self._draft
        if draft is None:
            self._controller_since, self._checked_changes = None, -1
            if quorum.leader not in (None, self._settings.node):
                self._previous_controller = quorum.leader
            return
        if self._controller_since is None:
            self._controller_since = now
            self._next_preferred_election = now + PREFERRED_ELECTION_MS
            self._returned_leaderships.clear()
            self._up_since.clear()
            self._slow_node_judge = SlowNodeJudge()
            self._report("controller", epoch=quorum.replica.epoch)
        identity = self._identity()
        if draft.cluster_id is None and identity is not None:
            self._create_cluster(draft, identity)
        self._fence_unreachable()

    def _create_cluster(self, draft: ClusterState, identity: ClusterIdentity) -> None:
        settings = self._settings
        level = min([settings.feature_level, *(each.feature_level for each in self._peers.handshakes.values())])
        name = settings.cluster_name
        self._propose(draft, topic_lifecycle.create_cluster(identity.cluster, name, identity.voters, level))

    def on_tick(self, now: int, wall: int) -> None:
        """Does the controller's regular duties, if this node is the controller. Call it about every 100 ms."""
        self.on_metadata(now, wall)
        quorum, draft = self._quorum, self._draft
        if self._controller_since is None or draft is None:
            return
        self._fence_silent(draft, self._controller_since)
        run_time, led = quorum.cluster_clock.run_time, now - self._controller_since
        self._propose(draft, topic_lifecycle.save_run_time(draft, run_time, led))
        self._advance_changes(draft)
        self._grow_topics(draft, now)
        self._propose(draft, voters.continue_replacement(draft, quorum.voter_set.disk_ids, quorum.caught_up_nodes))
        if now >= self._next_comparison:
            self._compare_logs(draft)
        if now >= self._next_membership_check:
            self._check_membership(draft, now)
        if now >= self._next_preferred_election:
            self._elect_preferred_leaders(draft, now)
        if now >= self._next_speed_check:
            self._check_speeds(draft, now)

    def _check_speeds(self, draft: ClusterState, now: int) -> None:
        """Marks slow nodes, whose leaderships the preferred election then moves. A slow controller hands over too."""
        self._next_speed_check = now + SPEED_CHECK_MS
        marks = self._slow_node_judge.decide(draft, self._peers.reported_speeds(), now)
        if marks:
            self._propose(draft, marks)
            self._next_preferred_election = now
        elif self._settings.node in draft.slow_nodes and now >= self._next_transfer:
            self._next_transfer = now + TRANSFER_RETRY_MS
            self._quorum.transfer_leadership(now, avoid={*draft.slow_nodes, *draft.fenced})

    def _advance_changes(self, draft: ClusterState) -> None:
        """Proposes the next steps of recoveries, moves and changes of replicas that the metadata now allow.

        These searches look at all partitions, so they run only if the metadata have changed.
        """
        if draft.records_applied == self._checked_changes:
            return
        before = draft.records_applied
        for find in (
            unclean_recovery.finish_recoveries,
            reassignment.finish_reassignments,
            automatic_replicas.grow_internal_topics,
            topic_alteration.raise_min_insync,
        ):
            found = find(draft)
            self._propose(draft, found)
            if found:
                before = -1  # the next tick searches again: there may be more steps, or `_propose` was refused
        self._checked_changes = before

    def _grow_topics(self, draft: ClusterState, now: int) -> None:
        """Adds replicas to a few of the topics that follow the cluster. Each plan sees the copies before it."""
        if not self._growing and now >= self._next_growth_check and len(draft.nodes) > 1:
            self._growing = automatic_replicas.growing_topics(draft, self._peers.reported_disks())
            self._next_growth_check = now + GROWTH_CHECK_MS + len(self._growing) * GROWTH_PAUSE_MS
        step, self._growing = self._growing[:GROWTH_STEP], self._growing[GROWTH_STEP:]
        for topic_id in step:
            disks, timeout = self._peers.reported_disks(), self._settings.session_timeout
            self._propose(draft, automatic_replicas.grow_topic(draft, topic_id, disks, timeout))

    def _compare_logs(self, draft: ClusterState) -> None:
        """Elects leaders for the partitions that have enough reports, or have waited long enough."""
        now = self._now
        self._next_comparison = now + COMPARISON_MS
        starts = [(name, node.incarnation) for name, node in draft.nodes.items() if draft.is_up(name)]
        self._up_since = {start: self._up_since.get(start, now) for start in starts}
        allowance = self._peers.allowance
        up_for = {name: max(0, now - since - allowance) for (name, _), since in self._up_since.items()}
        lacks_voter = not draft.voters.keys() <= {self._settings.node, *self._peers.alive()}
        elections = log_comparison.elect_leaders(draft, up_for, lacks_voter=lacks_voter, seconds=self._wall // 1000)
        self._propose(draft, elections)

    def _elect_preferred_leaders(self, draft: ClusterState, now: int) -> None:
        """Moves some of the leaderships back to their preferred replicas, and schedules the next step."""
        returning = [
            record
            for record in partition_leaders.elect_preferred_leaders(draft)
            if (record.topic_id, record.partition) not in self._returned_leaderships
            and not self.is_leaving(record.leader or "")
        ]
        step = returning[: -(-len(returning) // PREFERRED_ELECTION_STEPS)]
        if len(step) == len(returning):
            self._returned_leaderships.clear()
            self._next_preferred_election = now + PREFERRED_ELECTION_MS
        else:
            self._returned_leaderships |= {(record.topic_id, record.partition) for record in step}
            self._next_preferred_election = now + PREFERRED_ELECTION_STEP_MS
        self._propose(draft, step)

    def _check_membership(self, draft: ClusterState, now: int) -> None:
        """Adds a voter that all nodes' files name, forgets nodes that no file names, and continues removals."""
        self._next_membership_check = now + MEMBERSHIP_CHECK_MS
        self._down_since = {node: self._down_since.get(node, now) for node in draft.fenced}
        files = {node: handshake.voters for node, handshake in self._peers.handshakes.items()}
        files[self._settings.node] = list(self._settings.voters)
        added = voters.add_configured_voter(draft, files, self._quorum.voter_set.disk_ids, self._quorum.caught_up_nodes)
        for record in added:
            (voter,) = record.voters.keys() - draft.voters.keys()
            self._report("voter_added", voter=voter, voters=", ".join(sorted(record.voters)))
        self._propose(draft, added)
        self._propose_removal(draft, node_removal.forget_unconfigured_nodes(draft))
        self._continue_removals(draft, now)

    def _continue_removals(self, draft: ClusterState, now: int) -> None:
        """Does the next step of a removal. A leaving controller hands over first, which spares an election timeout."""
        quorum = self._quorum
        is_due = self._settings.node in draft.leaving and now >= self._next_transfer
        if is_due and quorum.transfer_leadership(now, avoid={*draft.leaving, *draft.fenced}):
            self._next_transfer = now + TRANSFER_RETRY_MS
            return
        step = node_removal.continue_removals(draft, quorum.voter_set.disk_ids, quorum.caught_up_nodes)
        self._propose_removal(draft, step)

    def _propose_removal(self, draft: ClusterState, records: Sequence[MetadataRecord]) -> None:
        for record in records:
            if isinstance(record, NodeForgotten):
                self._report("node_forgotten", peer=record.node)
        self._propose(draft, records)

    def _fence_unreachable(self) -> None:
        draft = self._draft
        if draft is None:
            return
        counts_for = CONNECTIONS_REFUSED_MS + self._peers.allowance
        for node in sorted(self._refused_connections):
            reports = self._refused_connections[node]
            registered = draft.nodes.get(node)
            if registered is None or not draft.is_up(node):
                continue
            reporters = [
                reporter
                for reporter, (incarnation, at) in reports.items()
                if incarnation == registered.incarnation and self._now - at <= counts_for
            ]
            if is_majority(reporters, list(draft.voters)):
                first_report = min(reports[reporter][1] for reporter in reporters)
                self._fence(draft, node, "gone", min(first_report, self._refused_since.get(node, first_report)))

    def _fence_silent(self, draft: ClusterState, controller_since: int) -> None:
        for node in sorted(draft.nodes):
            if node == self._settings.node or not draft.is_up(node):
                continue
            heard = self._quorum.last_heard(node)
            since = controller_since if heard is None else max(heard, controller_since)
            if heard is None and node == self._previous_controller:
                since -= self._settings.election_timeout
            if self._now - since > self._session_timeout:
                self._fence(draft, node, "silent", since)

    def _fence(self, draft: ClusterState, node: str, reason: partition_leaders.Reason, since: int) -> None:
        self._report("node_fenced", peer=node, reason=reason)
        self._refused_connections.pop(node, None)
        self._propose(draft, partition_leaders.fence_node(draft, node, reason, self._now - since))

    # Decisions ---

    def register_node(self, draft: ClusterState, node: str, request: RegisterNode) -> Sequence[MetadataRecord]:
        """Returns the records that register a node's start. Raises an error if it may not take part, or not yet."""
        peer = self._peers.by_name.get(node)
        linked = None if peer is None or peer.handshake is None else peer.handshake.disk_id
        if peer is not None and (peer.incarnation, linked) != (request.incarnation, request.disk_id):
            raise NotReady(
                f"{node} asks for start {request.incarnation} to be registered, and its link is of {peer.incarnation}"
            )
        if draft.voters.get(node, request.disk_id) != request.disk_id:
            raise NotReady(f"{node} is a voter with another disk than this one; replace the voter")
        if self._may_return(draft, node, request):
            raise NotReady(f"{node} was there until a moment ago, on another disk and elsewhere")
        if request.feature_level < draft.feature_level:
            raise UnsupportedVersion(
                f"the cluster is at feature level {draft.feature_level}, and {node} understands "
                f"{request.feature_level}; start a newer version there"
            )
        if not self._has_handshake_with(node, request.disk_tokens):
            raise NotReady(f"{node} has not greeted this node with its disk's new token yet")
        continued = partition_leaders.renew_disk_token(draft, node, request.disk_id, request.disk_tokens)
        self._refused_connections.pop(node, None)
        return [*continued, *partition_leaders.register_node(draft, node, request, seconds=self._wall // 1000)]

    def _may_return(self, draft: ClusterState, node: str, request: RegisterNode) -> bool:
        """Returns whether a node must wait to register, since another machine had its name until recently.

        That machine may only be restarting, and the new one may have got the name by mistake.
        """
        known = draft.nodes.get(node)
        if known is None or known.disk_id == request.disk_id:
            return False
        if draft.replacing_voter == node or node in draft.voters:
            return False  # an operator has chosen the disk
        is_elsewhere = (known.host, known.port) != (request.host, request.port)
        return is_elsewhere and self._now - self._down_since.get(node, self._now) < REPLACED_MS

    def _has_handshake_with(self, node: str, tokens: Sequence[int]) -> bool:
        """Returns whether a node's last handshake has these disk tokens. True for this node itself.

        If the metadata recorded a token that the node's disk lacks, the node would be refused for ever.
        """
        peer = self._peers.by_name.get(node)
        return peer is None or (peer.handshake is not None and peer.handshake.disk_tokens == list(tokens))

    def renew_disk_token(self, draft: ClusterState, node: str, request: RenewDiskToken) -> Sequence[MetadataRecord]:
        """Returns the record of a disk's new token; none unless the sender is registered and up on that disk."""
        registered = draft.nodes.get(node)
        if (
            registered is None
            or not draft.is_up(node)
            or registered.incarnation != request.incarnation
            or registered.disk_id != request.disk_id
        ):
            return ()
        if not self._has_handshake_with(node, request.disk_tokens):
            raise NotReady(f"{node} has not greeted this node with its disk's new token yet")
        return partition_leaders.renew_disk_token(draft, node, request.disk_id, request.disk_tokens)

    def shut_down_node(self, draft: ClusterState, node: str, request: ControlledShutdown) -> Sequence[MetadataRecord]:
        """Returns the records that move a node's leaderships. A node that has stopped or stalls is fenced too."""
        registered = draft.nodes.get(node)
        if registered is None:
            return ()
        disk, later = self._quorum.voter_set.disk_ids.get(node), request.incarnation > registered.incarnation
        # An incarnation whose disk stalled from the outset never registered, and the registered one has ended.
        replaced = request.stalled and disk == registered.disk_id and later
        if registered.incarnation != request.incarnation and not replaced:
            return ()
        if request.stalled:
            if draft.is_up(node):
                self._report("node_fenced", peer=node, reason="stalled")
            return partition_leaders.fence_node(draft, node, "stalled")
        if request.stopped:
            continued: list[MetadataRecord] = []
            if request.disk_tokens and self._has_handshake_with(node, request.disk_tokens):
                continued = partition_leaders.renew_disk_token(draft, node, registered.disk_id, request.disk_tokens)
            return [*continued, *partition_leaders.fence_node(draft, node, "stopped")]
        return partition_leaders.move_leaders_off(draft, node)

    def create_internal_topic(
        self, draft: ClusterState, _node: str, request: CreateInternalTopic
    ) -> Sequence[MetadataRecord]:
        """Returns the records that create an internal topic; none if it exists."""
        if request.name not in internal_topics.SETTINGS:
            raise InvalidTopic(f"this controller knows no internal topic {request.name[:60]!r}")
        return internal_topics.create_internal_topic(draft, request.name, self._new_id(), self._full_disks())

    def finish_upgrade(self, draft: ClusterState, _node: str, _request: FinishUpgrade) -> Sequence[MetadataRecord]:
        """Raises the feature level to the newest level that this node knows."""
        return feature_levels.raise_level(draft, self._settings.feature_level, self._peers.feature_levels())

    def create_topic(self, draft: ClusterState, _node: str, request: CreateTopic) -> Sequence[MetadataRecord]:
        """Returns the records that create a topic, unless it exceeds the nodes' limits."""
        return self._check_limits(
            draft, topic_lifecycle.create_topic(draft, request, self._new_id(), self._full_disks())
        )

    def alter_topic(self, draft: ClusterState, _node: str, request: AlterTopic) -> Sequence[MetadataRecord]:
        """Returns the records that change a topic, unless the change exceeds the nodes' limits or disks."""
        records = topic_alteration.alter_topic(draft, request, self._full_disks())
        lacking_bytes = {node: handshake.lacking_bytes for node, handshake in self._peers.handshakes.items()}
        lacking_bytes[self._settings.node] = self._peers.lacking_bytes
        topic_alteration.check_room_to_compact(draft, records, lacking_bytes)
        return self._check_limits(draft, records)

    def _full_disks(self) -> set[str]:
        """Returns the nodes that report a full disk."""
        reports = [self._peers.findings, *(handshake.findings for handshake in self._peers.handshakes.values())]
        return {finding.subject for findings in reports for finding in findings if finding.code == "disk_full"}

    def declare_queue(self, draft: ClusterState, _node: str, request: DeclareQueue) -> Sequence[MetadataRecord]:
        """Returns the records that create or change a queue."""
        return queues.declare_queue(draft, request, self._new_id)

    def start_moves(self, draft: ClusterState, _node: str, request: StartMoves) -> Sequence[MetadataRecord]:
        """Starts a plan's moves, unless a node would get too many partitions."""
        records = planned_moves.start_moves(draft, request)
        check_partition_limit(draft, records, self._settings.session_timeout)
        return records

    def change_voters(self, draft: ClusterState, _node: str, request: ChangeVoters) -> Sequence[MetadataRecord]:
        """Returns the records that change the voters. The disks of nodes that are silent count as unknown."""
        quorum, since = self._quorum, self._now - self._session_timeout
        disks = {
            node: disk
            for node, disk in quorum.voter_set.disk_ids.items()
            if node == self._settings.node or (quorum.last_heard(node) or 0) >= since
        }
        return voters.change_voters(draft, request, disks, quorum.caught_up_nodes)

    def accept_loss(self, draft: ClusterState, _node: str, request: AcceptLoss) -> Sequence[MetadataRecord]:
        """Returns the record that elects a leader after an operator has given up records, and logs the loss."""
        records = unclean_recovery.accept_loss(draft, request)
        for record in records:
            self._report(
                "loss_accepted", topic=draft.topics[record.topic_id].name, partition=request.partition,
                leader=record.leader, epoch=record.epoch,
            )  # fmt: skip
        return records

    def batch_max(self) -> int:
        """Returns the bytes of the largest batch that all nodes take, as far as this node has heard them."""
        return largest_batch(min(self._peers.frame_limits(self._quorum.cluster_state.nodes).values()))

    def _check_limits(self, draft: ClusterState, records: Sequence[MetadataRecord]) -> Sequence[MetadataRecord]:
        """Returns the same records, if all nodes take the topic's batches and have room for its replicas.

        Raises:
            InvalidSetting: they do not.
        """
        check_batch_limit(draft, records, self._peers.frame_limits(draft.nodes))
        check_partition_limit(draft, records, self._settings.session_timeout)
        return records


def _result(draft: ClusterState, request: ControllerRequest, records: Sequence[MetadataRecord]) -> dict[str, Any]:
    """Returns the values that an answer has besides the metadata: new producer ids, or a deleted topic's id."""
    match records:
        case [ProducerIdsAllocated(first=first, count=count)]:
            return {"first": first, "count": count}
        case [TopicDeleted(topic_id=topic_id)]:
            return {"topic_id": topic_id}
        case _ if isinstance(request, DeleteTopic):
            return {"topic_id": draft.deletion_requests[request.request_id]}
    return {}
