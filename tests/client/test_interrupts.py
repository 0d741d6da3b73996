"""Ctrl-C anywhere in a call, and the program goes on with the client, as notebooks do: it must not stand still."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from client.tracing import interrupted
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups

from zbroker import Consumer, OffsetOutOfRange, Producer
from zbroker.testing.nodes import wait_for


@pytest.fixture(scope="module")
def broker() -> Iterator[FakeBroker]:
    with FakeBroker({"t": 1, "sent": 1}) as broker:
        with Producer(broker.server) as producer:
            for _ in range(3):
                producer.send_many("t", [b""] * 2).result(10)
        yield broker


def take(consumer: Consumer, last: int) -> list[int]:
    """Offsets up to the last one."""
    found: list[int] = []
    while last not in found:
        records = consumer.poll(5)
        assert records, f"nothing comes behind {found}"
        found += [record.offset for record in records]
    return found


def everywhere(once: Callable[[int], bool], least: int) -> None:
    """Tries it with Ctrl-C at the first function that is called, at the second, and so on."""
    at = 1
    while once(at):
        at += 1
    assert at > least


@pytest.mark.slow
def test_the_first_poll(broker: FakeBroker) -> None:
    def once(at: int) -> bool:
        with Consumer(broker.server, "t", start="earliest") as consumer:
            found = interrupted(lambda: consumer.poll(0), at)
            assert take(consumer, 5) == [0, 1, 2, 3, 4, 5], at
        return found

    everywhere(once, 10)


@pytest.mark.slow
def test_the_poll_after_an_error(broker: FakeBroker) -> None:
    with Consumer(broker.server, "t", start=99) as consumer:

        def once(at: int) -> bool:
            with pytest.raises(OffsetOutOfRange):
                consumer.poll(5)
            return interrupted(lambda: consumer.poll(5), at)

        everywhere(once, 10)


@pytest.mark.slow
def test_seek_pause_and_resume(broker: FakeBroker) -> None:
    def pause() -> None:
        consumer.pause()
        consumer.resume()

    def once(at: int) -> bool:
        consumer.seek("t", 0, 0)
        assert [record.offset for record in consumer.poll(5, 1)] == [0]
        found = interrupted(pause, at)
        consumer.resume()
        assert take(consumer, 5) == [1, 2, 3, 4, 5], at
        consumer.seek("t", 0, 0)
        assert [record.offset for record in consumer.poll(5, 1)] == [0]
        if interrupted(lambda: consumer.seek("t", 0, 3), at):
            assert take(consumer, 5) in ([1, 2, 3, 4, 5], [3, 4, 5]), at
        return found

    with Consumer(broker.server, "t", start="earliest") as consumer:
        take(consumer, 5)
        everywhere(once, 20)


@pytest.mark.slow
def test_a_poll_that_takes_a_lone_batch() -> None:
    with (
        FakeBroker({"t": 1}) as broker,
        Producer(broker.server) as producer,
        Consumer(broker.server, "t", start="earliest") as consumer,
    ):

        def once(at: int) -> bool:
            take(consumer, producer.send("t", b"").result(10).offset)
            offset, records = producer.send("t", b"").result(10).offset, []
            wait_for(lambda: consumer._fetcher.ready, 10, "the batch")
            found = interrupted(lambda: records.extend(consumer.poll(5)), at)
            assert ([record.offset for record in records] or take(consumer, offset)) == [offset], at
            return found

        everywhere(once, 15)


@pytest.mark.slow
def test_the_first_record_that_is_sent(broker: FakeBroker) -> None:
    def once(at: int) -> bool:
        with Producer(broker.server, linger_ms=0) as producer:
            found = interrupted(lambda: producer.send("sent", b""), at)
            producer.send("sent", b"").result(5)
        return found

    everywhere(once, 10)


@pytest.mark.slow
def test_a_poll_that_hears_of_partitions() -> None:
    """A partition of which the application does not hear would be skipped to, or never given back to the group."""
    groups, tp = FakeGroups({"t": 1}, sharing=False), ("t", 0)
    heard: list[Any] = []
    with (
        FakeBroker({"t": 1}, groups) as broker,
        Consumer(broker.server, "t", group="g", on_assigned=heard.append, on_revoked=heard.append) as consumer,
    ):
        assert consumer._coordinator is not None
        subscription, membership = consumer._subscription, consumer._coordinator.membership

        def poll(owner: str, at: int) -> bool:
            groups.give(owner, tp)
            wait_for(lambda: subscription.events, 10, "news of the partition")
            found = interrupted(lambda: consumer.poll(0), at)
            consumer.poll(0)
            return found

        def once(at: int) -> bool:
            heard.clear()
            found = poll(membership.member_id, at)
            assert [tp] in heard, at
            found |= poll("another", at)
            wait_for(lambda: not membership.owned, 10, "the partition to be given back")
            return found

        consumer.poll(0)
        wait_for(lambda: groups.members, 10, "the member")
        everywhere(once, 20)
