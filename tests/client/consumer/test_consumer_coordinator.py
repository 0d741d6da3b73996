"""A member's cores against a coordinator whose every answer is written down: each transition, and what comes late."""

from __future__ import annotations

from typing import Any

import pytest
from client.consumer.member_harness import HERE, THERE, MemberHarness, announced_owned, topic_id, tp

from zbroker.client.consumer.offset_committer import OffsetAndEpoch, OffsetCommit
from zbroker.client.logger import log
from zbroker.errors import (
    ClientClosed,
    InvalidRequest,
    MemberFenced,
    NotCoordinator,
    NotOwned,
    NotReady,
    RequestTimedOut,
    StaleMemberEpoch,
    UnknownGroup,
    ZBrokerError,
)
from zbroker.protocol.messages import (
    CommitOffsets,
    CommitOffsetsReply,
    Fetch,
    FetchOffsets,
    FetchOffsetsReply,
    FindCoordinator,
    GroupHeartbeat,
    GroupHeartbeatReply,
    GroupOffset,
    ListOffsets,
    ListOffsetsReply,
    Metadata,
    MetadataReply,
    Node,
    Topic,
    TopicPartitions,
)


def committing(member: MemberHarness, **positions: int) -> list[ZBrokerError | None]:
    """The application commits; the list gets what it is answered."""
    answers: list[ZBrokerError | None] = []
    found = {tp(int(name[1:])): OffsetAndEpoch(offset) for name, offset in positions.items()}
    member.coordinator.commit(OffsetCommit(found, answers.append, member.now + 10))
    member.step()
    return answers


# Joining ---


def test_a_member_joins_and_reads_from_the_committed_offset_or_its_start() -> None:
    member = MemberHarness()
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    first = member.answer_heartbeat(1, 0, 1)
    assert (first.member_id, first.member_epoch, first.subscribed_topics, announced_owned(first)) == (
        "m1", 0, ["t"], set(),
    )  # fmt: skip
    assert member.owned == {0, 1}
    assert member.fetched == set()  # not before it is known where from
    asked = member.answer_offsets({0: 7})
    assert asked.group == "g"
    assert member.fetched == {0, 1}
    assert member.fetcher.partitions[tp(0)].merger.position == 7
    assert member.asked(ListOffsets).at == "earliest"
    # That the assignment came is told by what is owned; topics are not said again.
    second = member.asked(GroupHeartbeat)
    assert (second.member_epoch, second.subscribed_topics, announced_owned(second)) == (1, [], {0, 1})
    assert second.max_wait == 2500


def test_nothing_is_read_before_the_application_calls() -> None:
    member = MemberHarness()
    member.step()
    assert not member.pending(FindCoordinator)
    assert not member.pending(GroupHeartbeat)


def test_an_answered_heartbeat_is_followed_by_the_next_and_nothing_is_said_again() -> None:
    member = MemberHarness()
    member.join(0)
    member.step(2.5)
    member.answer_heartbeat(1, news=False)
    following = member.asked(GroupHeartbeat)
    assert (following.member_epoch, announced_owned(following)) == (1, None)


def test_a_coordinator_that_does_not_hold_is_not_flooded() -> None:
    member = MemberHarness()
    member.join(0)
    beats = 0
    for _ in range(1000):
        member.step(0.01)
        while member.pending(GroupHeartbeat):
            member.answer_heartbeat(1, news=False)
            beats += 1
    assert beats < 20  # in ten seconds


@pytest.mark.parametrize("auto_commit", [True, False])
def test_where_a_partition_begins_without_an_offset_is_committed_at_once(auto_commit: bool) -> None:
    """Who takes over before the first commit begins at the same place, and not at the latest record by then."""
    member = MemberHarness(start="latest", auto_commit=auto_commit)
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    member.answer_heartbeat(1, 0)
    member.answer_offsets()
    member.answer(ListOffsets, ListOffsetsReply(offset=40, last_fetched_epoch=1, high_watermark=40))
    member.step()
    assert member.answer_commit() == {0: 40}


def test_the_latest_record_is_that_of_the_first_poll_however_late_a_partition_is_assigned() -> None:
    """One that was made since had no records then: its leader says so, whatever this side knew of it."""
    member = MemberHarness(start="latest")
    began = member.now
    member.join(0)
    member.step(2)
    member.metadata.request_refresh(member.now)
    member.answer_metadata(partitions=8)
    member.answer_heartbeat(2, 0, 7)
    member.answer_offsets()
    asked = member.asked(ListOffsets)
    assert asked.at == "latest"
    assert asked.ago == pytest.approx((member.now - began) * 1_000_000, abs=1)


def test_the_last_records_are_those_before_the_first_poll_too() -> None:
    member = MemberHarness(start=("last", 3))
    began = member.now
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    member.step(2)
    member.answer_heartbeat(1, 0)
    member.answer_offsets()
    assert member.asked(ListOffsets).ago == pytest.approx((member.now - began) * 1_000_000, abs=1)
    member.answer(ListOffsets, ListOffsetsReply(offset=40, high_watermark=50))
    assert member.fetcher.partitions[tp(0)].merger.position == 37


