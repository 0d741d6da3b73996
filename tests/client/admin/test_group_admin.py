"""`Admin` and groups: on a real node, and where a script refuses."""

from __future__ import annotations

import asyncio
import datetime
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups

from zbroker import (
    Admin,
    AsyncAdmin,
    Consumer,
    GroupNotEmpty,
    InvalidRequest,
    NotCoordinator,
    NotReady,
    Producer,
    RequestTimedOut,
    TopicPartition,
    UnknownGroup,
    UnknownPartition,
    UnknownTopic,
)
from zbroker.client.admin import group_operations
from zbroker.protocol.messages import (
    CommitOffsets,
    CommitOffsetsReply,
    DescribeGroup,
    DrainNode,
    GroupOffset,
    ListGroups,
)
from zbroker.testing.nodes import NodeProcess

HOUR_MS = 3_600_000


@pytest.fixture
def admin(node: NodeProcess) -> Iterator[Admin]:
    """Of a node with ten records in each of two partitions, half of them an hour old."""
    with Admin(node.servers) as client:
        client.create_topic("sales", partitions=2)
        now = int(time.time() * 1000)
        with Producer(node.servers) as producer:
            for number in range(20):
                at = now - (2 * HOUR_MS if number < 10 else 0)
                producer.send("sales", b"%d" % number, partition=number % 2, timestamp=at)
        yield client


def read(servers: str, count: int, **options: Any) -> Consumer:
    """A member that has been handed so many records, and has committed them."""
    consumer = Consumer(servers, "sales", group="g", start="earliest", client_id="reader", **options)
    found = 0
    while found < count:
        found += len(consumer.poll(10, count - found))
    consumer.commit()
    return consumer


def offsets(admin: Admin) -> dict[int, int | None]:
    return {one.partition: one.offset for one in admin.describe_group("g").offsets}


def test_a_group_is_described_with_members_and_lag(node: NodeProcess, admin: Admin) -> None:
    assert admin.groups() == []
    with pytest.raises(UnknownGroup):
        admin.describe_group("g")
    with read(node.servers, 20, instance="i1") as consumer:
        consumer.commit({("sales", 0): 4, ("sales", 1): 10})
        found = admin.describe_group("g")
        assert (found.name, found.coordinator, found.state) == ("g", "node1", "stable")
        (member,) = found.members
        assert (member.instance, member.client, member.topics) == ("i1", "reader", ("sales",))
        assert member.assignment == member.target == (("sales", 0), ("sales", 1))
        assert [(one.offset, one.high_watermark, one.lag) for one in found.offsets] == [
            (4, 10, 6), (10, 10, 0),
        ]  # fmt: skip
        assert {one.member for one in found.offsets} == {member.id}
        assert found.lag == 6
        assert [(one.name, one.members) for one in admin.groups()] == [("g", 1)]


def test_a_group_without_members_is_put_anywhere(node: NodeProcess, admin: Admin) -> None:
    read(node.servers, 20).close()
    assert offsets(admin) == {0: 10, 1: 10}
    for to, expected in (
        ("earliest", 0), (7, 7), (99, 10), (("shift", -3), 7), (("shift", 100), 10), ("latest", 10),
        (datetime.timedelta(hours=1), 5), (("shift", -100), 0),
    ):  # fmt: skip
        before = offsets(admin)
        planned = admin.reset_group("g", to, dry_run=True)
        assert offsets(admin) == before
        assert admin.reset_group("g", to) == planned
        assert [one.after for one in planned] == [expected, expected], to
        assert offsets(admin) == {0: expected, 1: expected}
    admin.reset_group("g", "latest", topics=[("sales", 1)])
    assert offsets(admin) == {0: 0, 1: 10}
    admin.reset_group("g", {("sales", 0): 3})
    assert offsets(admin) == {0: 3, 1: 10}
    with read(node.servers, 7) as consumer:
        assert consumer.position() == {("sales", 0): 10, ("sales", 1): 10}


def test_a_reset_that_moves_nothing_is_a_commit_all_the_same(node: NodeProcess, admin: Admin) -> None:
    """An old group that is put where it is already is in use again."""
    read(node.servers, 20).close()
    before = {one.partition: one.time for one in admin.describe_group("g").offsets}
    admin.reset_group("g", "latest")
    after = {one.partition: one.time for one in admin.describe_group("g").offsets}
    assert offsets(admin) == {0: 10, 1: 10}
    assert all(after[number] > before[number] for number in (0, 1)), (before, after)


def test_a_group_that_does_not_exist_is_made_by_a_reset_that_names_topics(node: NodeProcess, admin: Admin) -> None:
    with pytest.raises(UnknownGroup):
        admin.reset_group("g", "earliest")
    (first, second) = admin.reset_group("g", 6, "sales")
    assert (first.before, first.after, second.after) == (None, 6, 6)
    with read(node.servers, 8) as consumer:
        assert sum(consumer.position().values()) == 20


