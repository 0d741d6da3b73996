"""What a gapless producer takes over from its predecessors."""

from types import SimpleNamespace

from zbroker import TopicPartition
from zbroker.client.producer.late_attempts import LateAttempts

TP = TopicPartition("t", 0)


def identity_in(cluster_id, late_attempts):
    identity = SimpleNamespace(producer_id=-1, producer_epoch=0)
    late_attempts.pass_on(identity, cluster_id)
    return identity.producer_id, identity.producer_epoch


def after_a_refusal(*, maybe_appended):
    late_attempts = LateAttempts()
    identity_in("a", late_attempts)
    late_attempts.add(TP, 7, [SimpleNamespace(epoch=0, sequence=5, maybe_appended=maybe_appended)])
    return late_attempts


def test_each_successor_has_the_same_id_and_an_unused_epoch_until_the_batches_are_fenced():
    late_attempts = after_a_refusal(maybe_appended=True)
    late_attempts.note_epoch(2)
    assert identity_in("a", late_attempts) == (7, 3)
    assert identity_in("a", late_attempts) == (7, 4)
    late_attempts.forget_all(TP)
    assert identity_in("a", late_attempts) == (-1, 0)


def test_a_successor_gets_a_new_id_if_all_attempts_were_answered():
    assert identity_in("a", after_a_refusal(maybe_appended=False)) == (-1, 0)


def test_an_id_is_not_used_in_another_cluster():
    late_attempts = after_a_refusal(maybe_appended=True)
    assert identity_in("b", late_attempts) == (-1, 0)
    assert late_attempts.first(TP) is None
