"""Classic mistakes, each made in the running core: the simulation, or a directed test, has to notice.

A mistake that nobody notices means that a promise is not checked. Each is a patch of one method, for one test.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

import msgspec
import pytest
from core.broker import test_turns
from simulation.faults import PROCESS, Profile
from simulation.run import Simulation, simulate
from simulation.scenario import Scenario, cut_off_with_a_record
from support.segments import used_size
from system.test_first_writes import move

from zbroker.client.consumer.fetch_merger import FetchMerger
from zbroker.client.producer.direct_sender import DirectSender
from zbroker.core.broker.cluster import node_identity
from zbroker.core.broker.cluster import peer_connections as mesh_module
from zbroker.core.broker.partitions.intake import Intake
from zbroker.core.broker.partitions.partition import Partition
from zbroker.core.broker.partitions.watermark_history import PastWatermark, WatermarkHistory
from zbroker.core.log import cut_off, durable_file, file_names, inventory, read_retries
from zbroker.core.log import recovery as log_recovery
from zbroker.core.log.log import Log
from zbroker.core.log.packs import forms
from zbroker.core.log.packs.forms import PackWriter
from zbroker.core.log.packs.packer import Packer
from zbroker.core.log.producer_state import ProducerStates
from zbroker.core.log.write_requests import Truncate, Write
from zbroker.core.metadata import rollback_protection
from zbroker.core.metadata.cluster_clock import ClusterClock
from zbroker.core.metadata.controller import log_comparison, partition_leaders, unclean_recovery
from zbroker.core.metadata.raft.election import Election
from zbroker.core.metadata.raft.vote_state import LoadVoteState, SaveVoteState, VoteState
from zbroker.core.metadata.records import LeaderChanged
from zbroker.core.metadata.state import ClusterState
from zbroker.core.replication import leader as leader_module
from zbroker.core.replication.follower import Follower
from zbroker.core.replication.follower_progress import FollowerProgress
from zbroker.core.replication.leader import Leader
from zbroker.protocol.batch import BatchHeader, read_header
from zbroker.protocol.peer_messages import VoteRequest
from zbroker.testing.simulator.cluster import DelayedStorage
from zbroker.testing.simulator.errors import InvariantViolated

Patch = pytest.MonkeyPatch


def forget_votes(patch: Patch) -> None:
    """A vote is not on disk before it is spoken of: a restart may vote again."""
    patch.setattr(SaveVoteState, "run", lambda self, _files: self.vote_state)


def forget_votes_at_start(patch: Patch) -> None:
    """A voter that starts knows its epoch, and not whom it has voted for in it."""
    real = LoadVoteState.run
    patch.setattr(LoadVoteState, "run", lambda self, files: VoteState(real(self, files).epoch))


def vote_for_anyone(patch: Patch) -> None:
    """A vote goes to whoever asks, whatever its log has (Raft, section 5.4.1)."""
    patch.setattr(Election, "_is_log_up_to_date", lambda _self, _request: True)


def commit_without_majority(patch: Patch) -> None:
    """One voter's disk is enough."""
    patch.setattr(leader_module, "majority_offset", lambda offsets, _voters: max(offsets.values()))


def commit_without_the_slowest(patch: Patch) -> None:
    """The high watermark follows the fastest in-sync replica, not the slowest."""
    patch.setattr(leader_module, "in_sync_offset", lambda offsets, _members: max(offsets.values()))


def count_before_the_epoch(patch: Patch) -> None:
    """A replica counts before it has acknowledged the beginning of the epoch (KIP-320)."""
    real = Leader._new_high_watermark

    def committed(self: Leader) -> int:
        for follower in self.followers.values():
            follower.durable_epoch = max(follower.durable_epoch, self.epoch)
            follower.written = follower.flushed = max(follower.flushed, follower.next_offset)
        return real(self)

    patch.setattr(Leader, "_new_high_watermark", committed)


