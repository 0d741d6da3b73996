"""Callers that never wait send at full speed while the producer's state changes. Their records keep their order.

The client's thread is held up at random. Without that, it passes most changes before a caller gets the GIL.
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import random
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

import pytest
from support.fakebroker import FakeBroker, FakeCluster, FakePartition
from support.patience import PATIENCE

from zbroker import AsyncProducer, BufferFull, MessageTooLarge, Producer, UnknownTopic
from zbroker.client.aio.call_order import WAKE_MAX
from zbroker.client.latch import on_client_thread
from zbroker.client.producer.accumulator import Accumulator
from zbroker.client.producer.bulk_send import BulkSend
from zbroker.protocol import messages
from zbroker.testing.nodes import wait_for

OPTIONS = {"batch_bytes": 8 << 10, "buffer_bytes": 4 << 20, "request_timeout": 2.0}
NEW_TOPICS = ("first", "second", "third")
TOPICS = (*NEW_TOPICS, "late")
LONG_PADDING = bytes(4000)
"""Fills the buffer in a moment."""
TASKS_MAX = 2000
"""Unfinished tasks at a time, which bounds the test's memory while the buffer is full."""


@contextlib.contextmanager
def holding_up_the_client(rng):
    """Makes the client's thread sleep now and then, where one of the producer's functions returns."""
    calls = Counter()

    def hold_up(frame, event, _argument):
        if event == "return" and frame.f_code.co_filename.endswith(("accumulator.py", "producer_loop.py")):
            calls[frame.f_code] += 1
            # Functions that run seldom mark the changes of state, so those are held up most often.
            if on_client_thread() and rng.random() < 2 / calls[frame.f_code]:
                time.sleep(rng.uniform(0.001, 0.004))

    threading.setprofile(hold_up)
    try:
        yield
    finally:
        threading.setprofile(None)


class Burst(NamedTuple):
    """Callers send to one topic until `has_ended` shows that the producer has passed a change."""

    topic: str
    has_ended: Callable[[], bool]
    padding: bytes = b""


class Changes:
    """Two brokers, and the changes that a producer meets there."""

    def __init__(self, rng):
        self._rng = rng
        self._hidden_answers = 2
        self._wait_for_disk = lambda: None
        self.cluster = FakeCluster(dict.fromkeys(TOPICS, 2), 2, self._intercept)

    def _intercept(self, broker, request, body):
        if isinstance(request, messages.Metadata) and "late" in (request.topics or ()) and self._hidden_answers:
            self._hidden_answers -= 1
            reply = broker._metadata(request)
            reply.topics = [topic for topic in reply.topics if topic.name != "late"]
            reply.topics.append(messages.Topic(name="late", error="unknown_topic"))
            return reply
        if body is not None:
            self._wait_for_disk()
        return None

    def _grows(self, topic, partition):
        log = self.cluster.topics[topic][partition]
        end = log.end
        return lambda: log.end > end

    def bursts(self, is_buffer_full):
        for topic in NEW_TOPICS:
            yield Burst(topic, self._grows(topic, 0))
        changes = [self._late_topic, self._added_partitions, self._fail_over, lambda: self._stall(is_buffer_full)]
        for change in self._rng.sample(changes, len(changes)):
            yield change()

    def _late_topic(self):
        return Burst("late", self._grows("late", 0))

    def _added_partitions(self):
        self.cluster.leaders["first", 2] = "n2"
        self.cluster.topics["first"].append(FakePartition())
        self.cluster.version += 1
        return Burst("first", self._grows("first", 2))

    def _fail_over(self):
        """The leader ends when the burst's first batches are stored, and others are on their way."""
        log = self.cluster.topics["second"][0]
        ends = [log.end]

        def has_ended():
            if len(ends) == 1 and log.end > ends[0]:
                self.cluster.brokers["n1"].stop()
                for topic, partition in self.cluster.leaders:
                    self.cluster.move(topic, partition, "n2")
                ends.append(log.end)
            return len(ends) > 1 and log.end > ends[1]

        return Burst("second", has_ended)

    def _stall(self, is_buffer_full):
        """The next write hangs until a caller waits for the buffer."""

        def hang():
            wait_for(is_buffer_full, PATIENCE, "a full buffer")
            self._wait_for_disk = lambda: None

        self._wait_for_disk = hang
        return Burst("third", self._grows("third", 0), LONG_PADDING)

    def check(self, calls):
        """Checks that each caller's records are in order in each partition, and that they are stored once."""
        stored = []
        for topic, logs in self.cluster.topics.items():
            for partition in range(len(logs)):
                values = [value[:10] for value in self.cluster.brokers["n1"].values(topic, partition)]
                last = {}
                for value in values:
                    assert value > last.get(value[0], b""), f"{value} is stored too late in {topic}/{partition}"
                    last[value[0]] = value
                stored += values
        distinct = set(stored)
        assert len(distinct) == len(stored)
        for topic, values, delivery in calls:
            if (error := delivery.exception(PATIENCE)) is None:
                assert distinct.issuperset(values)
            else:
                assert (topic, type(error)) == ("late", UnknownTopic)


