"""Transactions under faults that come at the worst moment, by script. `TransactionObserver` checks every step."""

from __future__ import annotations

from unittest.mock import patch

import pytest
from simulation.run import simulate
from simulation.transaction_apps import CoreApp
from simulation.transaction_invariants import Consumed
from simulation.transaction_scenario import TransactionScenario
from support.seeds import seeds

from zbroker.errors import InvalidTransactionState, NotReady, ProducerFenced, TransactionAborted
from zbroker.protocol import messages
from zbroker.protocol.peer_messages import CoordinatorAnswer, WriteMarkers
from zbroker.shared.topics import TRANSACTIONS_TOPIC
from zbroker.testing.simulator.clients import SimulatedConsumer

# Reading ---


@pytest.mark.slow
def test_readers_get_what_is_committed_from_every_offset_and_by_push() -> None:
    scene = TransactionScenario(segment_size="1KiB")
    SimulatedConsumer("subscriber", scene.cluster, scene.history, ("t",))
    slow, quick = scene.app(), scene.app(transactional_id="quick")
    scene.write(quick, scene.far)
    scene.next(quick, commit=False)
    scene.write(slow, scene.far)
    for commit in (True, False, True):
        scene.write(quick, scene.far)
        scene.plain(b"plain")
        scene.next(quick, commit=commit)
    assert scene.read() == []
    assert len(scene.read(isolation="uncommitted")) == 8
    assert scene.call(messages.ListOffsets(**scene.far._asdict())).offset == scene.end() == 12
    scene.next(slow, commit=True)
    scene.settle()

    def value(app, transaction: int) -> bytes:
        return app.transactions[transaction].values[0]

    shown = [value(slow, 0), value(quick, 1), b"plain", b"plain", value(quick, 3), b"plain"]
    assert scene.read() == shown
    assert scene.call(messages.ListOffsets(**scene.far._asdict(), at="time", timestamp=0)).offset == 2
    for offset in range(scene.end()):
        assert scene.read(offset=offset, max_bytes=1) == scene.read(offset=offset)
    assert [value for poll in scene.history.polls for _, value in poll.records] == shown


@pytest.mark.slow
def test_an_open_transaction_holds_readers_back_after_a_restart() -> None:
    scene = TransactionScenario()
    app = scene.app()
    scene.write(app)
    scene.plain(b"plain")
    for machine in scene.cluster.up:
        machine.stop()
    scene.cluster.run_until(lambda: not scene.cluster.up, 20, "all have stopped")
    scene.cluster.form()
    assert scene.read() == []
    scene.next(app, commit=False)
    scene.settle()
    assert scene.read() == [b"plain"]


@pytest.mark.slow
def test_compaction_lets_no_aborted_record_replace_a_committed_one() -> None:
    scene = TransactionScenario(cleanup="compact", segment_size="1KiB", min_dirty=1)
    app = scene.app()
    for commit in (True, True, False):
        scene.write(app, scene.far, key=b"k")
        scene.next(app, commit=commit)
    for number in range(2):
        scene.plain(b"." * 800, key=b"%d" % number)
    log = scene.leader.broker.replica_manager.find(scene.topic_id, 0).log
    scene.cluster.run_until(lambda: log.cleaner.state.first_dirty_offset >= 6, 10, "it is compacted")
    assert scene.read()[:-2] == app.transactions[1].values


@pytest.mark.slow
def test_nothing_expires_before_it_can_be_read() -> None:
    scene = TransactionScenario(retention="1s", segment_age="1s")
    scene.observer.aging.add("t")
    app = scene.app()
    scene.write(app, scene.far)
    scene.cluster.run(5.0)
    scene.next(app, commit=True)
    scene.settle()
    assert scene.read() == app.transactions[0].values


# Late messages ---


@pytest.mark.slow
def test_a_batch_behind_its_marker_opens_nothing() -> None:
    scene = TransactionScenario()
    app = scene.app(keeps_epoch=True)
    scene.write(app)
    late = app.batch(scene.far, scene.records(app))
    app.do(app.end(commit=False))
    scene.cluster.run(0.1)
    answer = app.submit(*late)
    scene.settle()
    assert isinstance(answer[0], InvalidTransactionState)


