"""The metadata quorum: one node's part in the Raft log that keeps the cluster's metadata.

`MetadataQuorum` joins four parts: a `Voter` takes part in elections, a `Replica` copies the log, the `ClusterState` is
the result of the log's records, and a `SnapshotManager` lets the log be shortened.

The metadata exist twice. `cluster_state` has all committed records that are applied, on every node; readers see only
this one. `uncommitted_state` has all records in the leader's log, so that each decision of the controller builds on the
previous one. It ends with the leadership. A decision is answered once `cluster_state` has it. The modules in
`controller/` make the decisions.

A peer is *linked* once it and this node know each other's incarnation, which is also called its *start* here.

========= ====================================== ========= =============================================================
state     on                                     next      effect
========= ====================================== ========= =============================================================
opening   vote state and snapshot read, log open reading   restores the snapshot, then reads the rest of the log
reading   the log is read                        following the voters are known: takes part in elections
following an append of the epoch's leader        following appends the records, and applies the committed ones
following a snapshot of the epoch's leader       following replaces the log with it once it is complete; meanwhile the
                                                           node neither votes nor follows
following an operator gives up a lost majority   following only the remaining voters count; they elect a leader, whose
                                                           first records say so (`quorum_loss`)
following elected                                leading   creates `uncommitted_state`, and appends a no-op, whose
                                                           commit commits all earlier records
leading   the no-op is committed and applied     leading   is the controller, and accepts decisions
leading   not the leader any more                following answers pending decisions: outcome unknown
leading   a committed record ends its vote       following asks another voter to stand for election
any       `close`                                closing   closes the log
closing   the log is closed                      closed
any       the log, vote state or snapshot fails  failed    the node stops
========= ====================================== ========= =============================================================
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Literal, Protocol

import msgspec

from zbroker.core.log.events import AppendFailed, LogFailed, ReadDone
from zbroker.core.log.log import Log
from zbroker.core.log.settings import LogSettings
from zbroker.core.log.storage import Completion, Storage
from zbroker.core.metadata.cluster_clock import MAX_DELAY_MS, ClusterClock
from zbroker.core.metadata.controller.quorum_loss import EPOCHS_SKIPPED, VERSIONS_SKIPPED, recover_from_quorum_loss
from zbroker.core.metadata.controller.topic_lifecycle import allocate_producer_ids
from zbroker.core.metadata.events import events_after
from zbroker.core.metadata.raft.election import ElectionSettings
from zbroker.core.metadata.raft.leadership_transfer import LeadershipTransfer
from zbroker.core.metadata.raft.restart_check import PRODUCER_IDS_SKIPPED
from zbroker.core.metadata.raft.snapshot_file import AdoptSnapshot, LoadedSnapshot, LoadSnapshot, SaveSnapshot
from zbroker.core.metadata.raft.snapshot_manager import SnapshotManager, SnapshotSettings
from zbroker.core.metadata.raft.snapshot_transfer import SnapshotSender
from zbroker.core.metadata.raft.unapplied_entries import Entry, UnappliedEntries, encode_entry
from zbroker.core.metadata.raft.vote_state import LoadVoteState, SaveVoteState
from zbroker.core.metadata.raft.voter import Voter
from zbroker.core.metadata.raft.voter_set import PeerIncarnation, VoterSet
from zbroker.core.metadata.records import (
    ClientChange,
    IsrChanged,
    LeaderChanged,
    MetadataRecord,
    RunTimeAdvanced,
    VotersChanged,
)
from zbroker.core.metadata.replace_node_hint import REPLACE_NODE
from zbroker.core.metadata.rollback_protection import ABANDONED
from zbroker.core.metadata.state import ClusterState
from zbroker.core.replication.follower_link import NEVER, FollowerLink
from zbroker.core.replication.leader import LeaderSettings
from zbroker.core.replication.replica import LeaderAndIsr, Replica
from zbroker.errors import DataDamaged, DataFolderError, NotReady, StorageFailed, ZBrokerError
from zbroker.protocol.batch import Buffer, read_header
from zbroker.protocol.features import FEATURE_LEVEL, level_of
from zbroker.protocol.frames import Frame
from zbroker.protocol.peer_messages import (
    AppendEntries,
    AppendEntriesReply,
    InstallSnapshot,
    InstallSnapshotReply,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)

__all__ = ["FOLDER", "MetadataQuorum", "PeerIncarnation", "Transport"]

FOLDER = "metadata"
READ_BYTES = 1 << 20
HEARTBEAT_MS = 100
"""How often the leader sends heartbeats to all nodes."""
SNAPSHOT_RUN_TIME_LEVEL = 6
"""From this feature level on, every node's snapshots have the run time of their last batch."""