def test_an_answer_that_may_be_a_little_late_is_asked_for_again_and_then_for_earlier() -> None:
    """Something was committed while the question was on its way, perhaps before the moment that was meant."""
    member = MemberHarness(start="latest")
    began = member.now
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    member.answer_heartbeat(1, 0)
    member.answer_offsets()
    margins = []
    for _ in range(5):
        (call,) = member.pending(ListOffsets)
        margins.append(round(call.message.ago / 1_000_000 - (member.now - began), 3))  # type: ignore[attr-defined]
        member.now += 0.01
        member.reply(call, ListOffsetsReply(offset=40, high_watermark=50, unchanged_for=4000))
    assert margins == [0, 0, 0, 0, 0.02]
    assert not member.pending(ListOffsets)
    assert member.fetcher.partitions[tp(0)].merger.position == 40


def test_a_topic_that_was_not_there_at_the_first_poll_is_read_from_its_first_record() -> None:
    member = MemberHarness(start="latest")
    member.coordinator.join(member.now)
    member.step()
    member.answer(Metadata, MetadataReply(
        cluster_id="c", metadata_offset=1, nodes=[Node(name="n1", host="127.0.0.1", port=5550)],
        topics=[Topic(name="t", error="unknown_topic")],
    ))  # fmt: skip
    member.answer_metadata()
    member.answer_coordinator()
    member.answer_heartbeat(1, 0)
    member.answer_offsets()
    assert member.asked(ListOffsets).at == "earliest"


# Changes ---


def test_a_revoked_partition_of_which_nothing_is_in_hand_is_released_by_the_thread_alone() -> None:
    member = MemberHarness()
    member.join(0, 1)
    member.answer_heartbeat(2, 0)
    assert member.fetched == {0}
    assert member.owned == {0}
    beats = member.pending(GroupHeartbeat)
    assert [announced_owned(call.message) for call in beats] == [{0}]  # type: ignore[arg-type]
    assert not member.subscription.events


def test_a_held_heartbeat_does_not_hold_up_a_release() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.answer_heartbeat(2, 0)
    held = member.asked(GroupHeartbeat)
    assert announced_owned(held) == {0, 1}  # still held: some of it is in hand
    member.call({1: 9})
    assert member.answer_commit() == {1: 9}
    first, second = member.pending(GroupHeartbeat)
    assert first.message is held
    assert announced_owned(second.message) == {0}  # type: ignore[arg-type]


def test_a_revoked_partition_is_not_read_while_what_is_in_hand_is_finished() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.answer_heartbeat(2, 0)
    assert member.fetched == member.owned == {0}
    assert not member.take_record(1)
    member.step(2)
    assert announced_owned(member.asked(GroupHeartbeat)) == {0, 1}


def test_partitions_that_stay_are_not_touched_by_what_comes_and_goes() -> None:
    member = MemberHarness()
    member.join(0, 1)
    reader = member.fetcher.partitions[tp(0)]
    fetching, state = reader.request, member.subscription.get(tp(0))
    member.answer_heartbeat(2, 0)
    member.answer_heartbeat(3, 0, 2)
    member.answer_offsets({2: 5})
    assert member.fetched == {0, 2}
    assert member.fetcher.partitions[tp(0)] is reader
    assert fetching is not None
    assert reader.request is fetching
    assert member.subscription.get(tp(0)) is state


def test_an_application_that_wants_to_hear_is_heard_first() -> None:
    member = MemberHarness(callbacks=True)
    member.join(0, 1)
    member.call()
    member.answer_heartbeat(2, 0)
    assert announced_owned(member.asked(GroupHeartbeat)) == {0, 1}
    assert [event.kind for event in member.subscription.events.queue] == ["revoked"]
    member.call()
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0}  # type: ignore[arg-type]


def test_what_was_assigned_and_revoked_unheard_is_never_heard_of() -> None:
    member = MemberHarness(callbacks=True)
    member.join(0, 1)
    member.answer_heartbeat(2, 0)
    kinds = [(event.kind, event.partitions) for event in member.subscription.events.queue]
    assert kinds == [("assigned", [tp(0)])]
    assert announced_owned(member.asked(GroupHeartbeat)) == {0}


def test_an_answer_to_what_was_sent_before_a_release_does_not_give_it_back() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.answer_heartbeat(2, 0)
    member.call()
    member.answer_commit()
    # The held one is answered, with the assignment of before the release was heard of.
    member.answer_heartbeat(3, 0, 1, which=0)
    assert member.owned == {0}
    # The answer to the release gives it again.
    member.answer_heartbeat(4, 0, 1, which=0)
    assert member.owned == {0, 1}
    assert member.pending(FetchOffsets)


def test_a_partition_that_comes_back_while_it_is_being_released_is_released_all_the_same() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.answer_heartbeat(2, 0)
    member.answer_heartbeat(3, 0, 1)
    assert member.owned == {0}
    member.call()
    member.answer_commit()
    released = member.pending(GroupHeartbeat)[-1]
    assert announced_owned(released.message) == {0}  # type: ignore[arg-type]
    member.answer_heartbeat(3, news=False, which=0)
    member.answer_heartbeat(3, news=False)  # as said before
    assert member.owned == {0, 1}


def test_a_partition_that_is_revoked_while_its_offset_is_asked_for_is_not_read() -> None:
    member = MemberHarness(callbacks=True)
    member.join(0)
    member.answer_heartbeat(2, 0, 1)
    member.call()  # the application hears of it, and is to hear that it is revoked
    member.answer_heartbeat(3, 0)
    member.answer_offsets({1: 5})
    assert member.fetched == {0}
    member.call()
    assert member.fetched == {0}


