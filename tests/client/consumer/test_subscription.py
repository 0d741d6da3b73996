"""`SubscriptionState`: every row of its table, and what is handed out, processed and committed in each stage."""

from __future__ import annotations

import pytest

from zbroker.client.consumer.fetch_collector import FetchCollector
from zbroker.client.consumer.offset_committer import OffsetAndEpoch
from zbroker.client.consumer.prefetch_buffer import CompletedFetch, PrefetchBuffer
from zbroker.client.consumer.subscription import BatchInHand, SubscriptionState
from zbroker.client.records import Record, TopicPartition
from zbroker.errors import MemberFenced

P0, P1 = TopicPartition("t", 0), TopicPartition("t", 1)
NOW = 100.0


@pytest.fixture
def state() -> SubscriptionState:
    """A member that has two partitions, and no callbacks."""
    state = SubscriptionState(grouped=True)
    state.session_deadline = NOW + 10
    state.assign([P0, P1])
    return state


def batch_of(state: SubscriptionState, tp: TopicPartition, first: int, count: int) -> BatchInHand:
    partition = state.get(tp)
    assert partition is not None
    records = [Record(*tp, offset, 0, None, b"", ()) for offset in range(first, first + count)]
    return BatchInHand(tp, partition, records, OffsetAndEpoch(first + count, 3), partition.fetch_position)


def hand_out(state: SubscriptionState, tp: TopicPartition, first: int, count: int, taken: int) -> BatchInHand:
    """A batch of `count` records, of which `taken` are handed out by a poll."""
    batch = state.take_in_hand(batch_of(state, tp, first, count), NOW)
    assert batch is not None
    for _ in range(taken):
        next(batch.cursor)
    return batch


def offsets(positions: dict[TopicPartition, OffsetAndEpoch]) -> dict[TopicPartition, int]:
    return {place: position.offset for place, position in positions.items()}


# Stages ---


def test_what_is_not_in_hand_is_released_at_once(state: SubscriptionState) -> None:
    assert state.revoke([P0]) == [P0]
    assert state.assignment() == state.owned() == [P1]
    assert state.events.next() is None


def test_what_is_in_hand_is_revoked_and_released_once_the_application_has_called(
    state: SubscriptionState,
) -> None:
    hand_out(state, P0, 5, 3, taken=3)
    assert state.revoke([P0, P1]) == [P1]
    assert state.assignment() == []
    assert state.owned() == [P0]
    state.next_call()
    event = state.events.next()
    assert event is not None
    assert (event.kind, event.partitions) == ("revoked", [P0])
    assert offsets(state.to_commit(in_hand=False)) == {P0: 8}
    state.release([P0])
    assert state.owned() == []
    assert offsets(state.processed()) == {P0: 8}, "its last commit is to come"
    state.remove([P0], {P0: 8})
    assert state.processed() == {}


def test_the_rest_of_a_batch_is_not_handed_out_once_its_partition_is_revoked(
    state: SubscriptionState,
) -> None:
    batch = hand_out(state, P0, 5, 3, taken=1)
    state.next_call()
    assert state.revoke([P0]) == [P0], "nothing of it is in hand"
    assert state.rest_in_hand(NOW) is None
    assert list(batch.cursor) == [], "an iteration that is under way ends, too"
    assert offsets(state.processed()) == {P0: 6}


def test_the_rest_of_a_batch_waits_while_there_is_something_to_hear(
    state: SubscriptionState,
) -> None:
    hand_out(state, P0, 5, 3, taken=1)
    hand_out(state, P1, 5, 3, taken=1)
    state.revoke([P0])
    assert state.rest_in_hand(NOW) is None
    state.next_call()
    event = state.events.next()
    assert event is not None
    state.events.begin(event)
    state.release([P0])
    rest = state.rest_in_hand(NOW)
    assert rest is not None
    assert (rest.tp, rest.records_left) == (P1, 2)


def test_the_rest_of_a_batch_that_is_held_back_is_not_let_go(state: SubscriptionState) -> None:
    batch = hand_out(state, P0, 5, 3, taken=1)
    assert state.rest_in_hand(NOW + 10) is None
    assert not state.finish_batch()
    assert state.rest_in_hand(NOW) is batch
    assert offsets(state.positions()) == {P0: 6}
    assert len(list(batch.cursor)) == 2
    assert state.finish_batch()
    assert offsets(state.positions()) == {P0: 8}


def test_a_batch_is_not_taken_in_hand_if_its_partition_went_while_it_was_decoded(
    state: SubscriptionState,
) -> None:
    partition = state.get(P0)
    assert partition is not None
    assert state.check(P0, partition.fetch_position, NOW) == "hand out"
    batch = batch_of(state, P0, 5, 3)
    state.revoke([P0])
    assert state.take_in_hand(batch, NOW) is None


def test_a_partition_that_comes_back_knows_nothing_of_before(state: SubscriptionState) -> None:
    late = batch_of(state, P0, 5, 3)
    hand_out(state, P0, 5, 3, taken=3)
    state.set_paused(P0, True)
    state.next_call()
    state.revoke([P0])
    state.remove([P0], {})
    state.assign([P0])
    assert state.take_in_hand(late, NOW) is None
    assert state.paused() == []
    assert state.positions() == {}
    assert state.processed() == {}


def test_nothing_is_handed_out_once_the_session_may_be_over(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 3, taken=1)
    assert state.rest_in_hand(NOW + 10) is None
    rest = state.rest_in_hand(NOW + 9)
    assert rest is not None
    assert rest.records_left == 2


