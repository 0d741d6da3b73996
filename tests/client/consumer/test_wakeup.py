"""An iteration that is woken, cancelled or starved: it ends when it should, goes on where it was, and skips nothing."""

from __future__ import annotations

import asyncio
import contextlib
import signal
import threading
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE

from zbroker import AsyncConsumer, AsyncProducer, Consumer, InvalidRequest, Producer
from zbroker.client.aio import producer as aio

COUNT = 500


@pytest.fixture
def broker() -> Iterator[FakeBroker]:
    with FakeBroker({"t": 1}) as running:
        yield running


@pytest.fixture
def filled(broker: FakeBroker) -> FakeBroker:
    """A topic with more than a batch of records."""
    with Producer(broker.server, batch_bytes=1000) as producer:
        producer.send_many("t", [b"%d" % n for n in range(COUNT)]).result(20)
    return broker


def test_wakeup_ends_an_iteration_however_many_records_wait(filled: FakeBroker) -> None:
    with Consumer(filled.server, "t", start="earliest") as consumer:
        found: list[int] = []
        while len(found) < 10:
            for record in consumer:
                found.append(record.offset)
                if len(found) % 3 == 0:
                    consumer.wakeup()
        assert found == list(range(12)), "each time, it ends after the third record"
        consumer.wakeup()
        assert consumer.poll(20) == []
        assert consumer.poll(20, 1)[0].offset == 12


def test_wakeup_ends_an_asyncio_iteration_too(filled: FakeBroker) -> None:
    async def run() -> None:
        async with AsyncConsumer(filled.server, "t", start="earliest") as consumer:
            found: list[int] = []
            while len(found) < 10:
                async for record in consumer:
                    found.append(record.offset)
                    if len(found) % 3 == 0:
                        consumer.wakeup()
            assert found == list(range(12))
            consumer.wakeup()
            assert await consumer.poll(20) == []
            assert (await consumer.poll(20, 1))[0].offset == 12

    asyncio.run(run())


@pytest.mark.slow
@pytest.mark.skipif(not hasattr(signal, "setitimer"), reason="there are no timers")
def test_a_signals_handler_may_wake_a_consumer(broker: FakeBroker) -> None:
    with Consumer(broker.server, "t") as consumer:
        before = signal.signal(signal.SIGALRM, lambda *_: consumer.wakeup())
        try:
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            assert consumer.poll(None) == []
            signal.setitimer(signal.ITIMER_REAL, 0.05)
            assert list(consumer) == []
        finally:
            signal.signal(signal.SIGALRM, before)


@pytest.mark.slow
def test_who_gives_up_waiting_for_a_record_may_ask_again(filled: FakeBroker) -> None:
    """However often, and wherever it is cancelled."""

    async def run() -> None:
        async with AsyncConsumer(filled.server, "t", start="earliest") as consumer:
            found: list[int] = []
            timeouts = 0
            while len(found) < COUNT:
                # Now and then there is no time at all: it is cancelled at its first wait.
                timeout = 0.0001 if len(found) % 7 == 0 and timeouts < len(found) else 20
                try:
                    record = await asyncio.wait_for(consumer.__anext__(), timeout)
                except TimeoutError:
                    timeouts += 1
                else:
                    found.append(record.offset)
            assert found == list(range(COUNT))
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(consumer.__anext__(), 0.05)
            async with AsyncProducer(filled.server) as producer:
                await producer.send_and_wait("t", b"new")
            assert (await consumer.__anext__()).value == b"new"

    asyncio.run(run())


@pytest.mark.parametrize("many", [False, True], ids=["send", "send_many"])
def test_others_run_while_a_task_sends_a_lot(broker: FakeBroker, many: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(aio, "LOOP_SLICE", 0.0)

    async def run() -> int:
        turns = 0

        async def other() -> None:
            nonlocal turns
            while True:
                await asyncio.sleep(0)
                turns += 1

        async with AsyncProducer(broker.server) as producer:
            await producer.send_and_wait("t", b"first")
            task = asyncio.create_task(other())
            if many:
                await producer.send_many("t", [b"x"] * 10_000)
            else:
                for _ in range(10_000):
                    await producer.send("t", b"x")
            found = turns
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        return found

    assert asyncio.run(run()) >= 10


def test_a_client_runs_under_a_debugger_that_wraps_the_start_of_threads(monkeypatch: pytest.MonkeyPatch) -> None:
    name = "_start_joinable_thread" if hasattr(threading, "_start_joinable_thread") else "_start_new_thread"
    start = getattr(threading, name)

    def wrapper(*arguments: Any, **options: Any) -> Any:
        return start(*arguments, **options)

    monkeypatch.setattr(threading, name, wrapper)
    with FakeBroker({"t": 1}) as broker, Producer(broker.server) as producer:
        assert producer.send("t", b"x").result(PATIENCE).offset == 0


@pytest.mark.parametrize("by", ["gevent", "eventlet"])
def test_a_client_refuses_threads_that_are_none(by: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Its first call would hold up everything, for ever."""

    def start_new_thread(*_arguments: Any) -> None:
        raise AssertionError("it is not started")

    start_new_thread.__module__ = f"{by}.thread"
    for name in ("_start_new_thread", "_start_joinable_thread"):
        if hasattr(threading, name):
            monkeypatch.setattr(threading, name, start_new_thread)
    calls: list[Callable[[], Any]] = [
        lambda: Producer().send("t", b"x"),
        lambda: Consumer("localhost:5550", "t").poll(),
    ]
    for call in calls:
        with pytest.raises(InvalidRequest, match=f"{by} has replaced.*thread=False"):
            call()