def test_offsets_that_were_asked_for_before_a_partition_went_are_not_used_when_it_comes_back() -> None:
    member = MemberHarness()
    member.join(0)
    member.answer_heartbeat(2, 0, 1)
    (late,) = member.pending(FetchOffsets)
    member.answer_heartbeat(3, 0)
    member.answer_heartbeat(4, 0, 1)
    first, second = member.pending(FetchOffsets)
    assert first is late
    for call, offset in ((first, 3), (second, 8)):
        found = GroupOffset(topic_id=topic_id(), topic="t", partition=1, offset=offset, leader_epoch=1)
        member.reply(call, FetchOffsetsReply(offsets=[found]))
    assert member.fetcher.partitions[tp(1)].merger.position == 8


def test_a_topic_made_again_under_its_name_is_another_one() -> None:
    member = MemberHarness()
    member.join(0)
    other = GroupHeartbeatReply(member_epoch=2, group_epoch=2, assignment=[])
    other.assignment = [TopicPartitions(topic_id="f" * 32, topic="t", partitions=[0])]
    member.answer(GroupHeartbeat, other)
    assert member.fetched == set()
    release = member.pending(GroupHeartbeat)[-1]
    assert announced_owned(release.message) == set()  # type: ignore[arg-type]
    member.answer_heartbeat(2, news=False)
    assert member.coordinator.membership.owned == {tp(0): "f" * 32}


def test_an_older_answer_changes_nothing() -> None:
    member = MemberHarness()
    member.join(0)
    member.answer_heartbeat(5, 0, 1)
    member.answer_heartbeat(4, 0)
    assert member.owned == {0, 1}


def test_a_late_answer_to_an_abandoned_heartbeat_is_dropped() -> None:
    member = MemberHarness()
    member.join(0)
    (late,) = member.pending(GroupHeartbeat)
    member.lose()
    member.reply(late, GroupHeartbeatReply(member_epoch=9, group_epoch=9, assignment=[]))
    assert member.owned == {0}


# The coordinator goes ---


@pytest.mark.parametrize("error", [
    NotCoordinator("not me", leader="n2"), NotReady("starting"), RequestTimedOut("slow"),
])  # fmt: skip
def test_a_coordinator_that_is_none_is_looked_for_and_the_application_hears_nothing(
    error: ZBrokerError,
) -> None:
    member = MemberHarness()
    member.join(0)
    member.answer(GroupHeartbeat, error)
    if not isinstance(error, NotCoordinator):  # which names the other one
        member.step(0.1)
        member.answer_coordinator("n2")
    (call,) = member.pending(GroupHeartbeat)
    assert call.address == THERE
    assert announced_owned(call.message) == {0}  # type: ignore[arg-type]
    assert call.message.member_id == "m1"  # type: ignore[attr-defined]
    assert member.subscription.error is None
    assert member.take_record(0)


@pytest.mark.slow
def test_attempts_at_a_coordinator_that_keeps_refusing_come_ever_less_often() -> None:
    member = MemberHarness()
    member.join(0)
    beats = 0
    for _ in range(2000):
        member.step(0.005)
        if member.pending(FindCoordinator):
            member.answer_coordinator()
        while member.pending(GroupHeartbeat):
            member.answer(GroupHeartbeat, NotReady("still starting"))
            beats += 1
    assert 5 < beats < 60  # in ten seconds


def test_a_coordinator_whose_node_is_reported_dead_is_not_waited_for() -> None:
    member = MemberHarness()
    member.join(0)
    (held,) = member.pending(GroupHeartbeat)
    member.metadata.request_refresh(member.now)
    member.answer_metadata(dead="n1")
    member.answer_coordinator("n2")
    (call,) = member.pending(GroupHeartbeat)
    assert call.address == THERE
    assert call is not held


def test_a_heartbeat_that_is_not_answered_in_time_is_sent_again() -> None:
    member = MemberHarness()
    member.join(0)
    member.step(5.1)
    member.step(0.1)
    member.answer_coordinator()
    assert announced_owned(member.asked(GroupHeartbeat)) == {0}


def test_a_group_that_no_node_coordinates_for_good_is_told() -> None:
    member = MemberHarness()
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer(FindCoordinator, InvalidRequest("no such name"))
    assert isinstance(member.subscription.error, InvalidRequest)
    assert member.coordinator.membership.state == "away"


# The session ---


def test_the_session_is_counted_from_when_the_answered_heartbeat_was_sent() -> None:
    member = MemberHarness()
    member.join(0)
    sent = member.now
    member.step(2.5)
    member.answer_heartbeat(1, news=False)
    assert member.subscription.session_deadline == sent + 10.0


def test_nothing_is_handed_out_once_the_session_may_be_over() -> None:
    member = MemberHarness()
    member.join(0)
    (held,) = member.pending(GroupHeartbeat)
    member.now += 10.1  # frozen: nothing ran in between
    assert not member.take_record(0)
    # An answer that came while it was frozen is of no use: what was sent then is too long ago.
    member.reply(held, GroupHeartbeatReply(member_epoch=1, group_epoch=1))
    assert not member.take_record(0)
    assert member.subscription.error is None
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert isinstance(member.subscription.error, MemberFenced)
    assert member.subscription.error.details["reason"] == "session"
    assert member.fetched == member.owned == set()