State = Literal["opening", "reading", "following", "leading", "closing", "closed", "failed"]
OnCommit = Callable[[ZBrokerError | None], None]
Message = (
    AppendEntries | AppendEntriesReply | VoteReply | VoteRequest | TimeoutNow | InstallSnapshot | InstallSnapshotReply
)


class Transport(Protocol):
    """Sends messages to the other nodes. Any message may be lost."""

    def send(self, node: str, message: Message, batches: Sequence[Buffer]) -> None: ...


class MetadataQuorum:
    """One node's part in the metadata quorum. See the module for its states.

    Attributes:
        cluster_state: the committed state, as far as it is applied. A new object after a snapshot was installed.
        applied_offset: all records below this offset are applied to `cluster_state`.
        changed_below: the applied records from this offset on only advance the run time.
        unapplied: the batches in the log from `applied_offset` on, committed or not.
        uncommitted_state: while this node leads, the state with all of its decisions; None otherwise.
        cluster_clock: the cluster's run time, as far as this node knows it.
        voter_set: the voters, and the disk of each node.
        voter: this node's part in elections. It handles the messages of elections.
        overruled_partitions: those whose ISR or leader had changed in records that this node read at its start, and
            that a leader has replaced since. These records may have been committed, and lost by another node's disk.
        allowance: ms that every wait for another node is longer at present, because nodes are busy.
        leads_by_allowance: this node leads, and would have stepped down without the allowance.
        error: the error that ended in the state `failed`.
    """

    def __init__(
        self,
        node: str,
        *,
        storage: Storage,
        transport: Transport,
        random: Callable[[], float],
        settings: ElectionSettings,
        disk_id: str,
        snapshots: SnapshotSettings = SnapshotSettings(),  # noqa: B008
    ) -> None:
        """
        Args:
            disk_id: the id of this node's disk.
        """
        self.node = node
        self.state: State = "opening"
        self.cluster_state = ClusterState()
        self.applied_offset = 0
        self.changed_below = 0
        self.uncommitted_state: ClusterState | None = None
        self.cluster_clock = ClusterClock()
        self.error: ZBrokerError | None = None
        self.allowance = 0
        self.leads_by_allowance = False
        self._transport = transport
        self._election_timeout = settings.timeout
        self._pending_decisions: deque[tuple[int, int, OnCommit]] = deque()
        """Decisions without an answer: the offset that must be applied, the read round that must be confirmed, and the
        function to call then."""
        self.unapplied = UnappliedEntries(0)
        self._reading = self._advancing = False
        self._read_at_start = 0
        """The records below this offset were on disk at the start, and no leader has replaced them."""
        self.overruled_partitions: set[tuple[str, int]] = set()
        self._no_op_end = -1
        """The offset after this leader's first batch, or -1. Once that is applied, the leader is the controller."""
        self._announced = (-1, -1)
        """The epoch and the high watermark that the followers were last told."""
        self._leader_since = -1
        self._heartbeat_at = 0
        self._snapshot_sender: SnapshotSender | None = None
        self._now = self._wall = 0
        log_settings = LogSettings(
            fsync="always", retention=None, retention_size=None, segment_age=None,
            segment_size=snapshots.segment_bytes, defer_flush=False, lane="metadata",
        )  # fmt: skip
        link = self._link = FollowerLink()

        def send_append(node: str, message: AppendEntries, batches: Sequence[Buffer], _is_bulk: bool) -> None:
            message.run_time = self.cluster_clock.run_time
            transport.send(node, message, batches)

        self.replica = Replica(
            Log(FOLDER, log_settings, storage),
            LeaderSettings(node=node, by_majority=True),
            send=send_append,
            answer=lambda to, message: transport.send(to, message, ()),
            links=lambda _: link,
        )
        self.replica.may_be_acknowledged = self._may_be_acknowledged
        self._snapshots = SnapshotManager(self.replica.log, storage, snapshots, on_installed=self._restore_state)
        self.voter_set = VoterSet(node, disk_id)
        self.voter = Voter(
            self.voter_set, folder=FOLDER, storage=storage,
            send=lambda to, message: transport.send(to, message, ()), random=random,
            log_position=self._snapshots.log_position, settings=settings, on_change=self._election_changed,
        )  # fmt: skip
        self._leadership_transfer = LeadershipTransfer(
            self.voter_set, lambda to, epoch: transport.send(to, TimeoutNow(epoch=epoch), ()), settings.timeout
        )

    # State ---

    @property
    def leader(self) -> str | None:
        """The leader of the metadata log, or None if this node knows none."""
        election = self.voter.election
        return None if election is None else election.leader

    @property
    def is_controller(self) -> bool:
        """Whether this node is the controller: it leads, and has applied all records committed before its election."""
        settled = 0 <= self._no_op_end <= self.applied_offset
        return self.state == "leading" and settled and self._leadership_transfer.target is None

    @property
    def version(self) -> int:
        """The version of the applied metadata. Clients ignore metadata that are older than those they have.

        After a quorum loss the remaining voters may have older metadata than some clients. So the version then skips
        ahead, to make clients accept the metadata all the same.
        """
        given_up = sum(token == ABANDONED for token in self.cluster_state.disk_tokens.values())
        return self.applied_offset - 1 + given_up * VERSIONS_SKIPPED

    @property
    def due(self) -> int | None:
        """When to call `on_tick` before the usual tick, for a heartbeat or an election timeout; None if not at all."""
        if self.voter.election is None or not self.voter.is_active:
            return None
        due = self.voter.election.due
        if self.replica.leader is None:
            return due
        beat = self._heartbeat_at + HEARTBEAT_MS
        return beat if due is None else min(due, beat)

    @property
    def caught_up_nodes(self) -> list[str]:
        """The nodes that have all committed metadata on disk, voters or not, this node included.

        For decisions about voters. Empty if this node is not the controller, or while a change of voters is pending.
        """
        leader = self.replica.leader
        if not self.is_controller or leader is None or self.unapplied.voters is not None:
            return []
        heard_since = self._now - self._election_timeout - self.allowance
        return [self.node] + [
            node
            for node, follower in leader.followers.items()
            if follower.durable_epoch >= leader.epoch
            and follower.flushed >= leader.high_watermark
            and follower.answered_at >= heard_since
        ]

    def disk_token(self, disk_id: str) -> int | None:
        """A disk's newest token in this node's log, committed or not; None if there is none."""
        unapplied = self.unapplied.disk_token(disk_id)
        return self.cluster_state.disk_tokens.get(disk_id) if unapplied is None else unapplied

    def applied_by(self, node: str) -> int:
        """Returns the offset below which this leader knows a node to have applied the metadata, or -1."""
        if node == self.node:
            return self.applied_offset
        leader = self.replica.leader
        follower = None if leader is None else leader.followers.get(node)
        return -1 if follower is None else follower.acked_high_watermark

    def last_heard(self, node: str) -> int | None:
        """When this leader last received an answer from a node's present start, monotonic ms; None if never."""
        leader = self.replica.leader
        follower = None if leader is None else leader.followers.get(node)
        return None if follower is None or follower.answered_at == NEVER else follower.answered_at

    # Life ---

    def open(self, now: int) -> None:
        """Reads the vote state, the snapshot and the log."""
        self._now = now
        self.voter.open()
        self._snapshots.open()
        self.replica.open(now)

    def close(self) -> None:
        """Stops leading and voting, and closes the log."""
        self._step_down()
        self.state = "closing"
        self.voter.is_active = False
        self.replica.close()

    def set_initial_voters(self, voters: Mapping[str, str]) -> None:
        """Sets the first voters of the cluster, as disk ids by node name. They count until the log names voters.

        Call this before `open`, and again if the node learns of the first voters later.
        """
        self.voter.initial_voters = voters
        self._update_voters()

    def set_peers(self, peers: Mapping[str, PeerIncarnation], now: int) -> None:
        """Sets the present start and the disk of each linked node. Messages go to these starts only."""
        self._now = now
        self.voter_set.peers = {node: start for node, start in peers.items() if node != self.node}
        if self.replica.leader_and_isr is not None:
            self._apply_leadership()

    def set_disk_usable(self, *, usable: bool, now: int) -> None:
        """Notes whether this node's disk works. If not, the node cannot save votes, and another voter should lead.

        An only voter stays the leader, and continues once its disk works again.
        """
        self._now = now
        if usable or len(self.voter_set.voters) > 1:
            self.voter.disk_usable = usable
            self._update_voters()
            if not usable:
                self.voter.resign(self._now)

    def transfer_leadership(self, now: int, avoid: Collection[str] = ()) -> bool:
        """Asks the voter with the longest log to take over the leadership, but none of the voters in `avoid`.

        The other nodes then have a new leader without waiting for an election timeout. This node makes no decisions
        meanwhile. If no other voter leads within the election timeout, this node continues to lead.

        Returns:
            Whether there is a voter to ask.
        """
        self._now = now
        leader = self.replica.leader
        if not self.is_controller or leader is None or not self._leadership_transfer.start(leader, now, avoid):
            return False
        self._advance()
        return True

    def recover_from_quorum_loss(self, answering: Collection[str], now: int) -> None:
        """Lets the voters that answer elect a leader without the others. `Voter.check_quorum_loss` must allow it."""
        election = self.voter.election
        assert election is not None
        self._now = now
        self.voter.remaining_voters = self.voter_set.reachable(answering)
        election.on_newer_epoch(election.epoch + EPOCHS_SKIPPED, now)
        self._update_voters()

    # Decisions ---

    def propose(self, records: Sequence[MetadataRecord], on_commit: OnCommit, wall: int) -> None:
        """Appends the records of a decision as one atomic batch.

        A decision may have no records, for example if the controller refuses a request. Then it is answered once all
        earlier records are committed and a majority of the voters has confirmed that this node still leads. Otherwise
        the answer could depend on old metadata.

        Args:
            on_commit: called with None once the decision is committed, or with the error if the outcome is not known.

        Raises:
            NotReady: this node is not the controller yet, or no longer. Or the voters change, and their previous change
                is not committed yet.
        """
        if not self.is_controller or self.uncommitted_state is None:
            raise NotReady("this node is not the controller; ask again in a moment")
        level = self.uncommitted_state.feature_level
        assert level >= FEATURE_LEVEL or level_of(records) <= level, "an older node could not read this"
        voter_changes = [record for record in records if isinstance(record, VotersChanged)]
        if voter_changes and self.unapplied.voters is not None:
            raise NotReady("the last change of the voters is not committed yet; ask again soon")
        for change in voter_changes:
            difference = self.voter_set.voters.items() ^ change.voters.items()
            assert len(difference) <= 1 == len(voter_changes), "voters change one at a time"
        leader = self.replica.leader
        read_round = 0 if records or leader is None else leader.start_read_round(self._now)
        if records:
            for record in records:
                self.uncommitted_state.apply(record)
            self.uncommitted_state.changed_partitions.clear()  # only those of `cluster_state` have a reader
            self._append(records, wall)
        self._pending_decisions.append((self.replica.log.end_offset, read_round, on_commit))
        self._advance()

    def _append(self, records: Sequence[MetadataRecord], wall: int) -> None:
        """Appends a batch. Without records it is a no-op."""
        log, leader = self.replica.log, self.replica.leader
        assert leader is not None
        base = log.end_offset
        run_time = max(self.cluster_clock.run_time, log.last_run_time)
        batch = encode_entry(records, base=base, epoch=log.last_epoch, wall=wall, run_time=run_time)
        leader.append(batch, read_header(batch))
        self.unapplied.add(Entry(base, log.end_offset, len(batch), records, wall))
        self._update_voters()

    # Messages between the leader and its followers; `voter` handles those of elections ---

    def on_append_entries(self, sender: str, message: AppendEntries, batches: Sequence[Frame], now: int) -> None:
        """The leader has sent records or a heartbeat."""
        self._now = now
        election = self.voter.election
        if election is None or not self.voter.is_active:
            return
        if election.on_leader_heard(sender, message.epoch, now) or message.epoch < election.epoch:
            self._apply_leadership()
            if election.leader == sender:
                self.cluster_clock.on_heartbeat(message.run_time, now)
            log = self.replica.log
            end = log.end_offset
            self.replica.on_append_entries(sender, message, batches, now)
            if log.end_offset > end:
                self._add_unapplied(batches)
                self._update_voters()
            self._advance()
            check = election.restart_check
            is_current = message.epoch == election.epoch
            if check is not None and is_current and check.has_caught_up(message.high_watermark, self.applied_offset):
                election.restart_check = None

    def _may_be_acknowledged(self, offset: int) -> bool:
        """Whether a client may have been told of a change in the records from an offset on, which the leader lacks.

        A node does not know which of the records that it read at its start were committed. Leaders often replace the
        last decisions of their predecessors, so only changes that clients ask for count.
        """
        if offset >= self._read_at_start:
            return False
        return any(isinstance(record, ClientChange) for record in self.unapplied.records(offset))

    def _add_unapplied(self, chunks: Sequence[Buffer]) -> None:
        """Notes new batches in the log, which are not applied yet."""
        try:
            self.unapplied.add_batches(chunks, self.replica.log.end_offset)
        except ZBrokerError as error:
            self._fail(error)

    def on_append_entries_reply(self, sender: str, incarnation: int, answer: AppendEntriesReply, now: int) -> None:
        """A follower has answered an append."""
        self._now = now
        self.replica.on_append_entries_reply(sender, incarnation, answer, now)
        self._link.wake_waiting(now)
        leader, election = self.replica.leader, self.voter.election
        if leader is not None and election is not None:
            election.on_newer_epoch(leader.newer_epoch, now)
        self._advance()

    def on_install_snapshot(self, sender: str, part: InstallSnapshot, frames: Sequence[Frame], now: int) -> None:
        """The leader has sent a part of a snapshot, because this node's log ends before the leader's log begins."""
        self._now = now
        election, snapshots = self.voter.election, self._snapshots
        if election is None or not self.voter.is_active:
            return
        answer = InstallSnapshotReply(epoch=part.epoch, session=part.session)
        if not election.on_leader_heard(sender, part.epoch, now):
            if part.epoch < election.epoch:
                answer.log_epoch = election.epoch
                self._transport.send(sender, answer, ())
            return
        self._apply_leadership()
        follower = self.replica.follower
        contradicted = follower is not None and follower.has_diverged_committed
        answer.installed = self.applied_offset >= part.offset and not contradicted
        if not answer.installed and not snapshots.is_installing:
            if not snapshots.receiver.add_part(sender, part, frames[0] if frames else b""):
                return
            if snapshots.receiver.is_complete and (follower is None or follower.state != "truncating"):
                try:
                    snapshots.install(discard_log=contradicted)
                except ZBrokerError as error:
                    self._fail(error)
                self._update_voters()
                self._apply_leadership()
        answer.position = part.total if answer.installed else snapshots.receiver.position
        self._transport.send(sender, answer, ())

    def on_install_snapshot_reply(self, sender: str, incarnation: int, answer: InstallSnapshotReply, now: int) -> None:
        """A node has answered a part of a snapshot."""
        self._now = now
        leader, election, snapshot_sender = self.replica.leader, self.voter.election, self._snapshot_sender
        if leader is None or election is None or snapshot_sender is None:
            return
        follower = leader.followers.get(sender)
        if follower is None or follower.incarnation != incarnation:
            return
        election.on_newer_epoch(answer.log_epoch, now)
        if self.replica.leader is not leader or answer.epoch != leader.epoch:
            return
        leader.mark_heard(sender, now)
        offset = snapshot_sender.on_reply(sender, answer, now)
        if offset is not None:
            leader.resume(sender, offset, now)
        self._advance()

    # Events and time ---

    def on_event(self, completion: Completion, now: int) -> None:
        """A disk request of the metadata has ended."""
        self._now = now
        match completion.request:
            case LoadVoteState() | SaveVoteState():
                error = self.voter.on_event(completion)
                if error is not None:
                    self._fail(error)
            case LoadSnapshot() | SaveSnapshot() | AdoptSnapshot():
                error = self._snapshots.on_event(completion)
                if error is not None:
                    self._fail(error)
                self._update_voters()
            case _:
                self._on_log_event(completion)
        if self.state == "opening":
            self._restore_own_snapshot()
        self._advance()

    def _on_log_event(self, completion: Completion) -> None:
        event = self.replica.on_event(completion, self._now)
        match event:
            case ReadDone(error=None):
                self._reading = False
                self._add_unapplied([event.chunk])
            case ReadDone(error=error):
                self._reading = False
                if isinstance(error, DataDamaged):
                    self._fail(
                        DataFolderError(
                            f"the metadata log is damaged ({error}): what this node has promised to keep is lost; "
                            f"{REPLACE_NODE}"
                        )
                    )
                elif error is not None and not isinstance(error, NotReady):
                    self._fail(error)
            case LogFailed():
                self._fail(event.error)
            case AppendFailed():
                self.voter.resign(self._now)
        self._snapshots.on_log_event(event)
        log = self.replica.log
        if log.end_offset < self._read_at_start:
            self._read_at_start = log.end_offset
            self.overruled_partitions.update(
                (record.topic_id, record.partition)
                for record in self.unapplied.records(log.end_offset)
                if isinstance(record, IsrChanged | LeaderChanged)
            )
        if self.unapplied.end > log.end_offset:
            self.unapplied.truncate(log.end_offset)
            self._update_voters()
        if self.state == "closing" and self.replica.state == "closed":
            self.state = "closed"

    def on_tick(self, now: int, wall: int) -> None:
        """Does what is due by time. Call this at `due`, and about every 100 ms."""
        self._now = now
        self._wall = wall
        election = self.voter.election
        if election is None or not self.voter.is_active:
            return
        if self.state == "leading":
            self.cluster_clock.advance(now)
        election.allowance = self.allowance
        self._link.allowance = self.allowance
        election.on_tick(now)
        leader = self.replica.leader
        if leader is not None and now - self._heartbeat_at >= HEARTBEAT_MS:
            self._heartbeat_at = now
            leader.heartbeat(now)
            since = now - self._election_timeout
            self.leads_by_allowance = since > self._leader_since and not leader.heard_majority_since(since)
            since -= self.allowance
            if since > self._leader_since and not leader.heard_majority_since(since):
                election.on_quorum_lost(now)
        self.replica.on_tick(now)
        self._snapshots.on_tick()
        if self._leadership_transfer.has_timed_out(now):
            self._leadership_transfer.stop()
        self._advance()

    # Reading the disk at the start ---

    def _restore_own_snapshot(self) -> None:
        """Restores the state from this node's snapshot, once everything is loaded. The rest of the log follows."""
        snapshots = self._snapshots
        if not (self.voter.is_loaded and snapshots.is_loaded and self.replica.log.state == "open"):
            return
        if snapshots.state == "loading":
            try:
                loaded = snapshots.start()
            except ZBrokerError as error:
                self._fail(error)
                return
            if loaded is not None:
                self._restore_state(loaded)
        if not snapshots.is_installing:
            self.state = "reading"

    def _restore_state(self, loaded: LoadedSnapshot) -> None:
        """Replaces the state with a snapshot's: this node's own at the start, or the leader's later."""
        previous, state = self.cluster_state, loaded.state
        state.changed_partitions.add_topics([*previous.changed_partitions, *previous.topics, *state.topics])
        state.nodes_changed = True
        self.cluster_state = state
        if loaded.offset < self.applied_offset:  # after a quorum loss: the remaining voters had a shorter log
            self.unapplied = UnappliedEntries(loaded.offset)
        self.applied_offset = self.changed_below = loaded.offset
        self.unapplied.skip_to(loaded.offset)
        self.replica.set_committed(loaded.offset)
        if self.voter.election is not None:
            if state.feature_level < SNAPSHOT_RUN_TIME_LEVEL:  # the leader's last batch may be later than it says
                state.run_time = max(state.run_time, self.cluster_clock.stamp_at(self._now) + MAX_DELAY_MS)
            self._update_voters()
            self._apply_leadership()

    def _read_log(self) -> None:
        """Reads the log that was on disk at the start. Then the voters are known, and elections can begin."""
        log = self.replica.log
        if self.state != "reading" or self._reading or log.state != "open":
            return
        if self.unapplied.end < log.flushed_offset:
            self._reading = True
            log.reader.read(self, self.unapplied.end, READ_BYTES, log.flushed_offset)
            return
        try:
            election = self.voter.start(max(log.last_epoch, self._snapshots.epoch), self._now)
        except ZBrokerError as error:
            self._fail(error)
            return
        self.state = "following"
        self._read_at_start = log.end_offset
        self.cluster_clock.continue_from(self.cluster_state.run_time, self._now)
        self._update_voters()
        election.on_tick(self._now)  # an only voter is elected at once

    # Roles ---

    def _update_voters(self) -> None:
        """Applies the voters in the newest record of the log, committed or not."""
        logged, may_stand = self.unapplied.voters or self.cluster_state.voters, not self._snapshots.is_installing
        self.voter_set.replaced_voters = self.unapplied.replaced_voters(self.cluster_state.voters)
        changed = self.voter.update_voters(logged, may_stand=may_stand, now=self._now)
        if changed and self.replica.leader is not None:
            self._apply_leadership()
            self.replica.leader.advance()

    def _election_changed(self) -> None:
        """The epoch, its leader or this voter's role has changed."""
        election = self.voter.election
        assert election is not None
        if not self.voter.is_active:
            return
        if election.state != "leader":
            self._step_down()
        if election.leader not in (None, self.node):
            self.voter.remaining_voters = {}
        if election.state == "leader" and self.state == "following":
            uncommitted = self.cluster_state.copy()
            if self._apply(uncommitted, self.unapplied.records()):
                self.uncommitted_state = uncommitted
                self.state = "leading"
                self._leader_since = self._now
                counted = max(uncommitted.run_time, self.replica.log.last_run_time)
                self.cluster_clock.continue_from(counted, self._now)
        self._apply_leadership()

    def _apply_leadership(self) -> None:
        """Makes the replica a leader or a follower, as the election says."""
        election, replica, installing = self.voter.election, self.replica, self._snapshots.is_installing
        if election is None or not self.voter.is_active:
            return
        follower, appointed = replica.follower, replica.leader_and_isr
        if follower and appointed and appointed.epoch == election.epoch and not installing:
            if election.leader is None:
                return  # the leader is silent, but this epoch can have no other
            if election.leader == appointed.leader and follower.epoch == appointed.epoch:
                return  # the replica follows this leader already
        voter_set = self.voter_set
        starts = {node: start.incarnation for node, start in voter_set.peers.items()}
        replica.apply_leadership(
            LeaderAndIsr(
                epoch=election.epoch, leader=None if installing else election.leader, isr=voter_set.quorum_members(),
                replicas={**dict.fromkeys(voter_set.voters, 0), **starts, self.node: 0},
            ),
            self._now,
        )  # fmt: skip

    def _step_down(self) -> None:
        """Ends the leadership: drops the uncommitted state, and answers pending decisions."""
        if self.state != "leading":
            return
        self.state = "following"
        self.uncommitted_state = self._snapshot_sender = None
        self._leadership_transfer.stop()
        self.leads_by_allowance = False
        self._no_op_end = -1
        waiting, self._pending_decisions = self._pending_decisions, deque()
        unknown = NotReady("the controller changed before this was committed", outcome_unknown=True)
        for _, _, on_commit in waiting:
            on_commit(unknown)

    # Progress ---

    def _advance(self) -> None:
        """Does everything that is possible now: applies records, answers decisions, serves followers.

        The answer to a decision may propose the next one.
        """
        if self._advancing:
            return
        self._advancing = True
        try:
            self._append_no_op()
            while self._apply_next() or self._answer_next():
                pass
            self._serve_followers()
        finally:
            self._advancing = False
        if self.state in ("following", "leading"):
            self._snapshots.save_if_due(self.cluster_state, self.applied_offset)
        self._read_log()

    def _append_no_op(self) -> None:
        """Begins an epoch with a no-op, whose commit commits all earlier records (Raft, section 5.4.2).

        After a quorum loss, the new leader appends the records of `recover_from_quorum_loss` instead.
        """
        leader, uncommitted = self.replica.leader, self.uncommitted_state
        if self.state != "leading" or leader is None or uncommitted is None:
            return
        if self._no_op_end < 0:
            self._snapshot_sender = SnapshotSender(
                leader.epoch,
                self._transport.send,
                lambda: (self.applied_offset, self._snapshots.encode(self.cluster_state, self.applied_offset)),
            )
            remaining, self.voter.remaining_voters = self.voter.remaining_voters, {}
            records: list[MetadataRecord] = []
            election = self.voter.election
            if remaining:
                voters = uncommitted.voters or self.voter.initial_voters
                records = recover_from_quorum_loss(uncommitted, voters, remaining)
            elif election is not None and election.may_lack_records and uncommitted.cluster_id is not None:
                # Lost records may have given out producer ids. A range is skipped, so that none is given out twice.
                election.may_lack_records = False
                next_ids = allocate_producer_ids(uncommitted, self.node)
                records = [msgspec.structs.replace(next_ids, count=PRODUCER_IDS_SKIPPED)]
            for record in records:
                uncommitted.apply(record)
            self._append(records, self._wall)
            self._no_op_end = self.replica.log.end_offset
            leader.advance()
        leader.take_committed_batches()

    def _serve_followers(self) -> None:
        """Announces the high watermark, sends snapshots to followers that need them, and hands over the leadership."""
        leader = self.replica.leader
        if self.state != "leading" or leader is None:
            return
        announcement = (leader.epoch, leader.high_watermark)
        if announcement > self._announced:  # at once: a decision must not wait for the next heartbeat
            self._announced = announcement
            leader.announce(self._now)
        if self._snapshot_sender is not None:
            self._snapshot_sender.send_where_needed(leader.followers, self._now)
        self._leadership_transfer.advance(leader, self._now)
        voters, disk = self.cluster_state.voters, self.voter_set.disk_id
        if self.unapplied.voters is None and voters and voters.get(self.node) != disk:
            self._leadership_transfer.ask_once(leader)  # a committed record has ended this node's vote
            self.voter.resign(self._now)

    def _apply_next(self) -> bool:
        """Applies the next committed batch. Returns False if there is none."""
        entry = self.unapplied.pop_committed(max(self.replica.high_watermark, self.applied_offset))
        if entry is None:
            return False
        self.cluster_state.events = events_after(self.cluster_state, entry.records, entry.base, entry.time)
        if not self._apply(self.cluster_state, entry.records):
            return False
        self.applied_offset = entry.end
        if not entry.records or not all(isinstance(record, RunTimeAdvanced) for record in entry.records):
            self.changed_below = entry.end
        self._snapshots.on_applied(entry.size)
        if self.voter_set.replaced_voters:
            self._update_voters()  # a voter whose removal is committed no longer stands for election
        return True

    def _apply(self, state: ClusterState, records: Sequence[MetadataRecord]) -> bool:
        """Applies records to a state. If that fails, the node stops, and this returns False."""
        try:
            for record in records:
                state.apply(record)
        except ZBrokerError as error:
            self._fail(error)
            return False
        return True

    def _answer_next(self) -> bool:
        """Answers the next decision, once `cluster_state` has it and this node is confirmed as the leader."""
        leader = self.replica.leader
        if not self._pending_decisions or leader is None:
            return False
        end, read_round, on_commit = self._pending_decisions[0]
        if end > self.applied_offset or leader.confirmed_read_round < read_round:
            return False
        self._pending_decisions.popleft()
        on_commit(None)
        return True

    def _fail(self, error: OSError | ZBrokerError) -> None:
        if not isinstance(error, ZBrokerError):
            error = StorageFailed(f"the metadata could not be kept: {error}")
        self._step_down()
        self.state = "failed"
        self.voter.is_active = False
        self.error = error
