"""What a consumer hands over is neither lost nor counted twice: errors behind records, Ctrl-C, pauses, cancelling."""

from __future__ import annotations

import asyncio
import gc
import linecache
import os
import sys
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from math import inf
from typing import Any

import pytest
from client.consumer.member_harness import MemberHarness, topic_id, tp
from client.tracing import traced_by
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups
from support.patience import PATIENCE

from zbroker import AsyncConsumer, Consumer, OffsetOutOfRange, Producer, Record, ZBrokerError
from zbroker.client.aio.consumer import LOOP_SLICE
from zbroker.client.consumer.fetch_collector import MAX_UNPACKED_BYTES
from zbroker.client.waiter import run
from zbroker.errors import ClientClosed
from zbroker.protocol.messages import Fetch, FetchReply, GroupOffset
from zbroker.testing.nodes import wait_for

Trouble = dict[int, ZBrokerError]


@pytest.fixture
def trouble() -> Trouble:
    """Offsets from which on a fetch is refused."""
    return {}


@pytest.fixture
def broker(trouble: Trouble) -> Iterator[FakeBroker]:
    def refuse(_broker: FakeBroker, request: Any, _body: Any) -> Any:
        return trouble.get(request.offset) if isinstance(request, Fetch) else None

    with FakeBroker({"t": 2}, refuse) as broker:
        yield broker


@pytest.fixture
def groups() -> FakeGroups:
    return FakeGroups({"t": 1})


@pytest.fixture
def coordinator(groups: FakeGroups) -> Iterator[FakeBroker]:
    with FakeBroker({"t": 1}, groups) as broker:
        yield broker


def fill(broker: FakeBroker, *counts: int, partition: int = 0) -> None:
    """Batches of so many records; the value is the offset."""
    first = broker.topics["t"][partition].end
    with Producer(broker.server) as producer:
        for count in counts:
            values = [b"%d" % offset for offset in range(first, first + count)]
            producer.send_many("t", values, partition=partition).result(10)
            first += count


def begin(consumer: Consumer | AsyncConsumer, items: int) -> None:
    """Begins to read, and waits until so many batches and errors wait to be handed over."""
    run(consumer._begin_call)  # which does not wait

    def ready() -> bool:
        found = consumer._fetcher.ready.copy()
        batches = sum(len(item.batch.batches()) for item in found if item.batch)
        return batches + sum(item.error is not None for item in found) >= items

    wait_for(ready, PATIENCE, "what is to be ready")


def offsets(records: list[Record]) -> list[int]:
    return [record.offset for record in records]


def test_positions_are_known_of_partitions_that_wait_behind_others(broker: FakeBroker) -> None:
    for partition in range(2):
        fill(broker, 3, partition=partition)
    with Consumer(broker.server, "t", start="earliest") as consumer:
        begin(consumer, 2)
        assert consumer.position() == {("t", 0): 0, ("t", 1): 0}
        assert consumer.lag() == {("t", 0): 3, ("t", 1): 3}


# Memory ---


@pytest.mark.slow
def test_memory_goes_by_what_records_come_to_and_not_by_how_well_they_are_compressed(
    broker: FakeBroker,
) -> None:
    size, count = 100_000, 300
    with Producer(broker.server, compression="zstd") as producer:
        producer.send_many("t", [bytes(size)] * count, partition=0).result(10)
    assert sum(len(one[2]) for one in broker.topics["t"][0].batches) < size
    with Consumer(broker.server, "t", start="earliest", until_end=True) as consumer:
        polls = []
        while found := consumer.poll(10, 5000):
            polls.append(sum(len(record.value) for record in found))
        assert sum(polls) == size * count
        assert max(polls) <= MAX_UNPACKED_BYTES + (1 << 20), "no more than that, and a batch"
    with Consumer(broker.server, "t", start="earliest", buffer_bytes=1 << 20) as consumer:
        begin(consumer, 3)  # of 500 kB each
        assert consumer._fetcher.buffer.is_full(), "what waits counts as what it comes to"