@pytest.mark.slow
def test_a_marker_that_overtakes_the_coordinators_answer_voids_it() -> None:
    scene = TransactionScenario()
    app = scene.app(keeps_epoch=True)
    app.do(app.add([scene.far]))
    release = scene.hold(CoordinatorAnswer)
    answer = app.submit(*app.batch(scene.far, scene.records(app)))
    scene.cluster.run(0.1)
    app.do(app.end(commit=False))
    scene.cluster.run(0.1)
    release()
    scene.settle()
    assert isinstance(answer[0], InvalidTransactionState)


@pytest.mark.slow
def test_a_marker_that_overtakes_the_answer_about_an_offset_voids_it() -> None:
    scene = TransactionScenario()
    app = scene.app()
    release = scene.hold(CoordinatorAnswer)
    app.start(app.commit_offsets(Consumed(scene.group, scene.far, 0, 5)))
    scene.cluster.run(0.2)
    assert isinstance(scene.call(app.end_request(commit=False)), messages.EndTransactionReply)
    scene.cluster.run(0.1)
    release()
    scene.settle()
    assert scene.position() == -1


@pytest.mark.slow
def test_a_late_commit_does_not_end_the_next_transaction() -> None:
    scene = TransactionScenario()
    app = scene.app()
    scene.write(app)
    late = app.end_request(commit=True)
    scene.next(app, commit=True)
    scene.write(app)
    scene.call(late)
    scene.cluster.run(0.1)
    scene.next(app, commit=False)
    scene.settle()


@pytest.mark.slow
def test_a_late_copy_of_a_marker_does_not_end_the_next_transaction() -> None:
    scene = TransactionScenario()
    app = scene.app(keeps_epoch=True)
    scene.write(app)
    copies = []
    scene.hold(WriteMarkers, copies.append)  # holds nothing
    scene.next(app, commit=True)
    scene.write(app)
    scene.coordinator.broker.peers.send(scene.leader.name, copies[0])
    scene.cluster.run(0.1)
    scene.next(app, commit=False)
    scene.settle()
    assert scene.read() == app.transactions[0].values[:1]


# Nodes that fail ---


@pytest.mark.slow
def test_a_decision_that_dies_with_its_coordinator_was_told_to_nobody() -> None:
    scene = TransactionScenario()
    app = scene.app(timeout=1.0)
    scene.write(app)
    scene.hold_replication(TRANSACTIONS_TOPIC)
    app.start(app.end(commit=True))
    scene.cluster.run(0.1)
    app.crash()
    scene.coordinator.kill()
    del scene.cluster.network.send
    scene.cluster.run(3.0)
    scene.settle()
    assert app.current.is_committed is False


@pytest.mark.slow
def test_a_coordinator_knows_of_an_unclean_election_in_an_earlier_epoch() -> None:
    scene = TransactionScenario()
    app = scene.app(timeout=3.0)
    scene.write(app)
    app.crash()
    for machine in scene.cluster.up:
        metadata = machine.broker.metadata
        for partition in metadata.topics[metadata.topic_ids[TRANSACTIONS_TOPIC]].partitions:
            partition.lost_from = 0  # all that a later epoch leaves of that election

    def producer_ids() -> set[int]:
        shards = [shard for machine in scene.cluster.up for shard in machine.broker.transactions.shards()]
        return {shard.transactions[scene.id].producer[0] for shard in shards if scene.id in shard.transactions}

    before = producer_ids()
    scene.coordinator.kill()
    scene.cluster.run_until(lambda: producer_ids() - before, 20, "the abort takes an id that no partition has fenced")


@pytest.mark.slow
def test_a_new_coordinator_sends_the_markers_that_are_missing() -> None:
    scene = TransactionScenario()
    app = scene.app()
    scene.write(app)
    scene.consume(app, 0, 5)
    scene.hold(WriteMarkers)
    assert app.do(app.end(commit=True))
    scene.cluster.run(0.1)
    assert (scene.read(scene.near), scene.read(scene.far)) == (app.current.values[1:], [])
    scene.coordinator.lose_power()
    del scene.cluster.network.send
    scene.settle()
    assert (scene.read(scene.far), scene.position()) == (app.current.values[:1], 5)


