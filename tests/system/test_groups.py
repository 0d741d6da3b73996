"""Groups in a whole cluster by script: coordinators that are killed, cut off and deposed; members that freeze.

Beside each promise stands the mistake that breaks it, made in the running core.
"""

from __future__ import annotations

from typing import Any

import pytest
from simulation.group_invariants import find_state_differences
from simulation.invariants import Invariants, InvariantViolated
from simulation.scenario import Scenario

from zbroker.client.consumer.subscription import SubscriptionState
from zbroker.core.broker.coordinator.replicated_state import ReplicatedState
from zbroker.core.groups import offsets, rebalance
from zbroker.core.groups.records import TOPIC, partition_of
from zbroker.errors import ZBrokerError
from zbroker.protocol.messages import (
    DeleteTopic,
    DrainNode,
    FetchOffsets,
    FetchOffsetsReply,
    FindCoordinator,
    FindCoordinatorReply,
    TopicPartitions,
)
from zbroker.testing.simulator.clients import SimulatedAdmin
from zbroker.testing.simulator.cluster import Machine, SimulatedCluster
from zbroker.testing.simulator.group_members import GroupDeliveries, SimulatedMember
from zbroker.testing.simulator.timeline import MS, SECOND

pytestmark = pytest.mark.slow  # the same decisions on every Python

SESSION = 2.0


class Groups:
    """A cluster of three with a topic `t`, records in each partition, and a group `readers`."""

    def __init__(self, seed: int = 1, partitions: int = 4, **settings: Any) -> None:
        self.scenario = Scenario(seed, partitions=partitions)
        self.cluster, self.invariants = self.scenario.cluster, self.scenario.invariants
        self.partitions = partitions
        self.readership = GroupDeliveries()
        self.invariants.groups.on_commit = lambda _, *at: self.readership.check_commit(*at)
        found: list[Any] = []
        self.scenario.admin.request(FindCoordinator(group="readers"), found.append)
        self.cluster.run_until(lambda: found, 10, "a coordinator")
        assert isinstance(found[0], FindCoordinatorReply)
        self.cluster.run_until(self.is_whole, 20, "all replicas of the internal topic")
        self.producer = self.scenario.producer()
        self.producer.topics = {"t": partitions}

    def is_whole(self) -> bool:
        """Whether the internal topic has all its replicas in sync."""
        topic = self.invariants.metadata.topic_by_name(TOPIC)
        return topic is not None and all(len(each.isr) == 3 and each.leader is not None for each in topic.partitions)

    def join(self, name: str, **fields: Any) -> SimulatedMember:
        """A member more."""
        fields.setdefault("session", SESSION)
        return SimulatedMember(name, self.cluster, self.readership, ("t",), **fields)

    @property
    def coordinator(self) -> Machine:
        """Who coordinates, as the newest metadata have it."""
        topic = self.invariants.metadata.topic_by_name(TOPIC)
        assert topic is not None
        leader = topic.partitions[partition_of("readers", len(topic.partitions))].leader
        assert leader is not None
        return self.cluster.machines[leader]

    def share(self, *members: SimulatedMember, seconds: float = 10.0) -> None:
        """Waits until these have everything, in even shares."""

        def shared() -> bool:
            held = sorted(place.partition for each in members for place in each.owned_topic_ids)
            sizes = [len(each.owned_topic_ids) for each in members]
            return held == list(range(self.partitions)) and max(sizes) - min(sizes) <= 1

        self.cluster.run_until(
            shared, seconds, f"even shares, not {[sorted(each.owned_topic_ids) for each in members]}"
        )

    def drain(self, seconds: float = 20.0) -> None:
        """Everything that was produced is handed out and committed; every node has the same state."""
        self.producer.sending = False
        self.cluster.run_until(lambda: self.producer.is_idle, seconds, "every outcome is known")
        promised = self.invariants.groups.promised

        def done() -> bool:
            topic_id = self.scenario.topic_id
            for number in range(self.partitions):
                ends = [
                    partition.high_watermark
                    for machine in self.cluster.up
                    if (partition := machine.broker.replica_manager.find(topic_id, number)) and partition.serves
                ]
                if not ends or self.readership.not_delivered(topic_id, number, 0, ends[0]):
                    return False
                if ends[0] and promised.get(("readers", topic_id, number), -1) < ends[0]:
                    return False
            return True

        self.cluster.run_until(done, seconds, "everything is handed out and committed")
        self.cluster.run_until(lambda: not find_state_differences(self.cluster), seconds, "equal states")