def test_an_iteration_is_interrupted_when_the_session_may_be_over_or_a_partition_goes() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1, iterate=True)
    member.step()
    assert not member.subscription.interrupted
    member.answer_heartbeat(2, 0)
    assert member.subscription.interrupted
    member.call()
    assert member.take_record(0, iterate=True)
    assert not member.subscription.interrupted
    member.lose()
    while member.now < member.subscription.session_deadline:
        assert member.wanted is not None
        # The thread does not sleep through it.
        assert member.wanted <= member.subscription.session_deadline
        member.step(1)
    assert member.subscription.interrupted


def test_a_coordinator_that_was_away_itself_may_say_that_the_member_is_still_in() -> None:
    member = MemberHarness()
    member.join(0)
    member.lose()
    member.step(11)
    assert not member.take_record(0)
    member.answer_coordinator()
    member.coordinator.take_wakeup()
    member.answer_heartbeat(1, 0)
    assert member.take_record(0)
    assert member.coordinator.take_wakeup()  # who waits for what was held back is woken
    assert member.subscription.error is None


def test_a_member_that_is_out_joins_under_another_id_once_the_application_knows() -> None:
    member = MemberHarness()
    member.join(0)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    member.step(5)
    assert not member.pending(GroupHeartbeat)
    member.subscription.error = None
    member.coordinator.join(member.now)
    member.step()
    again = member.asked(GroupHeartbeat)
    assert (again.member_id, again.member_epoch, announced_owned(again)) == ("m2", 0, set())


def test_a_static_member_that_was_replaced_stays_out() -> None:
    member = MemberHarness(instance="i1")
    member.join(0)
    member.answer(GroupHeartbeat, MemberFenced("another took its name"))
    assert member.subscription.is_error_final
    assert member.subscription.error is not None
    assert member.subscription.error.details["reason"] == "replaced"


def test_a_static_member_whose_session_ended_joins_again() -> None:
    member = MemberHarness(instance="i1")
    member.join(0)
    member.step(11)
    member.step(0.2)
    member.answer_coordinator()
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert not member.subscription.is_error_final


def test_a_stale_epoch_is_asked_again_and_then_taken_for_the_end() -> None:
    member = MemberHarness()
    member.join(0)
    member.answer(GroupHeartbeat, StaleMemberEpoch("stale"))
    assert announced_owned(member.asked(GroupHeartbeat)) == {0}
    member.answer(GroupHeartbeat, StaleMemberEpoch("stale"))
    member.answer(GroupHeartbeat, StaleMemberEpoch("stale"))
    assert isinstance(member.subscription.error, MemberFenced)


# The application that makes no call ---


def test_a_stuck_application_is_taken_out_and_told() -> None:
    member = MemberHarness(max_poll_interval=30.0)
    member.join(0)
    assert member.take_record(0)
    member.call({0: 8})
    assert member.take_record(0)
    member.subscription.idle_since = member.now
    for _ in range(31):
        member.step(1)
        while member.pending(CommitOffsets):
            member.answer_commit()
        while member.pending(GroupHeartbeat) and member.coordinator.membership.state == "member":
            member.answer_heartbeat(1, news=False)
    leaving = member.asked(GroupHeartbeat)
    assert leaving.member_epoch == -1
    assert isinstance(member.subscription.error, MemberFenced)
    assert member.subscription.error.details["reason"] == "max_poll_interval"
    assert not member.take_record(0)


def test_an_application_that_calls_before_the_stuck_member_has_left_joins_afterwards() -> None:
    member = MemberHarness(max_poll_interval=1.0, auto_commit=False)
    member.join(0)
    member.subscription.idle_since = member.now
    member.step(1.1)
    assert member.asked(GroupHeartbeat).member_epoch == -1
    member.subscription.idle_since = None
    member.coordinator.join(member.now)
    member.step()
    assert len(member.pending(GroupHeartbeat)) == 1
    member.answer(GroupHeartbeat, GroupHeartbeatReply(member_epoch=-1))
    again = member.asked(GroupHeartbeat)
    assert (again.member_id, again.member_epoch) == ("m2", 0)


def test_what_is_assigned_while_a_member_gives_all_up_is_not_taken() -> None:
    """Its next membership may not have it, and would hand it out all the same."""
    member = MemberHarness(max_poll_interval=1.0)
    member.join(0)
    assert member.take_record(0)
    member.call({0: 8})
    member.subscription.idle_since = member.now
    member.step(1.1)
    assert member.pending(CommitOffsets)  # which is waited for before it says that it leaves
    member.answer_heartbeat(2, 0, 1)
    assert member.owned == set()
    assert not member.take_record(1)
    member.answer_commit()
    member.subscription.idle_since = None
    member.coordinator.join(member.now)
    member.answer(GroupHeartbeat, GroupHeartbeatReply(member_epoch=-1), which=-1)
    member.answer_heartbeat(3, 0)
    member.answer_offsets({0: 8})
    assert member.owned == {0}
    assert member.fetched == {0}
    assert not member.take_record(1)


def test_what_is_revoked_while_a_member_gives_all_up_is_not_released_before_its_last_commit() -> None:
    """Whoever had it then would begin before what is done, and the last commit would be refused."""
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    committing(member, p0=6)
    member.call({1: 9})
    member.coordinator.close(lambda: None, keep=False, deadline=member.now + 3)
    member.answer_heartbeat(2, 0)
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0, 1}  # type: ignore[arg-type]
    assert member.answer_commit() == {0: 6}
    assert member.answer_commit() == {1: 9}
    assert member.asked(GroupHeartbeat).member_epoch == -1