@pytest.mark.slow
def test_a_marker_that_dies_with_its_leader_is_sent_to_the_next() -> None:
    scene = TransactionScenario()
    app = scene.app()
    scene.write(app)
    scene.hold_replication("t")
    assert app.do(app.end(commit=True))
    scene.cluster.run(0.1)
    leader = scene.leader
    leader.kill()
    del scene.cluster.network.send
    scene.another_leads(leader)
    scene.settle()
    assert scene.read() == app.current.values[:1]


@pytest.mark.slow
def test_a_commit_outlives_a_power_loss_of_all_whatever_fsync_says() -> None:
    scene = TransactionScenario(fsync="never")
    app = scene.app()
    scene.write(app)
    assert app.do(app.end(commit=True))
    for machine in scene.cluster.up:
        machine.lose_power()
    scene.settle(10.0)
    assert scene.read() == app.current.values[:1]


@pytest.mark.slow
def test_a_sweep_spares_a_transaction_whose_coordinator_is_silent() -> None:
    with patch("zbroker.core.broker.requests.transaction_sweep.SWEEP_MS", 200):
        scene = TransactionScenario()
        app = scene.app()
        scene.write(app)
        scene.cluster.run(0.7)
        release = scene.hold(CoordinatorAnswer)
        scene.cluster.run(0.7)
        release()
        scene.next(app, commit=True)
        scene.settle()


# Producers that fail ---


@pytest.mark.slow
def test_a_timeout_ends_what_a_producer_has_left_open() -> None:
    scene = TransactionScenario()
    app = scene.app(timeout=1.0)
    scene.write(app)
    scene.consume(app, 0, 5)
    scene.plain(b"plain")
    scene.settle()
    assert app.do(app.end(commit=True)) is False
    assert isinstance(app.error, TransactionAborted)
    assert (scene.read(), scene.position()) == ([b"plain"], -1)


@pytest.mark.slow
@pytest.mark.parametrize("is_open", [True, False])
def test_a_zombie_neither_commits_nor_fences_its_successor(is_open: bool) -> None:
    scene = TransactionScenario()
    zombie = scene.app()
    if is_open:
        scene.write(zombie)
    successor = scene.app()
    for _ in range(2):
        scene.write(zombie)
        assert zombie.do(zombie.end(commit=True)) is False
        if not zombie.do(zombie.begin()):
            break
    assert isinstance(zombie.error, ProducerFenced)
    scene.write(successor)
    scene.next(successor, commit=True)
    scene.settle()
    assert scene.read() == successor.transactions[0].values[:1]


@pytest.mark.slow
def test_a_commit_whose_answer_is_lost_is_never_called_an_abort() -> None:
    scene = TransactionScenario()
    app = scene.app(CoreApp)
    scene.write(app)
    scene.cluster.run(0.1)
    scene.cluster.network.cut(scene.coordinator.name, app.name)
    told = app.start(app.end(commit=True))
    scene.cluster.run(0.1)
    successor = scene.app()
    scene.write(successor)
    scene.next(successor, commit=False)
    scene.cluster.network.forget_waiting(scene.coordinator.name, app.name)
    scene.cluster.network.mend()
    scene.cluster.run_until(lambda: told, 10, "it is told")
    assert told == [None]
    assert scene.read() == app.current.values[:1]


@pytest.mark.slow
def test_a_commit_waits_for_a_batch_whose_leader_is_out_of_reach() -> None:
    scene = TransactionScenario()
    app = scene.app(CoreApp)
    scene.cluster.network.cut(app.name, scene.leader.name)
    scene.write(app)
    scene.cluster.run(0.3)
    app.start(app.end(commit=True))
    scene.cluster.run(0.3)
    scene.settle()
    scene.cluster.run_until(lambda: app.current.is_committed, 5, "it is committed")


@pytest.mark.slow
@pytest.mark.parametrize("all_nodes", [False, True])
def test_an_open_transaction_commits_after_a_power_loss(all_nodes: bool) -> None:
    scene = TransactionScenario(fsync="never")
    app = scene.app(CoreApp)
    scene.write(app)
    scene.cluster.run(0.3)
    for machine in scene.cluster.up if all_nodes else [scene.leader]:
        machine.lose_power()
    scene.cluster.heal()
    scene.cluster.run(3)
    app.start(app.end(commit=True))
    scene.cluster.run_until(lambda: app.current.is_committed, 20, "it is committed")
    scene.settle()
    assert scene.read() == app.current.values[:1]


