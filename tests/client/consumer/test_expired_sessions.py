"""Which calls join a group again after a gap in the network, and which calls raise `MemberFenced`."""

import asyncio
from itertools import islice
from unittest.mock import Mock

import pytest
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups
from support.patience import PATIENCE

from zbroker import AsyncConsumer, Consumer, MemberFenced, Producer
from zbroker.client.logger import log
from zbroker.protocol.messages import GroupHeartbeat
from zbroker.testing.nodes import wait_for

TOPICS = {"t": 1}
OPTIONS = {"group": "g", "start": "earliest", "commit_interval": 1000}


@pytest.fixture
def groups():
    return FakeGroups(TOPICS)


@pytest.fixture
def server(groups):
    with FakeBroker(TOPICS, groups) as broker:
        with Producer(broker.server) as producer:
            producer.send_many("t", [b"x"] * 10)
        yield broker.server


def expire(groups, consumer):
    (name,) = groups.members
    groups.fence(name)
    wait_for(lambda: consumer._subscription.error, PATIENCE, "the fencing")


def read_three(groups, consumer):
    """Returns the first records, none of which is committed."""
    first = next(iter(consumer))
    wait_for(groups.committed, PATIENCE, "the commit of the start")
    return [first, *islice(consumer, 2)]


def test_an_iteration_joins_again_and_logs_that_records_may_repeat(server, groups, monkeypatch):
    monkeypatch.setattr(log, "warning", Mock())
    lost, offsets = [], []
    with Consumer(server, "t", on_lost=lost.extend, until_end=True, **OPTIONS) as consumer:
        for record in consumer:
            offsets.append(record.offset)
            if len(offsets) == 1:
                expire(groups, consumer)
    assert (offsets, lost, groups.committed()) == ([0, *range(10)], [("t", 0)], {("t", 0): 10})
    assert ["records may repeat" in call.args[0] for call in log.warning.call_args_list] == [True]


def test_an_asynchronous_iteration_joins_again(server, groups):
    async def read():
        async with AsyncConsumer(server, "t", until_end=True, **OPTIONS) as consumer:
            await anext(consumer)
            expire(groups, consumer)
            return [record.offset async for record in consumer]

    assert asyncio.run(read()) == [*range(10)]


@pytest.mark.parametrize(
    ("auto_commit", "call"), [(True, Consumer.poll), (True, Consumer.commit), (False, lambda it: next(iter(it)))]
)
def test_other_calls_raise(server, groups, auto_commit, call):
    with Consumer(server, "t", auto_commit=auto_commit, **OPTIONS) as consumer:
        next(iter(consumer))
        expire(groups, consumer)
        with pytest.raises(MemberFenced):
            call(consumer)


@pytest.mark.slow
def test_an_iteration_with_a_stuck_handler_raises(server, groups):
    with Consumer(server, "t", max_poll_interval=0.1, **OPTIONS) as consumer:
        next(iter(consumer))
        wait_for(lambda: groups.left, PATIENCE, "leaving")
        with pytest.raises(MemberFenced, match="max_poll_interval"):
            next(iter(consumer))


def test_records_from_before_the_gap_cannot_be_committed_until_they_have_come_again(server, groups):
    with Consumer(server, "t", **OPTIONS) as consumer:
        *_, last = read_three(groups, consumer)
        expire(groups, consumer)
        assert next(iter(consumer)).offset == 0
        for offsets in (last, last, {("t", 0): 3}, None):
            with pytest.raises(MemberFenced, match="nothing was committed"):
                consumer.commit(offsets)
        assert groups.committed() == {("t", 0): 0}
        for record in islice(consumer, 2):
            consumer.commit(record)
            consumer.commit()
        assert groups.committed() == {("t", 0): 3}


def test_a_commit_after_the_gap_succeeds_if_it_leaves_out_no_earlier_record(server, groups):
    with Consumer(server, "t", **OPTIONS) as consumer:
        read_three(groups, consumer)
        expire(groups, consumer)
        first, *_ = islice(consumer, 3)
        consumer.commit()
        expire(groups, consumer)
        assert next(iter(consumer)).offset == 3
        consumer.commit()
        with pytest.raises(MemberFenced):
            consumer.commit(first)
        assert groups.committed() == {("t", 0): 4}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("details", "outcome"), [({"instance_taken": False}, 0), ({"instance_taken": True}, "replaced"), ({}, "session")]
)
def test_a_static_member_joins_again_only_if_it_is_known_to_have_no_successor(server, groups, details, outcome):
    def answer_old_member(answer):
        groups.hook = lambda it: answer if isinstance(it, GroupHeartbeat) and it.member_id == name else None

    with Consumer(server, "t", instance="desk", session_timeout=1, **OPTIONS) as consumer:
        next(iter(consumer))
        (name,) = groups.members
        answer_old_member("drop")
        wait_for(lambda: consumer._subscription.interrupted, PATIENCE, "the end of the session")
        answer_old_member(MemberFenced("out", **details))
        try:
            found = next(iter(consumer)).offset
        except MemberFenced as error:
            found = error.details["reason"]
        assert found == outcome