def test_the_parsed_headers_of_small_batches_fill_the_buffer_too(broker: FakeBroker) -> None:
    fill(broker, *[1] * 20)
    stored = sum(len(one[2]) for one in broker.topics["t"][0].batches)
    with Consumer(broker.server, "t", start="earliest", buffer_bytes=3 * stored) as consumer:
        begin(consumer, 20)
        assert consumer._fetcher.buffer.is_full()


# An error behind records ---


def refuse_at_five(broker: FakeBroker, trouble: Trouble) -> None:
    fill(broker, 5)
    trouble[5] = OffsetOutOfRange("offset 5 is refused", start=0, end=5)


READING = {"start": "earliest", "partitions": [0], "on_out_of_range": "raise"}


def test_an_error_behind_a_batch_is_raised_by_the_next_poll(broker: FakeBroker, trouble: Trouble) -> None:
    refuse_at_five(broker, trouble)
    with Consumer(broker.server, "t", **READING) as consumer:
        begin(consumer, 2)
        trouble.clear()
        assert offsets(consumer.poll(10)) == [0, 1, 2, 3, 4]
        with pytest.raises(OffsetOutOfRange, match="refused"):
            consumer.poll(10)
        fill(broker, 2)
        assert offsets(consumer.poll(10)) == [5, 6]


def test_an_error_behind_a_batch_ends_an_iteration_and_the_next_goes_on(broker: FakeBroker, trouble: Trouble) -> None:
    refuse_at_five(broker, trouble)
    with Consumer(broker.server, "t", **READING) as consumer:
        begin(consumer, 2)
        trouble.clear()
        records = iter(consumer)
        assert [next(records).offset for _ in range(5)] == [0, 1, 2, 3, 4]
        with pytest.raises(OffsetOutOfRange, match="refused"):
            next(records)
        fill(broker, 2)
        assert next(iter(consumer)).offset == 5


def test_an_error_behind_a_batch_is_told_to_tasks(broker: FakeBroker, trouble: Trouble) -> None:
    refuse_at_five(broker, trouble)

    async def work() -> None:
        async with AsyncConsumer(broker.server, "t", **READING) as consumer:
            begin(consumer, 2)
            assert offsets(await consumer.poll(10)) == [0, 1, 2, 3, 4]
            with pytest.raises(OffsetOutOfRange, match="refused"):
                await consumer.poll(10)
            with pytest.raises(OffsetOutOfRange, match="refused"):
                await anext(aiter(consumer))
            trouble.clear()
            fill(broker, 2)
            assert (await anext(aiter(consumer))).offset == 5

    asyncio.run(work())


def test_an_iteration_ends_when_its_consumer_is_closed_in_the_loop(broker: FakeBroker) -> None:
    fill(broker, 5)
    consumer = Consumer(broker.server, "t", start="earliest", partitions=[0])
    seen = []
    for record in consumer:
        seen.append(record.offset)
        if record.offset == 2:
            consumer.close()
    assert seen == [0, 1, 2]
    assert consumer.position("t", 0) == 3


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(os, "fork"), reason="there is no fork")
def test_an_iteration_is_refused_in_a_forked_child_and_goes_on_in_the_parent(
    broker: FakeBroker,
) -> None:
    fill(broker, 5)
    with Consumer(broker.server, "t", start="earliest", partitions=[0]) as consumer:
        records = iter(consumer)
        assert next(records).offset == 0
        child = os.fork()
        if child == 0:
            try:
                next(records)
            except ClientClosed:
                os._exit(7)
            finally:
                os._exit(1)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 7
        assert [next(records).offset for _ in range(4)] == [1, 2, 3, 4]


# Ctrl-C ---


def interrupted_at(value: bytes) -> Callable[[bytes], bytes]:
    """A deserializer that Ctrl-C interrupts, once, at a value."""
    left = [value]

    def deserialize(found: bytes) -> bytes:
        if found in left:
            left.clear()
            raise KeyboardInterrupt
        return found

    return deserialize