class Caller:
    """Sends numbered records."""

    def __init__(self, name, seed):
        self._rng = random.Random(f"{name}{seed}")
        self._values = (b"%s%09d" % (name, number) for number in itertools.count())

    def call(self, producer, burst):
        """Calls `send` in one of its ways, or `send_many`. Returns the values, and what the call has returned."""
        count = 1 if self._rng.random() < 0.99 else self._rng.randrange(2, 200)
        values = list(itertools.islice(self._values, count))
        padded = [value + burst.padding for value in values]
        key = self._rng.choice((None, b"a", b"d", "e", "f"))
        if count == 1:
            return values, producer.send(burst.topic, padded[0], key)
        return values, producer.send_many(burst.topic, padded, None if key is None else [key] * count)


def send_from_threads(changes, seed, **options):
    """Returns the topic, the values and the delivery of each call."""
    callers = [Caller(name, seed) for name in (b"a", b"b")]
    calls = []

    def send(caller, burst, ended):
        while not ended.is_set():
            calls.append((burst.topic, *caller.call(producer, burst)))

    with Producer(changes.cluster.servers, **OPTIONS, **options) as producer, ThreadPoolExecutor() as pool:
        for burst in changes.bursts(lambda: producer._accumulator._waiters):
            ended = threading.Event()
            threads = [pool.submit(send, caller, burst, ended) for caller in callers]
            try:
                wait_for(burst.has_ended, PATIENCE, f"the change of {burst.topic}")
            finally:
                ended.set()
            for thread in threads:
                thread.result()
            producer.drain(PATIENCE)
    return calls


def send_from_tasks(changes, seed, **options):
    """As `send_from_threads`. Each call has a task of its own, as in a device's callback."""
    caller = Caller(b"a", seed)
    calls = []

    async def send():
        async with AsyncProducer(changes.cluster.servers, **OPTIONS, **options) as producer:
            for burst in changes.bursts(lambda: producer._producer._accumulator._waiters):
                while not burst.has_ended():
                    for _ in range(100):
                        values, call = caller.call(producer, burst)
                        calls.append((burst.topic, values, asyncio.create_task(call)))
                    await asyncio.sleep(0)
                    if len(calls) > TASKS_MAX:
                        await calls[-TASKS_MAX][-1]
                await producer.drain(PATIENCE)
        return [(topic, values, task.result()._delivery) for topic, values, task in calls]

    return asyncio.run(send())


@pytest.mark.slow
@pytest.mark.parametrize("send", [send_from_threads, send_from_tasks])
@pytest.mark.parametrize("seed", range(24))
def test_records_keep_their_order_through_every_change(seed, send):
    changes = Changes(random.Random(seed))
    with changes.cluster, holding_up_the_client(random.Random(seed)):
        calls = send(changes, seed, linger_ms=(0, 5, None)[seed % 3])
    changes.check(calls)


@pytest.fixture
def broker():
    with FakeBroker({"t": 1}) as running:
        yield running


def numbers(count, size=0):
    return [(b"%d" % number).ljust(size) for number in range(count)]


SMALL_BUFFER = {"batch_bytes": 1000, "buffer_bytes": 4000}