def test_what_is_finished_while_a_stuck_member_gives_all_up_is_not_released_either() -> None:
    member = MemberHarness(callbacks=True, max_poll_interval=1.0)
    member.join(0, 1)
    member.call()
    assert member.take_record(1)
    member.answer_heartbeat(2, 0)
    member.handed_out({1: 9})
    member.subscription.next_call()
    revoked = member.subscription.events.next()
    assert revoked is not None
    committing(member, p0=6)
    member.subscription.idle_since = member.now
    member.step(1.1)
    member.subscription.release(revoked.partitions)
    member.coordinator.on_released(revoked.partitions)
    member.step()
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0, 1}  # type: ignore[arg-type]
    assert member.answer_commit() == {0: 6}
    assert member.answer_commit() == {1: 9}
    assert member.asked(GroupHeartbeat).member_epoch == -1


def test_an_application_that_heard_that_all_is_lost_does_not_hear_of_a_revocation_after_that() -> None:
    member = MemberHarness(callbacks=True, max_poll_interval=1.0)
    member.join(0, 1)
    member.call({0: 8})
    member.subscription.idle_since = member.now
    member.step(1.1)
    member.answer_heartbeat(2, 0)
    assert [event.kind for event in member.subscription.events.queue] == ["lost"]


def test_an_application_in_a_call_is_not_stuck() -> None:
    member = MemberHarness(max_poll_interval=1.0)
    member.join(0)
    for _ in range(3):
        member.step(2.4)
        member.answer_heartbeat(1, news=False)
    assert member.subscription.error is None


# Commits ---


def test_what_is_done_is_committed_now_and_then_and_what_is_in_hand_is_not() -> None:
    member = MemberHarness()
    member.join(0)
    assert member.take_record(0)
    member.step(1.1)
    assert not member.pending(CommitOffsets)
    member.call({0: 9})
    assert member.take_record(0)  # another batch, in hand
    member.step(1.1)
    sent = member.asked(CommitOffsets)
    assert (sent.member_id, sent.member_epoch) == ("m1", 1)
    assert member.answer_commit() == {0: 9}
    member.step(1.1)
    assert not member.pending(CommitOffsets)  # nothing new


def test_without_automatic_commits_nothing_is_committed_by_itself() -> None:
    member = MemberHarness(auto_commit=False)
    member.join(0, 1)
    assert member.take_record(1)
    member.call({1: 9})
    member.step(2)
    member.answer_heartbeat(2, 0)
    assert not member.pending(CommitOffsets)
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0}  # type: ignore[arg-type]


def test_a_release_waits_for_its_commit_through_a_change_of_coordinator() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.call({1: 9})
    member.answer_heartbeat(2, 0)
    assert [announced_owned(call.message) for call in member.pending(GroupHeartbeat)] == [  # type: ignore[arg-type]
        {0, 1}
    ]
    member.answer(CommitOffsets, NotCoordinator("not me", leader="n2"))
    assert member.pending(CommitOffsets) == []
    member.step(0.01)
    (again,) = member.pending(CommitOffsets)
    assert again.address == THERE
    assert member.answer_commit() == {1: 9}
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0}  # type: ignore[arg-type]


@pytest.mark.parametrize("auto_commit", [False, True])
def test_a_release_waits_for_the_applications_own_commit(auto_commit: bool) -> None:
    """Repeated once the partition has gone and come back, it would put back what another has committed since."""
    member = MemberHarness(auto_commit=auto_commit)
    member.join(0, 1)
    answers = committing(member, p1=9)
    behind = committing(member, p0=7)
    member.answer_heartbeat(2, 0)
    member.answer(CommitOffsets, NotCoordinator("not me", leader="n2"))
    assert member.owned == {0}
    member.step(0.1)
    assert announced_owned(member.asked(GroupHeartbeat)) == {0, 1}
    assert member.answer_commit() == {1: 9}
    assert answers == [None]
    assert member.answer_commit() == {0: 7}
    assert behind == [None]
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0}  # type: ignore[arg-type]
    assert not member.pending(CommitOffsets)


def test_a_member_leaves_as_soon_as_the_commit_that_a_release_waits_for_is_answered() -> None:
    member = MemberHarness(auto_commit=False)
    member.join(0, 1)
    committing(member, p1=9)
    member.answer_heartbeat(2, 0)
    member.coordinator.close(lambda: None, keep=False, deadline=member.now + 3)
    assert member.answer_commit() == {1: 9}
    assert member.asked(GroupHeartbeat).member_epoch == -1


def test_a_release_that_waits_for_a_commit_does_not_wait_beyond_its_deadline() -> None:
    member = MemberHarness(auto_commit=False)
    member.join(0, 1)
    answers = committing(member, p1=9)
    member.answer_heartbeat(2, 0)
    for _ in range(50):
        member.step(0.1)
        while member.pending(GroupHeartbeat):
            member.answer_heartbeat(2, news=False)
        if member.pending(CommitOffsets):
            member.answer(CommitOffsets, NotReady("starting"))
        if member.pending(FindCoordinator):
            member.answer_coordinator()
    assert tp(1) in member.coordinator.membership.owned
    while not answers:
        member.step(0.5)
    assert tp(1) not in member.coordinator.membership.owned