@pytest.mark.parametrize("before", [0, 2])
def test_ctrl_c_in_a_poll_loses_nothing(broker: FakeBroker, before: int) -> None:
    fill(broker, 5, 5, 5)
    with Consumer(broker.server, "t", start="earliest", partitions=[0], deserializer=interrupted_at(b"12")) as consumer:
        begin(consumer, 3)
        if before:
            assert offsets(consumer.poll(10, before)) == list(range(before))
        with pytest.raises(KeyboardInterrupt):
            consumer.poll(10)
        assert consumer.position("t", 0) == before
        assert offsets(consumer.poll(10)) == list(range(before, 15))
        assert consumer.position("t", 0) == 15
        assert consumer._fetcher.buffer.waiting_bytes == 0


@pytest.mark.parametrize("before", [0, 2])
def test_what_ctrl_c_kept_from_being_handed_over_is_not_committed(
    coordinator: FakeBroker, groups: FakeGroups, before: int
) -> None:
    fill(coordinator, 5, 5)
    consumer = Consumer(coordinator.server, "t", group="g", start="earliest", deserializer=interrupted_at(b"7"))
    begin(consumer, 2)
    if before:
        assert offsets(consumer.poll(10, before)) == list(range(before))
    with pytest.raises(KeyboardInterrupt):
        consumer.poll(10)
    consumer.close()
    assert groups.committed() == {("t", 0): before}