# Commits whose answers are lost ---


def a_commit_whose_answer_is_lost() -> Groups:
    """It is carried out; its member is out by the time that it can ask again, and another has gone on."""
    groups = Groups(seed=2)  # not every seed gets there; the mutation below shows that this seed does
    network, checks = groups.cluster.network, groups.invariants.groups.checks
    first = groups.join("m1", commits=1.0)  # the application commits, at each of its calls
    groups.share(first)
    groups.cluster.run(0.5)  # where its partitions begin is committed
    node, before = groups.coordinator.name, checks["group-safety refusals"]
    network.cut(node, first.name)
    groups.cluster.run_until(lambda: checks["group-safety refusals"] > before, 5, "a commit is answered")
    network.cut(first.name, node)
    second = groups.join("m2")
    groups.share(second, seconds=5 * SESSION)
    groups.cluster.run(1.0)
    network.mend()
    groups.cluster.run_until(lambda: first.errors, 10, "the first member knows that it is out")
    groups.cluster.run(2.0)
    return groups


def test_a_commit_that_was_carried_out_is_not_refused_when_its_member_is_out() -> None:
    groups = a_commit_whose_answer_is_lost()
    groups.drain()


def test_a_refused_commit_that_stands_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(_group: Any, _request: Any, _catalog: Any, fenced: ZBrokerError) -> Any:
        """Whoever is no member has committed nothing."""
        raise fenced

    monkeypatch.setattr(offsets, "_refuse_unless_repeated", refuse)
    with pytest.raises(InvariantViolated, match=r"group-safety: commit \d+ of \w+ was refused by n\d"):
        a_commit_whose_answer_is_lost()


# Fail-over ---


def test_a_killed_coordinator_is_replaced_and_nobody_loses_a_partition() -> None:
    groups = Groups()
    first, second = groups.join("m1"), groups.join("m2")
    groups.share(first, second)
    held = {each.name: dict(each.owned_topic_ids) for each in (first, second)}
    groups.cluster.run(1.0)
    groups.coordinator.kill()
    groups.cluster.run(SESSION * 2)
    assert {each.name: dict(each.owned_topic_ids) for each in (first, second)} == held
    assert not first.errors
    assert not second.errors
    groups.cluster.heal()
    groups.cluster.run_until(groups.is_whole, 20, "all replicas")
    groups.drain()


def test_a_partition_that_changes_hands_has_one_owner_through_a_fail_over() -> None:
    """Kafka gave such a partition to two members when the coordinator changed meanwhile (its commit cf90382fb92)."""
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    first.freeze()  # it is asked for half of what it has, and does not hear it
    second = groups.join("m2")
    groups.cluster.run(0.4)
    groups.coordinator.kill()
    groups.cluster.run(0.6)
    assert not second.owned_topic_ids, "nobody has released anything"
    first.thaw()
    groups.share(first, second)
    groups.cluster.heal()
    groups.drain()


def test_partitions_have_one_owner_while_members_come_and_coordinators_go() -> None:
    """The same with members that come while coordinators go, again and again."""
    groups = Groups(seed=3, partitions=6)
    members = [groups.join("m0")]
    groups.share(*members)
    for number in range(1, 4):
        members.append(groups.join(f"m{number}"))
        groups.cluster.run(0.15 * number)
        victim = groups.coordinator
        victim.kill()
        groups.cluster.run(1.0)
        victim.start()
        groups.scenario.serves(victim)
    groups.share(*members, seconds=20.0)
    groups.drain()


def test_a_coordinator_that_is_cut_off_with_a_member_keeps_it_alive_no_longer() -> None:
    """It cannot know that it is one still, so it answers nobody; others get what the member had."""
    groups, first, second = cut_off_with_a_member()
    groups.share(second, seconds=15.0)
    groups.cluster.run(SESSION)
    groups.cluster.heal()
    groups.share(first, second, seconds=20.0)
    groups.drain()


