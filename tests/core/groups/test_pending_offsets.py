"""Offsets that are committed in a transaction, at a coordinator by itself."""

from __future__ import annotations

import pytest
from core.groups.coordinator_harness import CoordinatorHarness, crowd

from zbroker.core.groups import pending_offsets
from zbroker.core.groups.coordinator import GroupCoordinator
from zbroker.core.groups.expiry import UNUSED_MIN
from zbroker.core.groups.state import GroupsState
from zbroker.errors import GroupNotEmpty, MemberFenced, NotReady
from zbroker.protocol.messages import CommitOffsetsReply, DeleteGroup, FetchOffsets, TopicPartitions

TAKEN = CommitOffsetsReply()


def fetch(harness, *partitions):
    named = [TopicPartitions(topic_id="id-t", partitions=list(partitions))] if partitions else None
    harness.coordinator.fetch_offsets("asker", FetchOffsets(group="g", partitions=named))
    ((_, reply),) = harness.coordinator.result.take()[1]
    return {each.partition: each.offset for each in reply.offsets}, [n for t in reply.pending for n in t.partitions]


@pytest.fixture
def harness():
    return CoordinatorHarness(t=3)


@pytest.mark.parametrize(("commit", "after"), [(True, {0: 9}), (False, {0: 5, 1: 5})])
def test_they_count_from_the_marker_on_and_nobody_starts_there_before(harness, commit, after):
    harness.commit("", -1, ("t", 0, 5), ("t", 1, 5))
    assert harness.commit("", -1, ("t", 0, 9), ("t", 1, -1), within=(7, 1)) == TAKEN
    harness.take_over()
    assert fetch(harness) == ({0: 5, 1: 5}, [0, 1])
    assert fetch(harness, 2) == ({2: -1}, [])
    with pytest.raises(NotReady, match="producer 7"):
        fetch(harness, 2, 0)
    assert set(pending_offsets.transactions_in(harness.coordinator.state)) == {((7, -1, ("g", -1)), 1)}
    harness.marker(7, 1, commit=commit)
    harness.take_over()
    assert fetch(harness) == (after, [])
    assert harness.coordinator.state.readers.size == 200 * len(after)


def test_only_the_marker_of_their_own_transaction_ends_them(harness):
    harness.commit("", -1, ("t", 0, 5), within=(7, 1))
    harness.marker(7, 1)
    harness.commit("", -1, ("t", 0, 9), within=(7, 2))
    for producer_id, number in ((7, 1), (8, 2)):
        harness.marker(producer_id, number)
        assert harness.new == []
    assert fetch(harness) == ({0: 5}, [0])


def test_a_member_is_checked_and_a_transaction_without_one_is_not(harness):
    epoch = harness.beat("a", 0, "t").member_epoch
    assert harness.commit("a", epoch, ("t", 0, 5), nth=1) == TAKEN
    assert harness.commit("", -1, ("t", 1, 5), within=(8, 1)) == TAKEN
    assert [each.error for each in harness.commit("a", 0, ("t", 0, 6), within=(7, 1)).refused] == ["stale_member_epoch"]
    assert harness.commit("a", epoch, ("t", 0, 7), nth=2, within=(7, 1)) == TAKEN
    harness.beat("a", -1)
    fenced = harness.commit("a", epoch, ("t", 0, 5), nth=1, within=(7, 1))
    assert isinstance(fenced, MemberFenced)
    assert not fenced.outcome_unknown
    harness.marker(7, 1)  # it needs no member
    assert fetch(harness) == ({0: 7}, [1])


@pytest.mark.parametrize(
    ("markers", "offset"),
    [
        ([(7, True), (8, True)], 9),
        ([(8, True), (7, True)], 9),
        ([(8, False), (7, True)], 5),
        ([(7, True), (8, False)], 5),
    ],
)
def test_the_later_of_two_transactions_counts_whichever_ends_first(harness, markers, offset):
    harness.commit("", -1, ("t", 0, 5), nth=0, within=(7, 1))
    harness.commit("", -1, ("t", 0, 9), nth=0, within=(8, 1))
    harness.commit("", -1, ("t", 0, 5), nth=0, within=(7, 1))  # a late copy
    for producer_id, commit in markers:
        harness.take_over()
        harness.marker(producer_id, 1, commit=commit)
    assert fetch(harness) == ({0: offset}, [])


def test_a_later_commit_stands_and_late_copies_change_nothing(harness):
    epoch = harness.beat("a", 0, "t").member_epoch
    commits = [((0, 1), None), ((0, 2), (7, 1)), ((0, 3), (7, 1)), ((1, 4), (7, 1)), ((1, 5), None), ((2, 6), None)]
    for order in ((0, 1, 2, 3, 4, 5), (5, 4, 3, 2, 1, 0)):
        for nth in order:
            position, within = commits[nth]
            assert harness.commit("a", epoch, ("t", *position), nth=nth, within=within) == TAKEN
        if order[0] == 0:
            harness.commit("", -1, ("t", 2, 7), within=(8, 1))
    harness.marker(7, 1)
    harness.marker(8, 1)
    assert fetch(harness) == ({0: 3, 1: 5, 2: 7}, [])


def test_a_marker_that_was_written_in_part_is_completed_by_its_copy(harness):
    for producer_id in (7, 8):
        harness.commit("", -1, ("t", 0, producer_id), ("t", 1, producer_id), within=(producer_id, 1))
    before = len(harness.records)
    harness.marker(8, 1)
    records, catalog = harness.records[:], harness.coordinator.targets.catalog
    for kept in range(before, len(records) + 1):
        for producers in ((7, 8), (8, 7)):
            state = GroupsState()
            for record in records[:kept]:
                state.apply(record)
            harness.coordinator = GroupCoordinator(state, catalog, 0)
            for producer_id in producers:
                harness.marker(producer_id, 1)
            assert fetch(harness) == ({0: 8, 1: 8}, [])


def test_their_group_is_neither_reset_nor_deleted_nor_forgotten(harness, monkeypatch):
    crowd(monkeypatch)
    harness.commit("", -1, ("t", 0, 5), within=(7, 1))
    assert isinstance(harness.commit("", -1, ("t", 1, 0), ("t", 0, 0)), NotReady)
    with pytest.raises(GroupNotEmpty, match="open transaction"):
        harness.coordinator.delete("asker", DeleteGroup(group="g"))
    harness.wall += 5 * UNUSED_MIN
    harness.coordinator.expire_offsets(harness.wall)
    harness.marker(7, 1)
    harness.coordinator.expire_offsets(harness.wall + UNUSED_MIN - 1)
    assert fetch(harness) == ({0: 5}, [])
    harness.coordinator.expire_offsets(harness.wall + UNUSED_MIN)
    assert harness.coordinator.state.groups == {}