def commit_past_what_matched(patch: Patch) -> None:
    """What was sent counts as if it had arrived."""
    real = Leader._update_progress

    def note(self: Leader, follower: Any, answer: Any) -> None:
        real(self, follower, answer)
        follower.written = follower.flushed = self.log.end_offset

    patch.setattr(Leader, "_update_progress", note)


def ignore_pending(patch: Patch) -> None:
    """Who is about to join the ISR does not count yet: the controller may appoint it all the same."""
    real = Leader.isr_to_propose

    def propose(self: Leader, *args: Any) -> Any:
        wanted = real(self, *args)
        self.joining = set()
        if self.proposed is not None:
            self.awaited = ()
        return wanted

    patch.setattr(Leader, "isr_to_propose", propose)


def join_too_early(patch: Patch) -> None:
    """Anyone who follows joins the ISR, however far behind."""
    patch.setattr(Leader, "_may_join", lambda _self, follower: follower.state == "streaming")


def truncate_what_is_committed(patch: Patch) -> None:
    """A follower cuts its log to its high watermark, as it was before KIP-101, instead of asking its leader."""
    real = Follower._on_probe

    def on_probe(self: Follower, message: Any) -> None:
        if not self._has_agreed and self.log.end_offset > self.high_watermark >= self.log.first_offset:
            self._discard(message, self.high_watermark)
        else:
            real(self, message)

    patch.setattr(Follower, "_on_probe", on_probe)


def serve_what_is_not_committed(patch: Patch) -> None:
    """Reads go up to the log's end."""
    patch.setattr(Partition, "high_watermark", property(lambda self: self.log.written_offset))


def acknowledge_before_commit(patch: Patch) -> None:
    """The answer goes out with the leader's own write."""
    real = Partition.acknowledge

    def acknowledge(self: Partition) -> None:
        self._committed = max(self._committed, self.log.written_offset)
        real(self)

    patch.setattr(Partition, "acknowledge", acknowledge)


def acknowledge_before_fsync(patch: Patch) -> None:
    """Writes count as flushed without a flush."""
    real = Write.run

    def run(self: Write, files: Any) -> None:
        kept = self.flush, self.flush_folder
        self.flush, self.flush_folder = [], False
        real(self, files)
        self.flush, self.flush_folder = kept

    patch.setattr(Write, "run", run)


def keep_sequences_of_what_was_cut(patch: Patch) -> None:
    """Truncation forgets the records and not the producers' sequences."""
    real = Log.on_event

    def on_event(self: Log, completion: Any, now: int) -> Any:
        if not isinstance(completion.request, Truncate):
            return real(self, completion, now)
        before = copy.deepcopy(self.producers)
        event = real(self, completion, now)
        if completion.error is None:
            self.producers = before
        return event

    patch.setattr(Log, "on_event", on_event)


def forget_sequences(patch: Patch) -> None:
    """No batch is known to be there already."""
    patch.setattr(ProducerStates, "check", lambda *_: None)


def elect_who_is_out_of_sync(patch: Patch) -> None:
    """Where nobody in sync is up, whoever is up leads (an unclean election that nobody asked for)."""
    real = partition_leaders.fence_node

    def fence(state: Any, node: str, *args: Any) -> Any:
        records = real(state, node, *args)
        changed = []
        for record in records:
            if isinstance(record, LeaderChanged) and record.leader is None:
                partition = state.topics[record.topic_id].partitions[record.partition]
                up = [each for each in partition.replicas if each != node and state.is_up(each)]
                if up:
                    record = msgspec.structs.replace(record, leader=up[0], isr=[up[0]])
            changed.append(record)
        return changed

    patch.setattr(partition_leaders, "fence_node", fence)


def lead_on_after_a_restart(patch: Patch) -> None:
    """A leader that starts anew goes on under its old epoch: an offset of it may get another record."""
    real = partition_leaders.register_node

    def register(state: Any, node: str, *args: Any, **kwargs: Any) -> Any:
        return [record for record in real(state, node, *args, **kwargs) if getattr(record, "leader", None) != node]

    patch.setattr(partition_leaders, "register_node", register)