def cut_off_with_a_member() -> tuple[Groups, SimulatedMember, SimulatedMember]:
    """The coordinator, and one of two members with it, is on the other side from everybody else.

    Nothing makes it append there: the member has nothing to commit, and the other's session is long. So there is
    nothing uncommitted that answers would wait for.
    """
    groups = Groups()
    first = groups.join("m1", commits=0.0)
    second = groups.join("m2", session=60.0, commits=0.0)
    groups.share(first, second)
    groups.drain()
    groups.cluster.isolate(groups.coordinator.name, first.name)
    groups.producer = groups.scenario.producer("late")
    groups.producer.topics = {"t": groups.partitions}
    return groups, first, second


def test_a_coordinator_that_does_not_confirm_its_leadership_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    def respond(self: ReplicatedState) -> None:
        while self._delayed and self._leader is not None and self._delayed[0].end <= self._leader.high_watermark:
            answer = self._delayed.popleft()
            self._respond(answer.requester, answer.response)

    monkeypatch.setattr(ReplicatedState, "_respond_committed", respond)
    groups, _, _ = cut_off_with_a_member()
    with pytest.raises(InvariantViolated, match="group-safety: "):
        groups.cluster.run(SESSION * 5)


def test_answers_before_the_commit_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    """A deposed coordinator that answers with what only its own log has."""

    def respond(self: ReplicatedState) -> None:
        while self._delayed:
            answer = self._delayed.popleft()
            self._respond(answer.requester, answer.response)

    monkeypatch.setattr(ReplicatedState, "_respond_committed", respond)
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    groups.cluster.run(1.0)
    first.freeze()
    groups.cluster.run(0.7)
    groups.cluster.isolate(groups.coordinator.name, first.name)
    first.thaw()  # it reads what there is, and commits: that is answered, and lost
    groups.cluster.run(SESSION)
    first.crash()
    groups.cluster.heal()
    groups.join("m2")  # it asks where the group is
    with pytest.raises(InvariantViolated, match="group-safety: "):
        groups.cluster.run(SESSION * 5)


@pytest.mark.parametrize("pace", [1.0, 1.25])
def test_giving_before_the_release_is_noticed(monkeypatch: pytest.MonkeyPatch, pace: float) -> None:
    """A fast clock excuses nothing before it has ended a session."""
    real = rebalance.reconcile

    def reconcile(group: Any, target: Any, member: Any) -> Any:
        owners, group.owners = group.owners, {}
        try:
            return real(group, target, member)
        finally:
            group.owners = owners

    monkeypatch.setattr(rebalance, "reconcile", reconcile)
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    groups.coordinator.set_clock_rate(pace)
    groups.join("m2")
    with pytest.raises(InvariantViolated, match="group-safety: "):
        groups.cluster.run(3.0)


# Members that freeze ---


def test_a_frozen_member_hands_out_nothing_once_its_session_is_over() -> None:
    groups = Groups()
    first, second = groups.join("m1"), groups.join("m2")
    groups.share(first, second)
    first.freeze()
    groups.share(second, seconds=SESSION + 5.0)
    first.thaw()  # its first call asks for records at once
    groups.share(first, second)
    assert [error.code for error in first.errors] == ["member_fenced"]
    groups.drain()


def test_a_member_that_ignores_the_end_of_its_session_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(SubscriptionState, "must_wait", lambda self, _now: bool(self.events))
    groups = Groups()
    first, second = groups.join("m1"), groups.join("m2", pace=(5 * MS, 10 * MS))
    groups.share(first, second)
    groups.cluster.run(0.5)

    def freeze_again_and_again() -> None:
        for _ in range(20):
            first.freeze()
            groups.share(second, seconds=SESSION + 5.0)
            first.thaw()
            groups.share(first, second)

    with pytest.raises(InvariantViolated, match="group-safety: "):
        freeze_again_and_again()


def test_handing_out_the_rest_of_a_batch_whose_partition_was_given_up_is_noticed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """What is left of a batch in hand was once handed out without another look."""

    def hold_rest(self: SubscriptionState, _now: float, *, iterate: bool = False) -> Any:
        return self.batch if self.batch is not None and self.batch.records_left else None

    monkeypatch.setattr(SubscriptionState, "rest_in_hand", hold_rest)
    groups = Groups()
    members = [groups.join("m0", commits=0.0)]
    groups.share(*members)

    def come_and_go() -> None:
        for number in range(1, 100):  # it is chance in which round a member has a rest in hand
            members.append(groups.join(f"m{number}", commits=0.0))
            groups.share(*members)
            members.pop(0).leave()
            groups.share(*members)

    with pytest.raises(InvariantViolated, match="given up"):
        come_and_go()