def test_a_position_that_goes_back_to_the_committed_one_is_committed_over_what_is_on_its_way() -> None:
    member = MemberHarness()
    member.join(0, 1)
    assert member.take_record(1)
    member.call({1: 10})
    member.step(1.1)
    assert member.answer_commit() == {1: 10}
    assert member.take_record(1)
    member.call({1: 20})
    member.step(1.1)
    assert member.asked(CommitOffsets).offsets[0].offset == 20
    assert member.take_record(1)  # the application has sought back, and read a little
    member.call({1: 10})
    member.answer_heartbeat(2, 0)
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0, 1}  # type: ignore[arg-type]
    assert member.answer_commit() == {1: 20}
    assert member.answer_commit() == {1: 10}
    assert announced_owned(member.pending(GroupHeartbeat)[-1].message) == {0}  # type: ignore[arg-type]


def test_commits_go_one_after_the_other() -> None:
    member = MemberHarness()
    member.join(0)
    first = committing(member, p0=6)
    second = committing(member, p0=7)
    assert len(member.pending(CommitOffsets)) == 1
    number = member.asked(CommitOffsets).commit_number
    member.answer(CommitOffsets, RequestTimedOut("slow"))
    member.step(0.1)
    member.answer_coordinator()
    member.step(0.1)
    assert member.asked(CommitOffsets).commit_number == number, "repeated, it is the same"
    assert member.answer_commit() == {0: 6}
    assert member.asked(CommitOffsets).commit_number > number
    assert member.answer_commit() == {0: 7}
    assert (first, second) == ([None], [None])


def test_a_commit_is_answered_with_what_was_refused() -> None:
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6, p3=9)
    refused = GroupOffset(topic="t", partition=3, offset=9, error="not_owned")
    member.answer(CommitOffsets, CommitOffsetsReply(refused=[refused]))
    (error,) = answers
    assert isinstance(error, NotOwned)
    assert error.details == {"partitions": [["t", 3]]}
    assert member.coordinator.committer.committed[tp(0)] == 6


@pytest.mark.parametrize("error", [MemberFenced("out"), UnknownGroup("gone")])
def test_a_commit_that_is_refused_for_good_is_told_so(error: ZBrokerError) -> None:
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6)
    member.answer(CommitOffsets, error)
    assert answers == [error]


def test_a_commit_at_a_stale_epoch_is_repeated_with_the_new_one() -> None:
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6)
    member.answer(CommitOffsets, StaleMemberEpoch("stale"))
    member.answer_heartbeat(2, 0)
    member.step(0.2)
    assert member.asked(CommitOffsets).member_epoch == 2
    member.answer_commit()
    assert answers == [None]


def test_a_commit_is_not_for_what_is_given_to_the_member_after_it() -> None:
    """The application may not know yet that the partition went; repeated, it would put back what another committed."""
    member = MemberHarness()
    member.join(0, 1)
    member.answer_heartbeat(2, 0)
    committing(member, p1=6)
    member.answer_heartbeat(2, 0)
    member.answer_heartbeat(4, 0, 1)
    assert member.owned == {0, 1}
    member.answer(CommitOffsets, NotCoordinator("not me", leader="n2"))
    member.step(0.1)
    assert member.asked(CommitOffsets).member_epoch == 2


def test_a_commit_that_nobody_answers_ends_at_its_deadline() -> None:
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6)
    for _ in range(30):
        member.step(0.5)
    (error,) = answers
    assert isinstance(error, RequestTimedOut)
    assert error.outcome_unknown


def test_a_commit_behind_one_without_a_deadline_ends_at_its_own() -> None:
    """Automatic commits go on for as long as it takes; an application that commits waits no longer for that."""
    member = MemberHarness()
    member.join(0)
    patient: list[ZBrokerError | None] = []
    member.coordinator.committer.submit(OffsetCommit({tp(0): OffsetAndEpoch(6)}, patient.append))
    member.step()
    member.answer(CommitOffsets, NotCoordinator("not me"))
    answers: list[ZBrokerError | None] = []
    member.coordinator.commit(OffsetCommit({tp(0): OffsetAndEpoch(7)}, answers.append, member.now + 1))
    member.step()
    assert not member.pending(CommitOffsets), "nobody is known to coordinate"
    assert member.wanted is not None
    assert member.wanted <= member.now + 1
    member.step(0.9)
    assert answers == []
    member.step(0.1)
    assert [type(error) for error in answers] == [RequestTimedOut]
    assert patient == []
    member.answer_coordinator()
    member.step(0.1)
    assert member.answer_commit() == {0: 6}
    assert patient == [None]


def test_automatic_commits_that_fail_are_a_warning_once(caplog: pytest.LogCaptureFixture) -> None:
    member = MemberHarness()
    member.join(0)

    def commit(offset: int, outcome: Any) -> int:
        """What is done is committed by itself, which is answered so; tells how many warnings there are."""
        assert member.take_record(0)
        member.call({0: offset})
        member.step(1.1)
        member.answer(CommitOffsets, outcome)
        assert log.flush(20)
        return len([one for one in caplog.records if "committing positions" in one.message])

    assert commit(6, InvalidRequest("too many")) == 1
    assert commit(7, InvalidRequest("too many")) == 1
    assert commit(8, CommitOffsetsReply()) == 1
    assert commit(9, InvalidRequest("too many")) == 2


