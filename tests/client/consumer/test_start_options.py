"""Where a consumer begins, and what becomes of an offset that is not there: the same, however the offset was given."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups

from zbroker import AsyncConsumer, Consumer, InvalidRequest, OffsetOutOfRange, Producer, Record
from zbroker.errors import InvalidTimestamp
from zbroker.protocol.messages import Fetch, GroupOffset

FIRST, END = 60, 100
"""What retention has left of a hundred records."""


@pytest.fixture
def groups() -> FakeGroups:
    return FakeGroups({"t": 1})


@pytest.fixture
def broker(groups: FakeGroups) -> Iterator[FakeBroker]:
    with FakeBroker({"t": 1}, groups) as broker:
        with Producer(broker.server) as producer:
            for _ in range(5):
                producer.send_many("t", [b""] * 20).result(10)
        expire(broker, FIRST)
        yield broker


@pytest.mark.parametrize("factor", [0.001, 1000, 1_000_000])
def test_a_time_in_another_unit_is_refused_before_anything_is_sent(factor: float) -> None:
    wrong = int(time.time() * 1000 * factor)
    with Producer("nowhere.invalid:5550") as producer:
        with pytest.raises(InvalidTimestamp):
            producer.send("t", b"", timestamp=wrong)
        with pytest.raises(InvalidTimestamp):
            producer.send_many("t", [b""], timestamp=wrong)
    with pytest.raises(InvalidTimestamp):
        Consumer("nowhere.invalid:5550", "t", start=("time", wrong))


def expire(broker: FakeBroker, before: int) -> None:
    """Retention deletes batches."""
    partition = broker.topics["t"][0]
    partition.batches = [one for one in partition.batches if one[0] >= before]
    partition.start = before


def take(consumer: Consumer, count: int) -> list[int]:
    found: list[Record] = []
    while len(found) < count:
        found += consumer.poll(10)
    return [record.offset for record in found]


def by_start(broker: FakeBroker, offset: int, **options: Any) -> Consumer:
    return Consumer(broker.server, "t", start=offset, **options)


def by_dict(broker: FakeBroker, offset: int, **options: Any) -> Consumer:
    return Consumer(broker.server, "t", start={("t", 0): offset}, **options)


def by_seek(broker: FakeBroker, offset: int, **options: Any) -> Consumer:
    consumer = Consumer(broker.server, "t", start="earliest", **options)
    consumer.seek("t", 0, offset)
    return consumer


def by_seek_while_it_reads(broker: FakeBroker, offset: int, **options: Any) -> Consumer:
    consumer = Consumer(broker.server, "t", start="earliest", **options)
    take(consumer, END - FIRST)
    consumer.seek("t", 0, offset)
    consumer.pause()
    consumer.resume()
    return consumer


Way = Callable[..., Consumer]
WAYS = [by_start, by_dict, by_seek, by_seek_while_it_reads]


@pytest.mark.parametrize("offset", [0, FIRST - 1, END + 1, 10**9])
@pytest.mark.parametrize("way", WAYS)
def test_an_offset_that_is_not_there_is_told_until_the_application_decides(
    broker: FakeBroker, way: Way, offset: int
) -> None:
    with way(broker, offset) as consumer:
        for _ in range(3):
            with pytest.raises(OffsetOutOfRange) as caught:
                consumer.poll(10)
            details = caught.value.details
            assert (details["offset"], details["start"], details["end"]) == (offset, FIRST, END)
        consumer.seek("t", 0, FIRST + 5)
        assert take(consumer, 1)[0] == FIRST + 5


def test_several_partitions_are_told_one_after_the_other_and_each_only_once_a_call() -> None:
    with FakeBroker({"t": 3}) as broker:
        with Producer(broker.server) as producer:
            for partition in range(3):
                producer.send_many("t", [b""] * 3, partition=partition).result(10)
        with Consumer(broker.server, "t", start=9) as consumer:
            told = []
            for _ in range(12):
                with pytest.raises(OffsetOutOfRange) as caught:
                    consumer.poll(10)
                told.append(caught.value.details["partition"])
                assert len(consumer._fetcher.ready) <= 6, "errors do not pile up"
            assert set(told) == {0, 1, 2}
            for partition in range(3):
                consumer.seek("t", partition, 2)
            found: list[Record] = []
            while len(found) < 3:
                found += consumer.poll(10)
            assert {one.offset for one in found} == {2}


def test_the_same_in_asyncio(broker: FakeBroker) -> None:
    async def work() -> None:
        async with AsyncConsumer(broker.server, "t", start={("t", 0): 5}) as consumer:
            for _ in range(2):
                with pytest.raises(OffsetOutOfRange):
                    await consumer.poll(10)
                with pytest.raises(OffsetOutOfRange):
                    await anext(aiter(consumer))

    asyncio.run(work())


@pytest.mark.parametrize("offset", [0, END + 1])
@pytest.mark.parametrize("way", [by_start, by_dict])
def test_who_has_said_where_to_go_on_is_not_asked(broker: FakeBroker, way: Way, offset: int) -> None:
    with way(broker, offset, on_out_of_range="earliest") as consumer:
        assert take(consumer, 1)[0] == FIRST


def committed(groups: FakeGroups, broker: FakeBroker, offset: int) -> None:
    groups.offsets["t", 0] = GroupOffset(topic_id=broker.ids["t"], topic="t", partition=0, offset=offset)


@pytest.mark.parametrize(
    ("options", "first"), [({"group": "g"}, FIRST), ({"group": "g", "start": "latest"}, END), ({}, END)]
)
@pytest.mark.parametrize("is_async", [False, True])
def test_only_a_group_starts_at_the_earliest_record_by_default(broker, options, first, is_async):
    async def read_async():
        async with AsyncConsumer(broker.server, "t", until_end=True, **options) as consumer:
            return [record.offset async for record in consumer]

    def read_sync():
        with Consumer(broker.server, "t", until_end=True, **options) as consumer:
            return [record.offset for record in consumer]

    assert (asyncio.run(read_async()) if is_async else read_sync()) == list(range(first, END))


@pytest.mark.parametrize("start", ["latest", "earliest", 0, {("t", 0): 0}])
def test_a_group_goes_on_with_what_retention_has_left(broker: FakeBroker, groups: FakeGroups, start: Any) -> None:
    """Nothing that is there is skipped; what is gone is in the log as a warning."""
    committed(groups, broker, 10)
    with Consumer(broker.server, "t", group="g", start=start) as consumer:
        assert take(consumer, 1)[0] == FIRST


@pytest.mark.parametrize(("offset", "policy"), [(10, "raise"), (END + 1, None), (END + 1, "raise")])
def test_a_groups_position_that_is_not_there_is_told_until_somebody_decides(
    broker: FakeBroker, groups: FakeGroups, offset: int, policy: Any
) -> None:
    committed(groups, broker, offset)
    with Consumer(broker.server, "t", group="g", on_out_of_range=policy) as consumer:
        for _ in range(3):
            with pytest.raises(OffsetOutOfRange):
                take(consumer, 1)


@pytest.mark.slow
def test_who_follows_the_latest_records_and_falls_behind_does_not_skip_what_is_left(
    broker: FakeBroker,
) -> None:
    with Consumer(broker.server, "t", start="latest", buffer_bytes=1, fetch_bytes=1) as consumer:
        assert consumer.poll(0.2) == []
        with Producer(broker.server) as producer:
            for _ in range(5):
                producer.send_many("t", [b""] * 20).result(10)
        assert consumer.poll(10, 1)[0].offset == END  # more would let it read on meanwhile
        expire(broker, END + 80)
        with pytest.raises(OffsetOutOfRange):
            take(consumer, 99)


@pytest.mark.parametrize("start", [{"t": 3}, {("t",): 3}, {("t", "0"): 3}, {0: 3}])
def test_a_dict_of_anything_but_partitions_is_refused(start: Any) -> None:
    with pytest.raises(InvalidRequest, match="by \\(topic, partition\\)"):
        Consumer("localhost:1", "t", start=start)


def test_a_partition_that_the_dict_does_not_name_is_read_from_its_first_record() -> None:
    with FakeBroker({"t": 2}) as broker:
        with Producer(broker.server) as producer:
            for partition in range(2):
                producer.send_many("t", [b""] * 3, partition=partition).result(10)
        with Consumer(broker.server, "t", start={("t", 0): 2}) as consumer:
            found: list[Record] = []
            while len(found) < 4:
                found += consumer.poll(10)
        assert sorted((one.partition, one.offset) for one in found) == [
            (0, 2), (1, 0), (1, 1), (1, 2),
        ]  # fmt: skip


# The last records, and an end ---


def read(broker: FakeBroker, **options: Any) -> list[int]:
    with Consumer(broker.server, "t", **options) as consumer:
        return [record.offset for record in consumer]


@pytest.mark.parametrize(("count", "first"), [(0, END), (7, END - 7), (1000, FIRST)])
def test_the_last_records_can_be_asked_for(broker: FakeBroker, count: int, first: int) -> None:
    assert read(broker, start=("last", count), until_end=True) == list(range(first, END))
    with Consumer(broker.server, "t", start="earliest") as consumer:
        take(consumer, 1)
        consumer.seek("t", 0, ("last", 3))
        assert take(consumer, 3) == [END - 3, END - 2, END - 1]


@pytest.mark.slow
def test_a_time_can_be_the_end(broker: FakeBroker) -> None:
    with Producer(broker.server) as producer:
        for hour in range(4):
            producer.send("t", b"", timestamp=2**42 + hour).result(10)
    until = ("time", 2**42 + 2)
    assert read(broker, start="earliest", until=until) == list(range(FIRST, END + 2))
    assert read(broker, start=("time", 2**42 + 1), until=until) == [END + 1]
    assert read(broker, start=END + 1, until=until) == [END + 1]
    assert read(broker, start="latest", until=until) == []
    assert read(broker, start=END, until=("time", 2**43)) == list(range(END, END + 4))
    with pytest.raises(InvalidRequest, match="until is a datetime"):
        Consumer(broker.server, "t", until="earliest")  # type: ignore[arg-type]


@pytest.mark.parametrize("start", [("last", 1000), ("time", 1)])
def test_retention_may_delete_what_is_about_to_be_read(start: Any) -> None:
    """Between the answer where to begin and the first record."""
    first = [0]

    def delete(broker: FakeBroker, request: Any, _body: Any) -> None:
        if isinstance(request, Fetch) and first[0]:
            expire(broker, first[0])

    with FakeBroker({"t": 1}, delete) as broker:
        with Producer(broker.server) as producer:
            for _ in range(2):
                producer.send_many("t", [b""] * 20).result(10)
        first[0] = 20
        assert read(broker, start=start, until_end=True) == list(range(20, 40))