def test_a_member_that_leaves_with_records_in_hand_does_not_commit_them() -> None:
    groups = Groups()
    for number in range(6):
        member = groups.join(f"m{number}")
        groups.share(member)
        groups.cluster.run_until(lambda member=member: member.subscription.in_hand, 10, "records in hand")
        member.leave()
        groups.cluster.run_until(lambda member=member: member.stopped, 10, "its end")  # type: ignore[misc]
    groups.join("last")
    groups.drain()


def test_committing_what_is_in_hand_when_a_member_leaves_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    real = SimulatedMember.leave

    def leave(self: SimulatedMember, seconds: float = 2.0) -> None:
        self.subscription.next_call()  # as if closing were a call
        real(self, seconds)

    monkeypatch.setattr(SimulatedMember, "leave", leave)
    with pytest.raises(InvariantViolated, match="processed is only"):
        test_a_member_that_leaves_with_records_in_hand_does_not_commit_them()


def test_a_member_gives_up_its_partitions_before_it_says_that_it_leaves() -> None:
    """Nobody answers it any more, and so it still names what is another's by now."""
    groups = Groups()
    first, second = groups.join("m1", session=20.0), groups.join("m2")
    groups.share(first, second)
    first.leave(seconds=15.0)
    timeline, network = groups.cluster.timeline, groups.cluster.network
    until = timeline.now + 5 * SECOND
    while first.coordinator.membership.state != "leaving":  # which takes no longer than an answer
        assert timeline.step(until), "it does not say its last words"
    for name in groups.cluster.machines:
        network.cut(name, "m1")
    groups.share(second, seconds=10.0)
    assert first.coordinator.membership.state == "leaving"
    assert first.coordinator.membership.owned
    assert not first.coordinator.subscription.assignment()
    assert not any(first.may_deliver(*each) for each in first.coordinator.membership.owned.items())
    groups.drain()


def test_a_coordinator_whose_clock_is_fast_ends_a_session_that_the_member_still_counts() -> None:
    """Neither can know it: the member's commits are refused, and that is all that was promised."""
    groups = Groups()
    first, second = groups.join("m1"), groups.join("m2")
    groups.share(first, second)
    first.freeze()
    coordinator, since = groups.coordinator, groups.cluster.timeline.now
    coordinator.set_clock_rate(2.0)
    groups.share(second, seconds=SESSION)
    groups.cluster.run(0.2)  # and reads
    assert first.now < first.coordinator.membership.session_deadline
    assert first.may_be_fenced
    assert not second.may_be_fenced
    coordinator.set_clock_rate(1.0)
    assert coordinator.elapsed(since) == 2 * (groups.cluster.timeline.now - since)
    first.thaw()
    assert [error.code for error in first.errors] == []
    groups.share(first, second)
    assert [error.code for error in first.errors] == ["member_fenced"]
    assert not first.may_be_fenced
    groups.drain()


# State that is rebuilt ---


def test_committed_offsets_do_not_expire_early_after_a_change_of_coordinator(monkeypatch) -> None:
    """In Kafka they did, as a new coordinator counted their age wrongly (its commit 44be5d2221c)."""
    monkeypatch.setattr("zbroker.core.groups.coordinator.NEARLY_FULL", 0)
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    groups.cluster.run(2.0)
    first.leave()
    groups.cluster.run(2.0)
    promised = dict(groups.invariants.groups.promised)
    assert promised
    groups.producer.sending = False
    for _ in range(3):
        victim = groups.coordinator
        victim.kill()
        groups.cluster.run(2.0)
        victim.start()
        groups.scenario.serves(victim)
        for machine in groups.cluster.up:
            machine.wall_offset += 6 * 86_400_000 // 3  # six days in all
        groups.cluster.run(61.0)
    groups.producer.sending = True
    second = groups.join("m2")
    groups.share(second)
    groups.drain()
    assert not second.errors, "it went on where the group was"
    assert groups.invariants.groups.checks["group-safety positions"] > 0