def lead_whoever_is_back_last(patch: Patch) -> None:
    """Where all in-sync replicas stopped uncleanly, the last one to come back leads with what it has."""
    patch.setattr(unclean_recovery, "may_lose_committed", lambda _topic: False)


def wait_for_nobody(patch: Patch) -> None:
    """Whoever left the ISR is forgotten, although no leader has lived since."""
    real = ClusterState._extend_last_known_isr

    def count_in(self: ClusterState, partition: Any) -> None:
        partition.last_known_isr = {}
        real(self, partition)

    patch.setattr(ClusterState, "_extend_last_known_isr", count_in)


def refuse_without_confirmation(patch: Patch) -> None:
    """A leader that may have been deposed says that an offset, or a sequence, is not there."""
    patch.setattr(Partition, "refuse_as_leader", lambda _self, respond, error: respond(error))


def forget_where_logs_ended(patch: Patch) -> None:
    """The latest record is that of when the leader is asked, not that of the first poll."""
    patch.setattr(WatermarkHistory, "as_of", lambda self, _moment: PastWatermark(self.last, -1))


def count_age_by_wall_clocks(patch: Patch) -> None:
    """Records are as old as the leader's wall clock makes them, as in Kafka."""

    class Wall(ClusterClock):
        def stamp_at(self, now: int) -> int:
            return self.run_time

    real = Partition.on_tick

    def on_tick(self: Partition, now: int, wall: int) -> None:
        self.cluster_clock = self.cluster_clock if isinstance(self.cluster_clock, Wall) else Wall()
        self.cluster_clock.run_time = wall
        real(self, now, wall)

    patch.setattr(Partition, "on_tick", on_tick)


def tell_the_log_start_with_records_only(patch: Patch) -> None:
    """Where no more records come, followers keep for ever what their leader has deleted."""
    real = Leader._update_progress

    def note(self: Leader, follower: Any, answer: Any) -> None:
        real(self, follower, answer)
        follower.acked_log_start = 1 << 62

    patch.setattr(Leader, "_update_progress", note)


def take_torn_writes_for_damage(patch: Patch) -> None:
    """A batch that is missing before others is damage, though nothing of its write had been flushed."""
    patch.setattr(log_recovery._Recovery, "_is_torn", lambda *_: False)


def write_now_without_writing(patch: Patch) -> None:
    """The fast path says that a batch is written, and it is not."""
    patch.setattr(DelayedStorage, "write_now", lambda *_: True)


def commit_alone_despite_followers(patch: Patch) -> None:
    """The fast path of the only replica is taken by a leader that has followers."""

    def commit_ahead(self: Leader, header: BatchHeader) -> bool:
        self.high_watermark = header.next_offset
        return True

    patch.setattr(Leader, "commit_ahead", commit_ahead)


def count_an_interrupted_send_as_unsent(patch: Patch) -> None:
    """A record that the application may have sent itself is sent again with a new sequence."""
    real = DirectSender.reclaim

    def reclaim(self: DirectSender, now: float) -> None:
        pending = self._pending
        real(self, now)
        if pending is not None and not pending.is_sent:
            pending.sender._bump_epoch()

    patch.setattr(DirectSender, "reclaim", reclaim)


def take_any_push_for_the_next(patch: Patch) -> None:
    """The consumer overlooks a gap before a pushed batch."""
    real = FetchMerger.on_push

    def take(self: FetchMerger, push: Any, data: bytes) -> Any:
        self.position = max(self.position, read_header(data).base_offset)
        return real(self, push, data)

    patch.setattr(FetchMerger, "on_push", take)


def move_the_target_with_each_answer(patch: Patch) -> None:
    """A follower is caught up only if an answer covers all that the leader had at the answer before it."""
    real = FollowerProgress.update_caught_up

    def update(self: FollowerProgress, now: int, durable: int, end: int) -> None:
        real(self, now, durable, end)
        self.target_end, self.target_at = end, now

    patch.setattr(FollowerProgress, "update_caught_up", update)