def test_a_session_that_ends_while_an_iteration_takes_a_batch_interrupts_it(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 3, taken=1)
    times = iter([NOW + 9, NOW + 10])
    collector = FetchCollector(state, PrefetchBuffer(100), lambda: None, lambda: next(times))
    assert collector.next_batch() is not None
    assert state.interrupted


def test_a_position_is_known_while_a_callback_is_still_to_run() -> None:
    state, buffer = SubscriptionState(grouped=True, has_on_assigned=True), PrefetchBuffer(100)
    state.session_deadline = NOW + 10
    fetch_position = state.assign([P0])[P0].fetch_position
    buffer.append(CompletedFetch(P0, fetch_position, 5))
    collector = FetchCollector(state, buffer, lambda: None, lambda: NOW)
    assert collector.positions() == collector.positions() == {P0: 5}


def test_a_member_that_is_out_has_nothing_and_is_told_once(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 3, taken=1)
    state.lose(MemberFenced("out"), [P0, P1], {})
    assert state.owned() == []
    assert state.interrupted
    assert state.rest_in_hand(NOW) is None
    state.next_call()
    event = state.events.next()
    assert event is not None
    assert event.kind == "lost"
    assert isinstance(state.take_error(), MemberFenced)
    assert state.take_error() is None


# What is fetched ---


@pytest.mark.parametrize("change", ["seek", "pause"])
def test_what_was_fetched_before_a_change_does_not_count(state: SubscriptionState, change: str) -> None:
    late = batch_of(state, P0, 8, 3)
    batch = hand_out(state, P0, 5, 3, taken=1)
    if change == "seek":
        assert state.seek(P0, 40, NOW)
    else:
        assert state.set_paused(P0, True)
    assert list(batch.cursor) == []
    assert state.take_in_hand(late, NOW) is None
    assert state.positions()[P0].offset == (40 if change == "seek" else 6)


def test_a_pause_ends_where_it_began(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 3, taken=1)
    state.set_paused(P0, True)
    assert state.set_paused(P0, False)
    partition = state.get(P0)
    assert partition is not None
    wanted = partition.fetch_position
    assert (wanted.paused, wanted.start, wanted.epoch, wanted.from_seek) == (False, 6, 3, False)


# What is processed ---


def test_a_poll_makes_what_it_handed_out_processed_at_the_next_call(
    state: SubscriptionState,
) -> None:
    hand_out(state, P0, 5, 3, taken=2)
    assert state.processed() == {}
    state.next_call()
    assert state.processed() == {P0: OffsetAndEpoch(7, 3)}


def test_an_iteration_processes_all_but_the_last_record(state: SubscriptionState) -> None:
    batch = state.take_in_hand(batch_of(state, P0, 5, 4), NOW, iterate=True)
    assert batch is not None
    seen = []
    for _ in batch.cursor:
        seen.append(offsets(state.processed()).get(P0))
    assert seen == [None, 6, 7, 8]
    state.next_call()
    assert offsets(state.processed()) == {P0: 9}


def test_an_iteration_that_goes_on_with_a_polled_batch_does_not_go_back(
    state: SubscriptionState,
) -> None:
    hand_out(state, P0, 5, 4, taken=2)
    state.next_call()
    batch = state.rest_in_hand(NOW, iterate=True)
    assert batch is not None
    assert offsets(state.processed()) == {P0: 7}
    next(batch.cursor)
    assert offsets(state.processed()) == {P0: 7}
    next(batch.cursor)
    assert offsets(state.processed()) == {P0: 8}


def test_what_the_application_says_stands_until_it_goes_on(state: SubscriptionState) -> None:
    batch = state.take_in_hand(batch_of(state, P0, 5, 4), NOW, iterate=True)
    assert batch is not None
    next(batch.cursor)
    next(batch.cursor)
    state.mark_processed({P0: OffsetAndEpoch(5)})
    assert offsets(state.processed()) == {P0: 5}
    next(batch.cursor)
    assert offsets(state.processed()) == {P0: 7}


def test_a_callback_commits_nothing_that_is_in_hand(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 4, taken=2)
    state.next_call()
    assert state.rest_in_hand(NOW) is not None
    assert offsets(state.to_commit(in_hand=False)) == {P0: 7}


# What was never committed ---


def test_offsets_without_records_need_no_commit(state: SubscriptionState) -> None:
    for tp in (P0, P1):
        hand_out(state, tp, 5, 4, taken=4)
        state.finish_batch()
        state.advance(tp, OffsetAndEpoch(10))
        state.advance(tp, OffsetAndEpoch(14))
    state.remove([P0, P1], {P0: 8, P1: 9})
    assert state.uncommitted() == state.unsettled({}) == [P0]


def test_a_partition_that_went_uncommitted_is_named_until_the_application_goes_on(
    state: SubscriptionState,
) -> None:
    hand_out(state, P0, 5, 4, taken=4)
    hand_out(state, P1, 5, 4, taken=4)
    state.next_call()
    state.remove([P0, P1], {P0: 7, P1: 9})
    state.next_call()
    assert state.uncommitted() == [P0]
    assert state.uncommitted() == [P0], "it made no further call"
    state.next_call()
    assert state.uncommitted() == []


def test_a_record_of_an_earlier_assignment_is_known_as_one(state: SubscriptionState) -> None:
    hand_out(state, P0, 5, 4, taken=4)
    before = state.get(P0)
    state.assign([P0])
    now = state.get(P0)
    assert before is not None
    assert now is not None
    assert before.was_handed_out(8)
    assert not now.was_handed_out(8)
    hand_out(state, P0, 9, 4, taken=4)
    assert not now.was_handed_out(8)
    assert now.was_handed_out(9)