def test_positions_go_with_their_topic_whoever_names_it_still() -> None:
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    groups.cluster.run(1.0)
    groups.drain()
    asked = FetchOffsets(
        group="readers",
        partitions=[TopicPartitions(topic="t", topic_id=groups.scenario.topic_id, partitions=list(range(4)))],
    )

    def committed() -> list[int]:
        found: list[Any] = []
        groups.scenario.admin.request(asked, found.append, node=groups.coordinator.name)
        groups.cluster.run_until(lambda: found, 5, "positions")
        assert isinstance(found[0], FetchOffsetsReply)
        return [each.offset for each in found[0].offsets]

    assert min(committed()) >= 0
    assert max(committed()) > 0
    found: list[Any] = []
    groups.scenario.admin.request(DeleteTopic(name="t", request_id="1"), found.append)
    groups.cluster.run_until(lambda: found, 10, "the topic is deleted")
    groups.cluster.run(1.0)
    assert committed() == [-1] * 4


def test_positions_that_go_while_their_topic_stands_are_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    groups.cluster.run(1.0)
    groups.drain()
    real = offsets.fetch
    monkeypatch.setattr(offsets, "fetch", lambda group, wanted, catalog: real(None, wanted, catalog))
    asked = FetchOffsets(
        group="readers", partitions=[TopicPartitions(topic="t", topic_id=groups.scenario.topic_id, partitions=[0])]
    )
    groups.scenario.admin.request(asked, lambda _reply: None, node=groups.coordinator.name)
    with pytest.raises(InvariantViolated, match=r"group-safety: n. says that group readers is at -1"):
        groups.cluster.run(1.0)


def a_member_that_only_a_deposed_coordinator_knows() -> Groups:
    """It joins a coordinator that is cut off, and is gone before anybody else hears of it."""
    groups = Groups()
    first = groups.join("m1")
    groups.share(first)
    old = groups.coordinator
    groups.cluster.isolate(old.name, first.name)
    second = groups.join("m2")
    groups.cluster.run(0.8)
    second.crash()
    groups.cluster.run(0.7)
    groups.cluster.heal()
    groups.scenario.admin.call(DrainNode(node=old.name))  # else it would coordinate again, and end the member's session
    groups.share(first, seconds=20.0)
    return groups


def test_a_deposed_coordinator_forgets_what_was_not_committed() -> None:
    a_member_that_only_a_deposed_coordinator_knows().drain()


def test_a_deposed_coordinator_that_keeps_uncommitted_state_is_noticed(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ReplicatedState, "_reset", lambda _self: None)
    groups = a_member_that_only_a_deposed_coordinator_knows()
    with pytest.raises(AssertionError, match="equal states"):
        groups.drain(10.0)


# The internal topic ---


def test_the_internal_topic_gains_replicas_as_nodes_join() -> None:
    invariants = Invariants()
    cluster = SimulatedCluster(5, 4, observer=invariants)
    cluster.form()
    for name in ("n2", "n3", "n4"):
        cluster.machines[name].stop()
    cluster.run_until(lambda: len(cluster.up) == 1, 10, "one is left")
    cluster.machines["n2"].start()  # with n1 a majority of the voters
    admin = SimulatedAdmin("admin", cluster)
    found: list[Any] = []
    cluster.run_until(lambda: len(cluster.serving) == 2, 20, "two serve")
    admin.request(FindCoordinator(group="g"), found.append)
    cluster.run_until(lambda: found, 30, "a coordinator")

    def settings() -> tuple[int, int, set[int]]:
        topic = invariants.metadata.topic_by_name(TOPIC)
        assert topic is not None
        in_sync = {len(each.isr) for each in topic.partitions}
        return topic.settings.replicas, topic.settings.min_insync, in_sync

    cluster.run_until(lambda: settings() == (2, 2, {2}), 20, f"two replicas, not {settings()}")
    cluster.start("n3", "n4")
    cluster.run_until(lambda: settings() == (3, 2, {3}), 30, f"three replicas, not {settings()}")
    cluster.run(5.0)
    assert settings() == (3, 2, {3}), "and not more than three"