def overlook_sequences_within_a_turn(patch: Patch) -> None:
    """A producer's batch is checked against the log alone, although its last one has come in the same turn."""
    real = Intake.add

    def add(self: Intake, *args: Any) -> None:
        real(self, *args)
        self.producers.clear()

    patch.setattr(Intake, "add", add)


def forget_sequences_of_a_turn(patch: Patch) -> None:
    """Of batches that are appended together, only the last one's producer is remembered."""
    patch.setattr(ProducerStates, "append_all", lambda self, headers: self.append(headers[-1]))


def count_a_turn_as_written(patch: Patch) -> None:
    """Batches that are appended together count as written and flushed at once."""
    real = Log.append_all

    def append_all(self: Log, *args: Any) -> None:
        real(self, *args)
        self.written_offset = self.flushed_offset = self.end_offset

    patch.setattr(Log, "append_all", append_all)


def trust_a_restarted_replica(patch: Patch) -> None:
    """Being in the ISR is enough to lead after a restart, without a comparison of the logs."""
    patch.setattr(ClusterState, "loses_trust", lambda *_: False)


def elect_without_comparing(patch: Patch) -> None:
    """The controller waits for two replicas, and then elects one whatever they have reported."""
    patch.setattr(log_comparison, "_extent", lambda _report: (0, 0))


def take_a_lost_log_for_empty(patch: Patch) -> None:
    """Nothing outside a partition's folder says that it has files."""
    patch.setattr(inventory, "add", lambda _files, _folder: None)


def list_a_log_before_it_has_files(patch: Patch) -> None:
    """A log is in the inventory before its first checkpoint is on disk, so a power cut looks like a loss."""
    real = inventory.create_folder

    def create_folder(files: Any, folder: str) -> None:
        if folder.startswith("topics/"):
            inventory.add(files, folder)
        real(files, folder)

    patch.setattr(inventory, "create_folder", create_folder)


def leave_a_new_folder_unflushed(patch: Patch) -> None:
    """A first write flushes its files, and not the name of their folder."""
    real = inventory.create_folder

    def create_folder(files: Any, folder: str) -> None:
        if folder.startswith("topics/"):
            files.make_folder(folder)
        else:
            real(files, folder)

    patch.setattr(inventory, "create_folder", create_folder)


def take_a_read_error_for_a_torn_write(patch: Patch) -> None:
    """What the disk fails to read is truncated, and only the zeros that stood in for it are kept."""
    patch.setattr(log_recovery, "watch_reads", lambda files, _on_error: files)


def keep_no_tail(patch: Patch) -> None:
    """Nothing that is cut off a log is kept, unless it is a finding."""
    patch.setattr(cut_off, "keep", lambda *_: None)


def leave_a_packed_file_unflushed(patch: Patch) -> None:
    """The table and the heads of a packed file are only in the cache when the plain file goes."""
    real = PackWriter.finish

    def finish(self: PackWriter, files: Any) -> int:
        files.flush = lambda _path: None  # each request has its own view of the files
        return real(self, files)

    patch.setattr(PackWriter, "finish", finish)


def remove_a_segment_before_its_pack_has_a_name(patch: Patch) -> None:
    """The folder is not flushed between the packed file's renaming and the plain file's removal.

    A start would mend that from the temporary file, so it does not either.
    """
    patch.setattr(forms, "_adopt", lambda *_: False)

    def remove_replaced(files: Any, path: str) -> None:
        durable_file.remove(files, path)
        durable_file.flush_folder(files, file_names.parent(path))

    patch.setattr(durable_file, "remove_replaced", remove_replaced)


def pack_a_deleted_segment(patch: Patch) -> None:
    """Packing goes on although retention deletes the segment."""
    patch.setattr(Packer, "on_deleting", lambda *_: None)