@pytest.mark.parametrize("options", [{}, SMALL_BUFFER], ids=["empty buffer", "full buffer"])
@pytest.mark.parametrize("has_outbox", [False, True])
def test_gathered_calls_are_stored_in_their_order(broker, tmp_path, options, has_outbox):
    values = [value.ljust(500 if number % 7 == 0 else 10) for number, value in enumerate(numbers(300))]

    async def send():
        outbox = tmp_path / "outbox.db" if has_outbox else None
        async with AsyncProducer(broker.server, outbox=outbox, **options) as producer:
            await asyncio.gather(
                *(producer.send("t", value) for value in values[:100]),
                producer.send_many("t", values[100:200]),
                *(producer.send_and_wait("t", value) for value in values[200:]),
            )
            await producer.drain(PATIENCE)

    asyncio.run(send())
    assert broker.values("t", 0) == values


async def fill_the_buffer(broker, producer, values):
    """Returns a task for each value, once the first tasks have filled the buffer of a frozen broker."""
    broker.frozen = True
    tasks = [asyncio.create_task(producer.send("t", value)) for value in values]
    await asyncio.sleep(0)
    assert tasks[0].done()
    assert not tasks[len(tasks) // 2].done()
    return tasks


@pytest.mark.slow
def test_cancelled_calls_send_nothing_and_hold_up_nobody(broker):
    values = numbers(600, 100)

    async def send():
        async with AsyncProducer(broker.server, **SMALL_BUFFER) as producer:
            tasks = await fill_the_buffer(broker, producer, values)
            waiting = [task for task in tasks if not task.done()]
            for task in waiting[::3]:
                task.cancel()
            broker.frozen = False
            await producer.flush(PATIENCE)
            expected = [value for value, task in zip(values, tasks, strict=True) if not task.cancelled()]
            assert len(expected) < len(values)
            assert broker.values("t", 0) == expected

    asyncio.run(send())


@pytest.mark.slow
def test_max_block_also_ends_the_calls_that_wait_behind_another_call(broker):
    async def send():
        async with AsyncProducer(broker.server, max_block=0.05, **SMALL_BUFFER) as producer:
            tasks = await fill_the_buffer(broker, producer, numbers(3000, 100))
            # If each call waited for its own 0.05 s, this would take minutes.
            outcomes = await asyncio.wait_for(asyncio.gather(*tasks, return_exceptions=True), PATIENCE)
            broker.frozen = False
        return [isinstance(outcome, BufferFull) for outcome in outcomes]

    refused = asyncio.run(send())
    assert refused == sorted(refused)
    assert broker.values("t", 0) == numbers(refused.count(False), 100)


def test_a_call_behind_a_long_send_many_is_not_refused_as_if_the_buffer_were_full(broker, monkeypatch):
    monkeypatch.setattr("zbroker.client.aio.producer.LOOP_SLICE", 0.0)
    values = numbers(2001)

    async def send():
        async with AsyncProducer(broker.server, block_on_full=False) as producer:
            await asyncio.gather(producer.send_many("t", values[:-1]), producer.send("t", values[-1]))

    asyncio.run(send())
    assert broker.values("t", 0) == values


@pytest.mark.slow
def test_waiting_calls_share_the_loops_iterations_and_leave_room_for_other_tasks(broker, monkeypatch):
    monkeypatch.setattr("zbroker.client.aio.producer.LOOP_SLICE", 0.0)

    async def count_iterations():
        async with AsyncProducer(broker.server) as producer:
            first = producer.send_many("t", [b""])
            calls = asyncio.gather(first, *(producer.send("t", value) for value in numbers(10 * WAKE_MAX)))
            iterations = 0
            while not calls.done():
                iterations += 1
                await asyncio.sleep(0)
        return iterations

    assert 10 <= asyncio.run(count_iterations()) <= 20


def test_a_task_that_never_waits_lets_the_loop_run(broker):
    async def send():
        async with AsyncProducer(broker.server, buffer_bytes=1 << 30) as producer:
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            for _ in range(1000):
                await producer.send("t", b"")
            assert has_run.is_set()

    asyncio.run(send())


@pytest.mark.slow
def test_calls_in_a_stopped_loop_hold_up_no_other_loop(broker):
    producer = AsyncProducer(broker.server, **SMALL_BUFFER)
    with asyncio.Runner() as stopped:
        stopped.run(fill_the_buffer(broker, producer, numbers(100, 100)))
        broker.frozen = False
        offset = asyncio.run(asyncio.wait_for(producer.send_and_wait("t", b"other loop"), PATIENCE)).offset
        stopped.run(producer.close())
    assert broker.values("t", 0)[offset] == b"other loop"


def keyed(count, sizes=(50,)):
    """Returns numbered values and their keys."""
    values = [(b"%06d" % number).ljust(sizes[number % len(sizes)]) for number in range(count)]
    return values, [b"key %d" % (number % 100) for number in range(count)]


def take_all(accumulator, stored):
    """Plays the client's thread: adds the buffer's values to their partitions, and frees the buffer."""
    batches = accumulator.seal_all()
    for batch in batches:
        stored[batch.partition] += batch.values[: batch.count]
    accumulator.finish(batches)


@pytest.mark.parametrize("sizes", [(50,), (10, 10, 10, 3000, 10, 700, 10)], ids=["equal", "mixed"])
@pytest.mark.parametrize("counts", [(2, 3), (1, 4), (5, 5)], ids=str)
def test_a_keyed_send_many_takes_the_values_in_turn_while_partitions_are_added(counts, sizes):
    accumulator = Accumulator(batch_bytes=4000, buffer_bytes=32_000, linger=1, delivery_timeout=60, record_max=1 << 20)
    accumulator.batches_of("t")
    accumulator.set_partitions("t", counts[0], 1 << 20)
    values, keys = keyed(2000, sizes)
    bulk_send = BulkSend(accumulator, "t", values, keys, None, None, (), None)
    stored = defaultdict(list)
    is_done = False
    while not is_done:
        is_done = bulk_send.advance()
        assert sum(batch.size for batch in accumulator.incomplete) <= accumulator.buffer_bytes
        take_all(accumulator, stored)
        accumulator.set_partitions("t", counts[1], 1 << 20)
        assert sorted(itertools.chain(*stored.values())) == values[: bulk_send.group.accepted()]
    assert bulk_send.group.accepted() == len(values)
    assert sorted(stored) == list(range(counts[1]))
    assert all(partition == sorted(partition) for partition in stored.values())
    assert accumulator.free_bytes == accumulator.buffer_bytes


@pytest.mark.parametrize("is_async", [False, True])
def test_buffer_full_counts_the_first_values_of_a_keyed_send_many(is_async):
    values, keys = keyed(1500)
    options = {"batch_bytes": 4000, "buffer_bytes": 32_000, "block_on_full": False}

    async def send(broker):
        async with AsyncProducer(broker.server, **options) as producer:
            await producer.send_and_wait("t", values[0], keys[0])
            send_many = producer.send_many if is_async else partial(asyncio.to_thread, producer._producer.send_many)
            broker.frozen = True
            with pytest.raises(BufferFull) as raised:
                await send_many("t", values[1:], keys[1:])
            broker.frozen = False
            await producer.flush(PATIENCE)
            return 1 + raised.value.details["accepted"]

    with FakeBroker({"t": 3}) as broker:
        sent = asyncio.run(send(broker))
        assert sent > 100
        assert sorted(value for partition in range(3) for value in broker.values("t", partition)) == values[:sent]


def test_a_keyed_send_many_ends_at_a_record_that_is_too_large():
    accumulator = Accumulator(batch_bytes=4000, buffer_bytes=1 << 20, linger=1, delivery_timeout=60, record_max=4000)
    accumulator.batches_of("t")
    accumulator.set_partitions("t", 3, 4000)
    values, keys = keyed(300)
    values[200] = bytes(5000)
    with pytest.raises(MessageTooLarge):
        BulkSend(accumulator, "t", values, keys, None, None, (), None).advance()
    stored = defaultdict(list)
    take_all(accumulator, stored)
    assert sorted(itertools.chain(*stored.values())) == values[:200]
