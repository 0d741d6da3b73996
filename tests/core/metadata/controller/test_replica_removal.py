"""Removing a replica begins a new leader epoch."""

from core.metadata.states import apply, nodes, set_isr, set_target, shown, topic

from zbroker.core.metadata.controller import planned_moves, reassignment, topic_alteration
from zbroker.core.metadata.controller.replica_removal import with_new_epochs
from zbroker.core.metadata.records import IsrChanged, ReplicasChanged
from zbroker.protocol.messages import AlterTopic, CancelMoves


def decide(state, records):
    apply(state, with_new_epochs(state, records))


def moving(replicas, target, isr):
    state = nodes("abcd")
    (partition,) = topic(state, replicas)
    set_target(state, replicas + "".join(node for node in target if node not in replicas), target)
    set_isr(state, "a", isr)
    return state, partition, partition.epoch


def test_the_end_of_a_move_begins_one_epoch_whether_the_leader_stays_or_not():
    for target, leader in (("ca", "a"), ("cb", "c")):
        state, partition, epoch = moving("ab", target, "abc")
        decide(state, reassignment.finish_reassignments(state))
        assert (shown(partition), partition.epoch) == ((leader, "".join(sorted(target))), epoch + 1)


def test_a_cancelled_move_begins_an_epoch():
    state, partition, epoch = moving("ab", "ac", "ab")
    decide(state, planned_moves.cancel_moves(state, CancelMoves()))
    assert (partition.replicas, shown(partition), partition.epoch) == ([*"ab"], ("a", "ab"), epoch + 1)


def test_an_added_replica_begins_no_epoch():
    state = nodes("abc")
    topic(state, "ab")
    records = [ReplicasChanged("t", 0, [*"abc"], [*"ac"])]
    assert with_new_epochs(state, records) == records


def with_an_eligible_replica():
    state, partition, _ = moving("abc", "abd", "abc")
    apply(state, topic_alteration.alter_topic(state, AlterTopic(name="t", settings={"min_insync": 2})))
    apply(state, [IsrChanged("t", 0, ["a"], ["b"])])
    return state, partition, partition.epoch


def test_the_new_epoch_keeps_the_eligible_replicas():
    state, partition, epoch = with_an_eligible_replica()
    decide(state, planned_moves.cancel_moves(state, CancelMoves()))
    assert ([*partition.elr], partition.epoch) == (["b"], epoch + 1)


def test_the_new_epoch_does_not_undo_the_end_of_an_eligibility():
    state, partition, epoch = with_an_eligible_replica()
    records = topic_alteration.alter_topic(state, AlterTopic(name="t", settings={"min_insync": 1}))
    decide(state, [*records, ReplicasChanged("t", 0, [*"abc"])])
    assert (partition.elr, partition.epoch) == ({}, epoch + 1)