def pack_what_is_not_committed(patch: Patch) -> None:
    """Every sealed segment is packed."""
    real = Packer.start
    patch.setattr(Packer, "start", lambda self, _high_watermark, *more: real(self, 1 << 62, *more))


def trust_a_packed_file(patch: Patch) -> None:
    """A packed file is not read back."""
    patch.setattr(forms, "PackedFile", type("Trusted", (forms.PackedFile,), {"blocks": lambda *_: []}))


def exchange_without_a_rest(patch: Patch) -> None:
    """A packed file replaces its segment as soon as the card has confirmed its flush."""
    patch.setattr("simulation.run.PACK_RESTS", (0,))


CRASHES_IN_PACKING = Profile(about="nodes crash as they pack", weights={"crash_in_packing": 1}, segment_sizes=("2KiB",))
SLOW_ENCODERS = Profile(about="segments expire while they are packed", weights={"slow_encoder": 1}, ages=True)
DEPOSED = Profile(about="leaders die and hang", weights={"kill_leader": 5, "freeze": 6, "restart": 3})
MISTAKES: list[tuple[Callable[[Patch], None], str | Profile, int]] = [
    (forget_votes, "process", 0),
    (vote_for_anyone, DEPOSED, 0),
    (commit_without_majority, "process", 0),
    (commit_without_the_slowest, "mixed", 0),
    (count_before_the_epoch, "mixed", 0),
    (commit_past_what_matched, "process", 0),
    (join_too_early, "mixed", 0),
    (truncate_what_is_committed, "mixed", 0),
    (serve_what_is_not_committed, "calm", 0),
    (acknowledge_before_commit, "calm", 0),
    (acknowledge_before_fsync, "disk", 0),
    (forget_sequences, "network", 0),
    (lead_whoever_is_back_last, "dark", 1),
    (wait_for_nobody, "dark", 199),
    (elect_who_is_out_of_sync, "dark", 28),
    (refuse_without_confirmation, "network", 8),
    (forget_where_logs_ended, "network", 0),
    (count_age_by_wall_clocks, "clocks", 0),
    (tell_the_log_start_with_records_only, "clocks", 0),
    (take_torn_writes_for_damage, "dark", 0),
    (take_torn_writes_for_damage, "disk", 28),
    (write_now_without_writing, "dark", 0),
    (commit_alone_despite_followers, "dark", 0),
    (count_an_interrupted_send_as_unsent, "calm", 0),
    (take_any_push_for_the_next, "network", 0),
    (move_the_target_with_each_answer, "steady", 0),
    (trust_a_restarted_replica, "lying", 0),
    (elect_without_comparing, "lying", 16),
    (take_a_lost_log_for_empty, Profile(about="folders are lost", weights={"lose_folder": 1}), 0),
    (list_a_log_before_it_has_files, "empty", 0),
    (leave_a_new_folder_unflushed, "empty", 0),
    (take_a_read_error_for_a_torn_write, "bad-blocks", 0),
    (keep_no_tail, "dark", 0),
    (leave_a_packed_file_unflushed, "packs", 0),
    (remove_a_segment_before_its_pack_has_a_name, CRASHES_IN_PACKING, 3),
    (pack_a_deleted_segment, SLOW_ENCODERS, 0),
    (pack_what_is_not_committed, "network", 3),
    (trust_a_packed_file, "packs", 0),
    (exchange_without_a_rest, "cards", 0),
]
"""Each with a profile that meets it, and the seed to begin with: one that noticed when it was looked for."""
SEEDS = 40
SLIPS = ("AttributeError", "TypeError", "NameError")
"""What a mistake says that no longer fits the code: it would be noticed whatever it does."""