@pytest.mark.parametrize(("to", "topics", "error"), [
    ("sometime", None, InvalidRequest), (-1, None, InvalidRequest), ({}, None, InvalidRequest),
    ({("sales", 0): -1}, None, InvalidRequest), (("shift", 1.5), None, InvalidRequest),
    (3, [], InvalidRequest), (3, [7], InvalidRequest), (3, ["nonesuch"], UnknownTopic),
    (3, [("sales", 2)], UnknownPartition), (("shift", 1), ["sales"], InvalidRequest),
])  # fmt: skip
def test_a_reset_to_nonsense_is_refused(admin: Admin, to: Any, topics: Any, error: type[Exception]) -> None:
    with pytest.raises(error):
        admin.reset_group("new", to, topics if topics is not None else "sales")


def test_a_group_with_members_is_left_alone(node: NodeProcess, admin: Admin) -> None:
    with read(node.servers, 20):
        for change in (
            lambda: admin.reset_group("g", "earliest"),
            lambda: admin.reset_group("g", "earliest", dry_run=True),
            lambda: admin.delete_offsets("g", "sales"),
            lambda: admin.delete_group("g"),
        ):
            with pytest.raises(GroupNotEmpty):
                change()
    assert offsets(admin) == {0: 10, 1: 10}


def test_offsets_and_groups_are_deleted(node: NodeProcess, admin: Admin) -> None:
    read(node.servers, 20).close()
    gone = admin.delete_offsets("g", [("sales", 0)])
    assert [(one.partition, one.before, one.after) for one in gone] == [(0, 10, None)]
    assert offsets(admin) == {1: 10}
    admin.delete_group("g")
    with pytest.raises(UnknownGroup):
        admin.delete_group("g")


def test_the_asyncio_face_does_the_same(node: NodeProcess, admin: Admin) -> None:
    read(node.servers, 20).close()

    async def work() -> None:
        async with AsyncAdmin(node.servers) as client:
            assert [one.name for one in await client.groups()] == ["g"]
            assert (await client.describe_group("g")).lag == 0
            assert len(await client.reset_group("g", "earliest", dry_run=True)) == 2
            assert len(await client.delete_offsets("g", "sales")) == 2
            await client.delete_group("g")

    asyncio.run(work())


def test_a_coordinator_that_moves_or_starts_is_asked_again() -> None:
    groups = FakeGroups({"t": 1})
    refused: list[type] = []

    def hook(request: Any) -> Any:
        if isinstance(request, DescribeGroup | ListGroups) and refused.count(type(request)) < 3:
            refused.append(type(request))
            return (NotCoordinator if isinstance(request, DescribeGroup) else NotReady)("not now")
        return None

    groups.hook = hook
    with FakeBroker({"t": 1, "__groups": 1}, groups) as broker, Admin(broker.server) as admin:
        assert admin.describe_group("g").coordinator == "fake"
        assert [one.name for one in admin.groups()] == ["g"]
    assert len(refused) == 6


# Errors that are not for the whole ---


@pytest.mark.parametrize(("refused", "unknown"), [([0], True), ([0, 1], False)], ids=["a part", "all"])
def test_a_reset_of_which_a_part_is_refused_says_so(refused: list[int], unknown: bool) -> None:
    offsets = {TopicPartition("t", number): (5, -1) for number in range(2)}
    flow = group_operations._commit("g", offsets)
    (request,) = flow.send(None)
    assert isinstance(request.message, CommitOffsets)
    errors = [GroupOffset(topic="t", partition=number, offset=5, error="unknown_topic") for number in refused]
    with pytest.raises(UnknownTopic) as caught:
        flow.send([CommitOffsetsReply(refused=errors)])
    assert caught.value.outcome_unknown is unknown


def drain(server: str) -> None:
    """Of a node that the cluster does not have."""
    with Admin(server) as admin:
        admin.drain("n9")


def drain_async(server: str) -> None:
    """The same with asyncio."""

    async def run() -> None:
        async with AsyncAdmin(server) as admin:
            await admin.drain("n9")

    asyncio.run(run())


@pytest.mark.parametrize("change", [drain, drain_async])
def test_a_change_that_is_refused_after_an_unanswered_attempt_may_have_been_made(
    change: Callable[[str], None],
) -> None:
    answers = iter([RequestTimedOut("slow"), InvalidRequest("no node n9, or not any more")])

    def intercept(_broker: FakeBroker, request: Any, _body: Any) -> Any:
        return next(answers) if isinstance(request, DrainNode) else None

    with (
        FakeBroker({"t": 1}, intercept) as broker,
        pytest.raises(InvalidRequest, match="may have been carried out") as caught,
    ):
        change(broker.server)
    assert caught.value.outcome_unknown


def test_a_partition_added_to_a_stopped_group_has_lag_and_is_reset(admin, node):
    with Consumer(node.servers, "sales", group="g", start="latest", until_end=True) as consumer:
        assert list(consumer) == []
    admin.alter_topic("sales", partitions=3)
    with Producer(node.servers) as producer:
        producer.send("sales", b"new", partition=2)
    admin.reset_group("g", ("shift", -2))
    assert [one.lag for one in admin.describe_group("g").offsets] == [2, 2, 1]
    admin.reset_group("g", "latest")
    assert [one.offset for one in admin.describe_group("g").offsets] == [10, 10, 1]