def test_after_a_commit_whose_outcome_is_not_known_what_is_done_is_committed_again() -> None:
    """It may have arrived; then what was committed before it stands no more."""
    member = MemberHarness()
    member.join(0)
    assert member.take_record(0)
    member.call({0: 10})
    member.step(1.1)
    assert member.answer_commit() == {0: 10}
    answers = committing(member, p0=20)
    while not answers:
        member.step(0.5)
    assert isinstance(answers[0], RequestTimedOut)
    for _ in range(20):
        member.step(0.1)
        if member.pending(FindCoordinator):
            member.answer_coordinator()
    assert member.answer_commit() == {0: 10}


@pytest.mark.parametrize("committed", [True, False])
def test_what_became_of_an_unanswered_commit_is_asked_when_the_member_is_out(
    committed: bool,
) -> None:
    """Refused, it looks as if another member did the work again; so it must not be refused if it is committed."""
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert answers == []
    sent = member.asked(CommitOffsets)
    member.lose()
    member.step(0.5)
    member.answer_coordinator()
    member.step(0.5)
    again = member.asked(CommitOffsets)
    assert (again.member_id, again.commit_number, again.offsets) == (sent.member_id, sent.commit_number, sent.offsets)
    member.answer(CommitOffsets, CommitOffsetsReply() if committed else MemberFenced("not here"))
    if committed:
        assert answers == [None]
    else:
        (error,) = answers
        assert isinstance(error, MemberFenced)
        assert not error.outcome_unknown
    assert member.coordinator.committer.committed == {}


def test_an_unanswered_commit_of_a_member_that_is_out_says_so_at_its_deadline() -> None:
    member = MemberHarness()
    member.join(0)
    answers = committing(member, p0=6)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    for _ in range(30):
        member.step(0.5)
    (error,) = answers
    assert isinstance(error, MemberFenced)
    assert error.outcome_unknown


def test_a_commit_that_was_not_sent_is_refused_when_the_member_is_out() -> None:
    member = MemberHarness()
    member.join(0, 1)
    sent, waiting = committing(member, p0=6), committing(member, p1=6)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert sent == []
    (error,) = waiting
    assert isinstance(error, MemberFenced)
    assert not error.outcome_unknown


def test_a_member_that_joined_again_does_not_wait_for_its_former_commits() -> None:
    member = MemberHarness()
    member.join(0)
    former = committing(member, p0=6)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    member.subscription.error = None
    member.coordinator.join(member.now)
    member.step()
    member.answer_heartbeat(1, 0)
    member.answer_offsets({0: 5})
    answers = committing(member, p0=7)
    before, after = (call.message for call in member.pending(CommitOffsets))
    assert (before.member_id, after.member_id) == ("m1", "m2")  # type: ignore[union-attr]
    member.answer(CommitOffsets, CommitOffsetsReply(), which=1)
    assert (former, answers) == ([], [None])
    assert member.coordinator.committer.committed == {tp(0): 7}


def test_a_commit_after_the_member_was_put_out_says_why() -> None:
    member = MemberHarness()
    member.join(0)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert isinstance(committing(member, p0=6)[0], MemberFenced)
    assert isinstance(member.subscription.error, MemberFenced), "its next poll still says so"


def test_a_member_that_is_not_in_commits_nothing() -> None:
    member = MemberHarness()
    assert isinstance(committing(member, p0=6)[0], NotOwned)


# Leaving ---


def test_offsets_that_cannot_be_had_do_not_end_a_member_that_leaves_by_itself() -> None:
    member = MemberHarness()
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    member.answer_heartbeat(1, 0)
    left: list[bool] = []
    member.coordinator.close(lambda: left.append(True), keep=False, deadline=member.now + 3)
    member.step()
    assert member.asked(GroupHeartbeat).member_epoch == -1
    for _ in member.pending(FetchOffsets):
        member.answer(FetchOffsets, InvalidRequest("no"))
    assert member.subscription.error is None
    member.answer(GroupHeartbeat, GroupHeartbeatReply(member_epoch=-1))
    assert left == [True]


@pytest.mark.parametrize(("instance", "epoch"), [(None, -1), ("i1", -2)])
def test_closing_commits_and_leaves(instance: str | None, epoch: int) -> None:
    member = MemberHarness(instance=instance)
    member.join(0)
    assert member.take_record(0)
    member.call({0: 8})
    left: list[bool] = []
    member.coordinator.close(lambda: left.append(True), keep=True, deadline=member.now + 3)
    member.step()
    assert not member.take_record(0)
    assert not member.pending(Fetch)
    assert member.answer_commit() == {0: 8}
    leaving = member.asked(GroupHeartbeat)
    assert leaving.member_epoch == epoch
    assert not left
    member.answer(GroupHeartbeat, GroupHeartbeatReply(member_epoch=-1))
    assert left == [True]


def test_closing_is_bounded_where_nobody_answers() -> None:
    member = MemberHarness()
    member.join(0)
    assert member.take_record(0)
    member.call({0: 8})
    left: list[bool] = []
    member.coordinator.close(lambda: left.append(True), keep=True, deadline=member.now + 3)
    for _ in range(6):
        assert not left
        member.step(0.5)
    assert left == [True]