@pytest.mark.soak
@pytest.mark.parametrize(("mistake", "profile", "first"), MISTAKES, ids=lambda each: getattr(each, "__name__", each))
def test_a_mistake_is_noticed(
    monkeypatch: Patch, mistake: Callable[[Patch], None], profile: str | Profile, first: int
) -> None:
    mistake(monkeypatch)
    for seed in range(first, first + SEEDS):
        problems = simulate(seed, profile, nodes=3, queues=False).problems
        assert not any(slip in problem for problem in problems for slip in SLIPS), problems
        if problems:
            return
    pytest.fail(f"nobody noticed in {SEEDS} seeds: {mistake.__doc__}")


@pytest.mark.soak
@pytest.mark.parametrize("mistake", [forget_sequences_of_a_turn, count_a_turn_as_written])
def test_a_mistake_in_a_turn_of_many_batches_is_noticed(monkeypatch: Patch, mistake: Callable[[Patch], None]) -> None:
    monkeypatch.setattr("simulation.run.FLEET_SHARE", 1.0)
    test_a_mistake_is_noticed(monkeypatch, mistake, "network", 0)


@pytest.mark.soak
def test_mistakes_are_noticed_where_all_topics_take_the_fast_path(monkeypatch: Patch) -> None:
    real = Simulation._make_topic
    monkeypatch.setattr(
        Simulation, "_make_topic", lambda self, name, **more: real(self, name, **more | {"fsync": "never"})
    )
    monkeypatch.setattr("zbroker.testing.simulator.cluster.WRITES_NOW", 1.0)
    assert not simulate(0, "network", nodes=3, queues=False).problems
    for mistake in (commit_without_the_slowest, acknowledge_before_commit, forget_sequences):
        with monkeypatch.context() as patch:
            test_a_mistake_is_noticed(patch, mistake, "network", 0)


@pytest.mark.soak
def test_a_folder_that_is_an_older_copy_and_is_believed_is_noticed(monkeypatch: Patch) -> None:
    """Nobody looks which history a disk continues, or compares logs after a restart, which would protect them too."""
    trust_a_restarted_replica(monkeypatch)
    monkeypatch.setattr(Election, "_may_support", lambda *_: True)
    monkeypatch.setattr(rollback_protection, "continues", lambda _tokens, _known: True)
    for module in (mesh_module, node_identity):
        monkeypatch.setattr(module, "is_rolled_back", lambda _tokens, _known: False)
    weights = {**PROCESS, "put_back": 20, "isolate": 2, "power_loss": 2}
    profile = Profile(about="folders are put back from copies", weights=weights)
    for seed in range(6, 6 + SEEDS):
        if simulate(seed, profile, queues=False).problems:
            return
    pytest.fail(f"nobody noticed in {SEEDS} seeds")


def test_sequences_that_are_overlooked_within_a_turn_are_noticed(monkeypatch: Patch) -> None:
    """A simulated producer rarely repeats a batch within one turn: this one is noticed by script."""
    overlook_sequences_within_a_turn(monkeypatch)
    with pytest.raises(AssertionError):
        test_turns.test_sequences_count_within_a_turn()


@pytest.mark.slow
def test_sequences_that_are_not_forgotten_are_noticed(monkeypatch: Patch) -> None:
    """The simulation rarely meets this one: it is noticed by script."""
    keep_sequences_of_what_was_cut(monkeypatch)
    scenario = Scenario()
    again = cut_off_with_a_record(scenario)
    assert getattr(again, "duplicate", True), again
    assert scenario.values().count(b"once") == 0


def vote_twice_around_a_restart() -> Scenario:
    """Whoever leads the metadata is voted for; then a voter starts anew, and another asks in the same epoch."""
    scenario = Scenario()
    chosen = scenario.controller
    assert chosen is not None
    epoch = chosen.broker.quorum.replica.epoch
    voter, other = (each for each in scenario.cluster.up if each is not chosen)
    scenario.cluster.network.cut(chosen.name, voter.name)
    scenario.cluster.network.cut(voter.name, chosen.name)
    voter.kill()
    voter.start()
    quorum = voter.broker.quorum
    scenario.cluster.run_until(
        lambda: quorum.voter.election is not None and other.name in quorum.voter_set.disk_ids, 10, "it can be asked"
    )
    assert quorum.voter.election is not None
    assert quorum.voter.election.epoch == epoch
    quorum.voter.election.restart_check = None  # as when its wait for the other voters has ended
    asked = VoteRequest(epoch=epoch, last_epoch=epoch, log_end=1_000_000, leadership_transfer=True)
    quorum.voter.on_vote_request(other.name, asked, scenario.cluster.timeline.now)
    scenario.cluster.run(0.2)
    return scenario