@pytest.mark.parametrize("face", [Consumer, AsyncConsumer])
def test_ctrl_c_on_the_way_back_to_the_caller_loses_nothing(
    broker: FakeBroker, face: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It comes when all records are taken, and before the caller has them."""
    fill(broker, 5, 5)
    consumer = face(broker.server, "t", start="earliest", partitions=[0])
    begin(consumer, 2)

    def poll() -> Any:
        found = consumer.poll(10)
        return asyncio.run(found) if face is AsyncConsumer else found

    with monkeypatch.context() as patch:
        real = face._wait_for

        async def interrupted(self: Any, take: Any, timeout: Any, **options: Any) -> Any:
            found = await real(self, take, timeout, **options)
            assert found
            raise KeyboardInterrupt

        patch.setattr(face, "_wait_for", interrupted)
        with pytest.raises(KeyboardInterrupt):
            poll()
    assert offsets(poll()) == list(range(10))
    closing = consumer.close()
    if face is AsyncConsumer:
        asyncio.run(closing)


def interrupt_at(line: int) -> Callable[..., Any]:
    """A trace function that raises Ctrl-C at the so manieth line of what hands records out."""
    left = [line]

    def each_line(frame: Any, event: str, _arg: Any) -> Any:
        line = linecache.getline(frame.f_code.co_filename, frame.f_lineno).lstrip()
        if event == "line" and not line.startswith("with "):  # a lock is let go whenever it comes
            left[0] -= 1
            if left[0] == 0:
                sys.settrace(None)
                raise KeyboardInterrupt
        return each_line

    def each_call(frame: Any, _event: str, _arg: Any) -> Any:
        handing = frame.f_code.co_filename.endswith(
            ("/fetch_collector.py", "/fast_path.py", "/batch_decoder.py", "/subscription.py")
        )
        return each_line if handing else None

    return each_call


@pytest.mark.parametrize("at_once", [None, 1, 3])
@pytest.mark.slow
@pytest.mark.long_cases("1")
def test_ctrl_c_anywhere_loses_nothing_and_doubles_nothing(broker: FakeBroker, at_once: int | None) -> None:
    """In an iteration, and in polls that take so many records at once."""
    fill(broker, 2, 2)
    line, interrupted = 0, True
    while interrupted:
        line, interrupted = line + 1, False
        with Consumer(broker.server, "t", start="earliest", partitions=[0]) as consumer:
            begin(consumer, 2)
            seen: list[int] = []
            try:
                with traced_by(interrupt_at(line)):
                    if at_once is None:
                        for record in consumer:
                            seen.append(record.offset)
                            if record.offset == 2:
                                break
                    while at_once is not None and len(seen) < 3:
                        seen += offsets(consumer.poll(10, at_once))
            except KeyboardInterrupt:
                interrupted = True
            while len(seen) < 4 and (more := consumer.poll(10)):
                seen += offsets(more)
            assert seen == [0, 1, 2, 3], line
            assert consumer._fetcher.buffer.waiting_bytes == 0, line
    assert line > 50


def test_an_iteration_goes_on_with_what_an_interrupted_poll_had_taken(broker: FakeBroker) -> None:
    fill(broker, 5, 5)
    with Consumer(broker.server, "t", start="earliest", partitions=[0], deserializer=interrupted_at(b"7")) as consumer:
        begin(consumer, 2)
        records = iter(consumer)
        assert next(records).offset == 0
        with pytest.raises(KeyboardInterrupt):
            consumer.poll(10)
        assert [next(records).offset for _ in range(9)] == list(range(1, 10))


def test_an_assignment_whose_callback_was_interrupted_is_told_again(
    coordinator: FakeBroker, groups: FakeGroups
) -> None:
    fill(coordinator, 5)
    groups.offsets["t", 0] = GroupOffset(topic="t", partition=0, offset=4)
    calls: list[Any] = []

    def on_assigned(places: Any) -> None:
        calls.append(places)
        if len(calls) == 1:
            raise KeyboardInterrupt  # before it seeks
        consumer.seek("t", 0, 1)

    with Consumer(coordinator.server, "t", group="g", on_assigned=on_assigned) as consumer:
        with pytest.raises(KeyboardInterrupt):
            consumer.poll(10)
        assert offsets(consumer.poll(10)) == [1, 2, 3, 4]
    assert calls == [[("t", 0)]] * 2


# The end, with `until_end` ---


@pytest.fixture
def to_the_end(broker: FakeBroker) -> Iterator[Consumer]:
    """A consumer whose thread has read everything, of which nothing was handed out yet."""
    fill(broker, 5)
    fill(broker, 5, partition=1)
    with Consumer(broker.server, "t", start="earliest", until_end=True) as consumer:
        begin(consumer, 2)
        wait_for(lambda: consumer._fetcher.ended, 10, "the end")
        yield consumer


def on_its_thread(consumer: Consumer, command: Callable[[], object]) -> None:
    """Has the client's thread do something, and all that it was told before."""
    done = threading.Event()
    consumer._connection.post(lambda _now: (command(), done.set()))
    assert done.wait(10)


def test_what_is_sought_after_the_end_is_read(to_the_end: Consumer) -> None:
    assert len(list(to_the_end)) == 10
    assert to_the_end.ended
    busy = threading.Event()
    to_the_end._connection.post(lambda _now: busy.wait(10))  # it does not hear of the seek yet
    to_the_end.seek("t", 0, 2)
    assert not to_the_end.ended
    busy.set()
    assert offsets(list(to_the_end)) == [2, 3, 4]


def test_a_partition_that_is_still_to_begin_is_not_at_its_end(to_the_end: Consumer) -> None:
    assert len(list(to_the_end)) == 10
    core = to_the_end._fetcher
    ended: list[bool] = []

    def look() -> None:
        core.check_ended()  # as when another partition ends
        ended.append(core.ended)

    busy = threading.Event()
    to_the_end._connection.post(lambda _now: busy.wait(10))
    to_the_end.seek("t", 0, "earliest")
    to_the_end._connection.post(lambda _now: look())
    busy.set()
    assert offsets(list(to_the_end)) == [0, 1, 2, 3, 4]
    assert ended == [False]


def test_a_paused_partition_is_not_at_its_end_before_all_is_handed_out(
    to_the_end: Consumer,
) -> None:
    to_the_end.pause("t", 0)
    assert len(to_the_end.poll(10)) == 5
    on_its_thread(to_the_end, to_the_end._fetcher.check_ended)  # as when another partition ends
    assert not to_the_end.ended
    to_the_end.resume("t", 0)
    assert len(list(to_the_end)) == 5
    to_the_end.pause("t", 0)
    on_its_thread(to_the_end, lambda: None)
    assert to_the_end.ended


@pytest.mark.slow
def test_what_is_held_back_is_not_the_end(to_the_end: Consumer) -> None:
    to_the_end._subscription.session_deadline = -inf  # as that of a member which was frozen
    assert to_the_end.poll(0.1) == []
    assert not to_the_end.ended
    to_the_end._subscription.session_deadline = inf
    assert len(list(to_the_end)) == 10


# Pausing before a position is known ---


@pytest.mark.slow
@pytest.mark.parametrize("resumed", ["at once", "later"])
def test_a_partition_that_is_paused_when_it_is_assigned_begins_where_it_is_committed(
    coordinator: FakeBroker, groups: FakeGroups, resumed: str
) -> None:
    fill(coordinator, 10)
    groups.offsets["t", 0] = GroupOffset(topic_id=coordinator.ids["t"], topic="t", partition=0, offset=5)

    def on_assigned(_places: Any) -> None:
        consumer.pause()
        if resumed == "at once":
            consumer.resume()

    with Consumer(coordinator.server, "t", group="g", start="latest", on_assigned=on_assigned) as consumer:
        if resumed == "later":
            wait_for(lambda: not consumer.poll(0.05) and consumer.paused(), 10, "the pause")
            assert consumer.poll(0.2) == []
            consumer.resume()
        assert offsets(consumer.poll(10)) == [5, 6, 7, 8, 9]


@pytest.mark.slow
def test_a_pause_before_the_first_poll_keeps_where_a_partition_begins(broker: FakeBroker) -> None:
    fill(broker, 5)
    with Consumer(broker.server, "t", start={("t", 0): 3}) as consumer:
        consumer.pause("t", 0)
        assert consumer.poll(0.2) == []
        consumer.resume("t", 0)
        assert offsets(consumer.poll(10)) == [3, 4]


@pytest.mark.slow
def test_a_pause_before_anything_is_handed_over_loses_nothing(broker: FakeBroker) -> None:
    for partition in range(2):
        fill(broker, 3, partition=partition)
    with Consumer(broker.server, "t", start={("t", 0): 1, ("t", 1): 1}) as consumer:
        begin(consumer, 2)
        consumer.pause()
        assert consumer.poll(0.2) == []
        consumer.resume()
        found: list[Record] = []
        wait_for(lambda: found.extend(consumer.poll(0.1)) or len(found) >= 4, 10, "all records")
        assert sorted((one.partition, one.offset) for one in found) == [
            (0, 1), (0, 2), (1, 1), (1, 2),
        ]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize("start", ["earliest", ("time", 0)])
@pytest.mark.parametrize("known", [False, True], ids=["not read yet", "read"])
def test_what_is_sought_during_a_pause_holds_when_it_ends(broker: FakeBroker, start: Any, known: bool) -> None:
    fill(broker, 3)
    with Consumer(broker.server, "t", start="latest") as consumer:
        if known:
            consumer.poll(0)
            wait_for(lambda: consumer.position("t", 0) == 3, 10, "the start")
        consumer.pause("t", 0)
        consumer.seek("t", 0, start)
        assert consumer.poll(0.2) == []
        consumer.resume("t", 0)
        assert offsets(consumer.poll(10)) == [0, 1, 2]


@pytest.mark.slow
def test_what_was_sought_before_a_pause_holds_when_it_ends(broker: FakeBroker) -> None:
    fill(broker, 3)
    with Consumer(broker.server, "t", start="latest") as consumer:
        consumer.seek("t", 0, "earliest")
        consumer.pause("t", 0)
        assert consumer.poll(0.2) == []
        consumer.resume("t", 0)
        assert offsets(consumer.poll(10)) == [0, 1, 2]


def test_room_that_is_made_while_a_fetcher_looks_for_it_is_not_missed(monkeypatch: pytest.MonkeyPatch) -> None:
    member = MemberHarness()
    member.join(0)
    monkeypatch.setattr(member.fetcher.buffer, "is_full", lambda: True)
    member.answer(Fetch, FetchReply(leader_epoch=1, high_watermark=9, base_offset=5, next_offset=5))
    assert not member.pending(Fetch)
    looks = iter([True])  # then the application takes everything, before it can see that anybody waits for room
    monkeypatch.setattr(member.fetcher.buffer, "is_full", lambda: next(looks, False))
    member.step()
    assert member.pending(Fetch)


def test_what_was_sought_while_a_partition_was_held_earlier_does_not_hold_any_more() -> None:
    member = MemberHarness()
    member.subscription.assign([tp(0)])
    member.subscription.seek(tp(0), "earliest", member.now)
    member.subscription.assign([tp(0)])
    member.subscription.set_paused(tp(0), True)
    member.fetcher.open(tp(0), topic_id(), 5, 1)
    reader = member.fetcher.partitions[tp(0)]
    assert (reader.state, reader.start, reader.from_seek) == ("stopped", 5, False)
    member.subscription.set_paused(tp(0), False)
    member.fetcher.apply_position(tp(0))
    assert (reader.state, reader.start, reader.from_seek) == ("starting", 5, False)


# asyncio ---


@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
@pytest.mark.parametrize("face", [Consumer, AsyncConsumer])
def test_a_consumer_that_nobody_holds_ends_its_thread(broker: FakeBroker, face: Any) -> None:
    async def open_one() -> tuple[weakref.ref[Any], Any]:
        consumer = face(broker.server, "t")
        found = consumer.poll(0)
        if face is AsyncConsumer:
            found = await found
        assert found == []
        return weakref.ref(consumer), consumer._connection._thread

    consumer, thread = asyncio.run(open_one())
    while consumer() is not None:
        gc.collect()  # which does nothing while another thread collects
    thread.join(10)
    assert not thread.is_alive()


class Others:
    """A task beside the consumer's, which counts its turns."""

    def __init__(self) -> None:
        self.turns = 0
        self._task = asyncio.ensure_future(self._run())

    async def _run(self) -> None:
        while True:
            self.turns += 1
            await asyncio.sleep(0)

    def stop(self) -> None:
        self._task.cancel()


def test_polls_that_find_records_let_other_tasks_run(broker: FakeBroker) -> None:
    fill(broker, 10)

    async def work() -> None:
        async with AsyncConsumer(broker.server, "t", start="earliest") as consumer:
            assert offsets(await consumer.poll(10, 1)) == [0]
            others = Others()
            for offset in range(1, 10):
                time.sleep(LOOP_SLICE)
                assert offsets(await consumer.poll(10, 1)) == [offset]
            assert others.turns >= 9
            others.stop()

    asyncio.run(work())


def test_an_iteration_over_many_batches_lets_other_tasks_run(broker: FakeBroker) -> None:
    fill(broker, *[1] * 10)

    async def work() -> None:
        async with AsyncConsumer(broker.server, "t", start="earliest", partitions=[0]) as consumer:
            begin(consumer, 10)
            others = Others()
            async for record in consumer:
                if record.offset == 9:
                    break
                time.sleep(LOOP_SLICE)
            assert others.turns >= 9
            others.stop()

    asyncio.run(work())


def test_a_poll_that_is_cancelled_while_others_run_hands_nothing_over(
    coordinator: FakeBroker, groups: FakeGroups
) -> None:
    fill(coordinator, 5)

    async def work() -> None:
        async with AsyncConsumer(coordinator.server, "t", group="g", start="earliest") as consumer:
            begin(consumer, 1)
            polling = asyncio.ensure_future(consumer.poll(10))
            await asyncio.sleep(0)
            polling.cancel()
            with pytest.raises(asyncio.CancelledError):
                await polling
            assert offsets(await consumer.poll(10)) == [0, 1, 2, 3, 4]
            await consumer.commit()

    asyncio.run(work())
    assert groups.committed() == {("t", 0): 5}