def test_closing_a_member_that_never_joined_is_over_at_once() -> None:
    member = MemberHarness()
    left: list[bool] = []
    member.coordinator.close(lambda: left.append(True), keep=True, deadline=member.now + 3)
    assert left == [True]


def test_leaving_goes_to_whoever_coordinates_by_then() -> None:
    member = MemberHarness()
    member.join(0)
    left: list[Any] = []
    member.coordinator.close(lambda: left.append(True), keep=True, deadline=member.now + 3)
    member.step()
    member.answer(GroupHeartbeat, NotCoordinator("not me", leader="n2"))
    (call,) = member.pending(GroupHeartbeat)
    assert call.address == THERE != HERE
    member.answer(GroupHeartbeat, MemberFenced("you are out already"))
    assert left == [True]


# The end ---


def answer_ends(member: MemberHarness, **ends: int) -> None:
    """Answers every question for where a partition ends: `p0=5` and so on."""
    for call in member.pending(ListOffsets):
        end = ends[f"p{call.message.partition}"]  # type: ignore[attr-defined]
        member.reply(call, ListOffsetsReply(offset=end, high_watermark=end, log_start_offset=0))


def test_the_end_is_reached_when_what_is_not_read_is_revoked() -> None:
    member = MemberHarness(until_end=True)
    member.join(0, 1)
    answer_ends(member, p0=5, p1=9)
    assert not member.fetcher.ended
    member.answer_heartbeat(2, 0)
    assert member.fetcher.ended
    member.answer_heartbeat(3)
    assert member.fetcher.ended


def test_the_end_waits_for_what_is_assigned_and_not_read_yet() -> None:
    member = MemberHarness(until_end=True)
    member.join(0, 1)
    answer_ends(member, p0=5, p1=9)
    member.answer_heartbeat(2, 0, 2)
    assert not member.fetcher.ended
    member.answer_offsets({2: 5})
    assert not member.fetcher.ended
    answer_ends(member, p2=5)
    assert member.fetcher.ended


def test_a_member_that_is_out_is_not_at_the_end() -> None:
    member = MemberHarness(until_end=True)
    member.join(0)
    answer_ends(member, p0=5)
    assert member.fetcher.ended
    member.step(3.0)
    member.answer(GroupHeartbeat, MemberFenced("you are out"))
    assert not member.fetcher.ended  # the next call joins again


def test_a_release_behind_a_commit_does_not_keep_a_client_from_ending() -> None:
    """Everybody who waits is told, also where partitions were to be given back after the first commit."""
    member = MemberHarness(auto_commit=False)
    member.join(0, 1)
    first = committing(member, p0=5)
    member.answer_heartbeat(2, 1)
    second = committing(member, p1=6)
    member.coordinator.stop(ClientClosed("closed"))
    assert [type(error) for error in first + second] == [ClientClosed, ClientClosed]


def test_a_member_is_told_in_which_of_its_partitions_the_offsets_have_expired(caplog: pytest.LogCaptureFixture) -> None:
    member = MemberHarness(start="latest")
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    member.answer_coordinator()
    member.answer_heartbeat(1, 0)
    expired = TopicPartitions(topic_id="id", topic="t", partitions=[0, 1])
    member.answer(FetchOffsets, FetchOffsetsReply(expired=[expired]))
    assert log.flush(10)
    assert "in t/0 have expired" in caplog.text
    assert "--topic t --to earliest --yes`" in caplog.text
    member.answer_offsets()
    assert member.asked(ListOffsets).at == "latest"


@pytest.mark.parametrize(
    ("topic", "metadata", "start"),
    [
        ("t", "plain: whole from partition 1", "earliest"),
        ("t", "plain: whole from partition 2", "latest"),
        ("t", "", "latest"),
        ("other", "plain: whole from partition 1", "latest"),
        (None, "", "latest"),
    ],
)
def test_latest_does_not_skip_a_partition_that_was_added_to_a_stopped_group(topic, metadata, start):
    member = MemberHarness(start="latest")
    member.join()
    member.answer_heartbeat(2, 1)
    member.answer(FetchOffsets, FetchOffsetsReply())
    others = [GroupOffset(topic_id=topic_id(topic), topic=topic, offset=5, metadata=metadata)] if topic else []
    member.answer(FetchOffsets, FetchOffsetsReply(offsets=others))
    assert member.answer(ListOffsets, ListOffsetsReply(offset=3, high_watermark=3, leader_epoch=1)).at == start


def test_a_coordinator_that_keeps_the_partition_count_gets_no_mark_and_is_believed():
    member = MemberHarness(start="latest")
    member.join()
    member.answer_heartbeat(2, 0, 1)
    offsets = [GroupOffset(topic_id=topic_id(), topic="t", offset=5, first_added=1)]
    for _ in range(2):
        member.answer(FetchOffsets, FetchOffsetsReply(offsets=offsets, keeps_first_added=True))
    assert member.asked(ListOffsets).at == "earliest"
    committing(member, p0=6)
    assert member.asked(CommitOffsets).offsets[0].metadata == ""


def test_a_lost_look_up_is_repeated_when_the_metadata_change():
    member = MemberHarness()
    member.coordinator.join(member.now)
    member.step()
    member.answer_metadata()
    (lost,) = member.pending(FindCoordinator)
    member.metadata.request_refresh(member.now)
    member.step(1.0)
    member.answer_metadata()
    member.step()
    (repeated,) = member.pending(FindCoordinator)
    assert repeated.id > lost.id