# Offsets ---


@pytest.mark.slow
def test_an_offset_counts_with_its_results_and_is_not_told_before() -> None:
    scene = TransactionScenario()
    app = scene.app()
    scene.write(app)
    scene.consume(app, 0, 3)
    assert scene.call(messages.FetchOffsets(group=scene.group)).offsets == []
    scene.next(app, commit=False)
    assert scene.position() == -1
    scene.write(app)
    scene.consume(app, 0, 5)
    release = scene.hold(WriteMarkers)
    assert app.do(app.end(commit=True))
    assert isinstance(scene.position(patience=0.3), NotReady)
    release()
    scene.settle()
    assert scene.position() == 5


# From seeds ---

CHECKS = (
    "atomic aborted", "atomic committed", "atomic unknown", "atomic late copies", "atomic operator's aborts",
    "atomic records", "durable batches", "durable elections", "fenced zombies", "offsets positions", "offsets results",
    "reads batches", "reads compacted", "reads replicas", "reads searches", "retention deletions", "stable held back",
)  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("seed", seeds(2, first=1000))
@pytest.mark.parametrize("profile", ["mixed", "dark"])
@pytest.mark.long_cases("dark-*")
def test_transactions_keep_their_promises_whatever_happens(profile: str, seed: int) -> None:
    result = simulate(seed, profile, transactions=True)
    again = f"PYTHONPATH=tests python -m simulation --transactions --profile {profile} --replay {seed}"
    assert not result.problems, "\n".join([*result.problems, result.place, again])


@pytest.mark.soak
def test_every_check_is_made_and_faults_meet_transactions_in_every_state() -> None:
    """A check that never runs finds nothing, nor does a fault that always misses."""
    states = ("open", "deciding", "committing", "aborting")
    missing = {f"{role} while {state}" for role in ("coordinator", "leader", "group") for state in states}
    missing |= {f"transaction-{check}" for check in CHECKS}
    for seed in range(200):
        result = simulate(seed, ("process", "dark")[seed % 2], transactions=True, queues=False, group=False)
        missing -= {name for name, count in (result.faults | result.checks).items() if count}
        if not missing:
            return
    pytest.fail(f"never: {sorted(missing)}")


# The last epoch ---


@pytest.mark.slow
@pytest.mark.parametrize("commit", [True, False])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_producer_whose_epochs_are_used_up_goes_on_under_a_new_producer_id(commit: bool, fails_over: bool) -> None:
    with patch("zbroker.core.transactions.coordinator.EPOCH_MAX", 1):
        scene = TransactionScenario()
        app = scene.app(CoreApp)
        first_id = app.identity["producer_id"]
        scene.write(app)
        scene.next(app, commit=True)
        scene.write(app)
        assert app.identity == {"producer_id": first_id, "producer_epoch": 1}
        release = scene.hold(WriteMarkers)
        ended = app.start(app.end(commit=commit))
        scene.cluster.run(0.2)
        if fails_over:
            scene.coordinator.kill()
        release()
        scene.cluster.run_until(lambda: ended, 20, "the last epoch's transaction has ended")
        assert ended == [commit]
        assert app.do(app.begin())
        assert app.identity["producer_id"] != first_id
        assert app.identity["producer_epoch"] == 0
        scene.write(app, scene.far)
        scene.next(app, commit=True)
        scene.settle()
        shown = [0, 1, 2] if commit else [0, 2]
        assert scene.read() == [app.transactions[number].values[0] for number in shown]


@pytest.mark.slow
def test_the_holder_of_the_last_epoch_is_fenced_by_its_successor() -> None:
    with patch("zbroker.core.transactions.coordinator.EPOCH_MAX", 1):
        scene = TransactionScenario()
        zombie = scene.app()
        scene.write(zombie)
        scene.next(zombie, commit=True)
        scene.write(zombie)
        successor = scene.app()
        assert successor.identity["producer_id"] != zombie.identity["producer_id"]
        assert not scene.write(zombie)
        assert zombie.do(zombie.end(commit=True)) is False
        assert isinstance(zombie.error, ProducerFenced)
        scene.write(successor)
        scene.next(successor, commit=True)
        scene.settle()
        assert scene.read() == [zombie.transactions[0].values[0], successor.transactions[0].values[0]]