@pytest.mark.slow
def test_a_voter_that_starts_anew_does_not_vote_again() -> None:
    """The simulation meets this one too rarely to find it: a stale request has to come just then."""
    scenario = vote_twice_around_a_restart()
    assert scenario.invariants.checks["election-safety vote states"] > 0


@pytest.mark.slow
def test_votes_that_are_forgotten_at_the_start_are_noticed(monkeypatch: Patch) -> None:
    forget_votes_at_start(monkeypatch)
    with pytest.raises(InvariantViolated, match=r"election-safety: n. voted for n. in epoch"):
        vote_twice_around_a_restart()


def restart_the_only_replica_at_once() -> None:
    """The leader is back before the controller has missed it."""
    scenario = Scenario(replicas=1)
    scenario.takes()
    leader = scenario.leader
    leader.lose_power()
    leader.start()
    scenario.cluster.run(3)
    scenario.takes()
    scenario.heal()


def write_while_a_join_is_unconfirmed() -> None:
    """The controller adds a follower to the ISR, and the leader hears from neither of them any more."""
    scenario = Scenario(replicas=2, min_insync=1, session_timeout=3000)
    cluster = scenario.cluster
    controller = scenario.controller
    move(scenario, [name for name in cluster.names if name != controller.name])
    leader = scenario.leader
    (follower,) = scenario.followers
    follower.kill()
    cluster.run_until(lambda: scenario.in_sync(leader.name), 30, "the leader is alone")
    scenario.takes()
    follower.start()
    partition = leader.broker.replica_manager.find(scenario.topic_id, 0)
    cluster.run_until(lambda: partition.leader.proposed is not None, 20, "the join is proposed")
    cluster.network.cut(controller.name, leader.name)
    scenario.cut((leader, follower))
    cluster.run_until(scenario.in_sync, 5, "the follower has joined")
    follower.kill()  # so the controller has no majority to remove it again
    scenario.send()
    follower.start()
    scenario.heal()


def start_with_an_unreadable_end() -> None:
    """A follower's last records are in a bad block."""
    scenario = Scenario()
    for _ in range(3):
        scenario.takes()
    follower = scenario.followers[0]
    folder = follower.broker.replica_manager.find(scenario.topic_id, 0).log.folder
    follower.kill()
    path = file_names.path(folder, 0, file_names.LOG)
    follower.disk.make_unreadable(path, used_size(follower.disk, path) - 1, 1)
    follower.disk_logs.of(folder).is_suspect = True
    follower.start()
    scenario.cluster.run(read_retries.RECOVERY_TRIES + 10)
    scenario.heal()


@pytest.mark.parametrize(
    ("mistake", "script", "rule"),
    [
        (lead_on_after_a_restart, restart_the_only_replica_at_once, "election-safety"),
        (ignore_pending, write_while_a_join_is_unconfirmed, "committed-on-isr"),
        (take_a_read_error_for_a_torn_write, start_with_an_unreadable_end, "bytes-kept"),
    ],
)
@pytest.mark.slow
def test_a_rare_mistake_is_noticed_by_script(
    monkeypatch: Patch, mistake: Callable[[Patch], None], script: Callable[[], None], rule: str
) -> None:
    """Fewer than one seed in twenty meets these mistakes."""
    script()
    mistake(monkeypatch)
    with pytest.raises(InvariantViolated, match=f"^{rule}"):
        script()
