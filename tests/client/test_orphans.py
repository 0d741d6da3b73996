"""Clients that nobody closes: what they have begun is finished all the same, or heard of."""

from __future__ import annotations

import asyncio
import contextlib
import gc
import logging
import signal
import subprocess
import sys
import textwrap
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from support.fakebroker import FakeBroker
from support.fakegroups import FakeGroups

from zbroker import (
    AsyncProducer,
    BufferFull,
    Consumer,
    DeliveryTimeout,
    Producer,
    UnknownTopic,
    WaitTimedOut,
)
from zbroker.client import base_client
from zbroker.client.logger import log
from zbroker.client.producer import producer as producing


@pytest.fixture
def broker() -> Iterator[FakeBroker]:
    with FakeBroker({"sales": 1}) as running:
        yield running


@pytest.fixture(autouse=True)
def none_is_left() -> Iterator[None]:
    """Threads of forgotten clients end."""
    yield
    gc.collect()
    for thread in list(base_client.orphans):
        assert thread.join(20)
    assert not base_client.orphans


def notify(server: str, **options: Any) -> tuple[Any, threading.Thread]:
    """A function that sends and forgets its producer, as small scripts and web handlers do."""
    producer = Producer(server, **options)
    delivery = producer.send("sales", b"order")
    thread = producer._connection._thread
    assert thread is not None
    return delivery, thread


def collect_until(condition: Callable[[], Any]) -> None:
    """Collects garbage until something is so: a single `gc.collect()` does nothing while another thread collects."""
    deadline = time.monotonic() + 20
    while not condition():
        assert time.monotonic() < deadline, "it was not collected"
        gc.collect()


@contextlib.contextmanager
def unclosed(kind: str = "Producer") -> Iterator[None]:
    """A client is let go of, which Python warns of; it is collected when this ends."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
        collect_until(lambda: any(f"unclosed <{kind}" in str(one.message) for one in caught))


# Records ---


@pytest.mark.slow
@pytest.mark.parametrize("linger_ms", [0, 60_000])
def test_what_a_forgotten_producer_has_taken_is_sent(broker: FakeBroker, linger_ms: float) -> None:
    with unclosed():
        delivery, thread = notify(broker.server, linger_ms=linger_ms)
    assert delivery.result(20).offset == 0
    thread.join(20)
    assert not thread.is_alive()


@pytest.mark.slow
def test_a_forgotten_producer_tries_for_its_delivery_timeout(broker: FakeBroker) -> None:
    broker.frozen = True
    with unclosed():
        delivery, thread = notify(broker.server, delivery_timeout=0.5)
    assert isinstance(delivery.exception(20), DeliveryTimeout)
    thread.join(20)
    assert not thread.is_alive()


@pytest.mark.slow
def test_a_producer_in_a_cycle_is_a_forgotten_one(broker: FakeBroker) -> None:
    handler: dict[str, Any] = {"producer": Producer(broker.server, linger_ms=60_000)}
    handler["itself"] = handler
    delivery = handler["producer"].send("sales", b"x")
    with unclosed():
        del handler
    assert delivery.result(20).offset == 0


@pytest.mark.slow
def test_python_warns_of_a_forgotten_client_whose_thread_is_quicker(broker: FakeBroker) -> None:
    """Of a client in a cycle, the collector tells the thread first."""
    producer = Producer(broker.server)
    producer.send("sales", b"x")
    thread = producer._connection._thread
    assert thread is not None
    producer._finalizer()
    thread.join(20)
    with unclosed():
        del producer


def test_an_async_producer_whose_loop_has_ended_is_a_forgotten_one(broker: FakeBroker) -> None:
    async def send() -> None:
        producer = AsyncProducer(broker.server, linger_ms=60_000)
        for _ in range(3):
            await producer.send("sales", b"x")

    with unclosed():
        asyncio.run(send())
    for thread in list(base_client.orphans):
        assert thread.join(20)
    assert len(broker.values("sales", 0)) == 3


@pytest.mark.filterwarnings("ignore:unclosed:ResourceWarning")
def test_forgotten_producers_are_only_so_many(broker: FakeBroker) -> None:
    """A function that makes a producer each time costs no more threads and sockets than that."""
    broker.frozen = True
    for _ in range(base_client.ORPHANS_MAX):
        notify(broker.server, delivery_timeout=5.0)
    with pytest.raises(BufferFull, match="never closed"):
        notify(broker.server, block_on_full=False)

    async def send() -> None:
        async with AsyncProducer(broker.server, max_block=0.1) as producer:
            with pytest.raises(BufferFull, match="never closed"):
                await producer.send("sales", b"x")
            with pytest.raises(BufferFull, match="never closed"):
                await producer.send_many("sales", [b"x"])

    asyncio.run(send())
    broker.frozen = False
    delivery, _ = notify(broker.server)
    assert delivery.result(30).offset >= 0


# Membership ---


@pytest.mark.slow
def test_a_forgotten_member_commits_what_is_done_and_leaves_its_group() -> None:
    """Others go on at once, rather than after its session, and do again only what was in hand."""
    groups = FakeGroups({"t": 1})
    with FakeBroker({"t": 1}, groups) as broker:
        with Producer(broker.server) as producer:
            producer.send_many("t", [b"x"] * 5).result(20)
        consumer = Consumer(broker.server, "t", group="g", start="earliest", session_timeout=60, commit_interval=60)
        done = consumer.poll(20, max_records=3)
        assert consumer.poll(20, max_records=1)[0].offset == 3
        assert [record.offset for record in done] == [0, 1, 2]
        with unclosed("Consumer"):
            del consumer
        for thread in list(base_client.orphans):
            assert thread.join(20)
        assert [epoch for _, epoch in groups.left] == [-1]
        assert groups.committed() == {("t", 0): 3}


# What is not delivered is heard of ---


def lines(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What the log says about records that were not delivered."""
    assert log.flush(20)
    return [one.getMessage() for one in caplog.records if one.levelno == logging.ERROR]


@pytest.mark.slow
def test_records_that_fail_and_that_nobody_asks_about_are_in_the_log(
    broker: FakeBroker, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.raises(UnknownTopic), Producer(broker.server) as producer:  # noqa: PT012
        for _ in range(3):
            producer.send("sails", b"x")
        producer.send("sails", b"x", on_delivery=lambda *_: None)
        collect_until(lambda: lines(caplog))
    (line,) = lines(caplog)
    assert line.startswith("3 records sent to 'sails' were not delivered")
    assert "there is no topic 'sails'" in line


@pytest.mark.slow
def test_records_that_fail_are_not_in_the_log_where_somebody_has_heard_of_it(
    broker: FakeBroker, caplog: pytest.LogCaptureFixture
) -> None:
    with Producer(broker.server) as producer:
        with pytest.raises(UnknownTopic):
            producer.send("sails", b"x").result(20)
        assert isinstance(producer.send("sails", b"x").exception(20), UnknownTopic)
        with pytest.raises(UnknownTopic):
            producer.send_many("sails", [b"x"] * 3).result(20)
        producer.send("sails", b"x", on_delivery=lambda *_: None)
    assert lines(caplog) == []


@pytest.mark.slow
def test_a_delivery_that_is_dropped_after_its_producer_has_closed_is_in_the_log(
    broker: FakeBroker, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(producing, "EXIT_TIMEOUT", 0.1)
    broker.frozen = True
    producer = Producer(broker.server)
    deliveries = [producer.send("sales", b"x"), producer.send("sales", b"x")]
    with contextlib.suppress(KeyError), producer:
        raise KeyError
    assert lines(caplog) == []
    del producer
    deliveries.clear()
    collect_until(lambda: lines(caplog))
    (line,) = lines(caplog)
    assert line.startswith("2 records sent to 'sales' were not delivered")


# The end of a process ---

SENDS = """
    import asyncio, multiprocessing, os, sys, threading, time
    from zbroker import AsyncProducer, Producer

    def send(server):
        global producer
        producer = Producer(server, linger_ms=60_000)
        for _ in range(5):
            producer.send("sales", b"x")
"""
ENDS = {
    "the main module ends": "send(sys.argv[1])",
    "sys.exit": "send(sys.argv[1]); sys.exit(3)",
    "an exception": "send(sys.argv[1]); raise SystemExit('as an error would')",
    "a daemon thread": """
    sent = threading.Event()
    threading.Thread(target=lambda: (send(sys.argv[1]), sent.set(), time.sleep(60)), daemon=True).start()
    sent.wait()
    """,
    "multiprocessing": """
    if __name__ == "__main__":
        worker = multiprocessing.get_context("spawn").Process(target=send, args=sys.argv[1:])
        worker.start()
        worker.join()
    """,
}


def run(script: str, server: str, tmp_path: Any) -> subprocess.CompletedProcess[str]:
    """Runs a script in a process of its own."""
    path = tmp_path / "script.py"
    path.write_text(textwrap.dedent(SENDS) + textwrap.dedent(script))
    return subprocess.run([sys.executable, path, server], capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize("end", ENDS)
def test_what_was_sent_arrives_when_the_process_ends(broker: FakeBroker, end: str, tmp_path: Any) -> None:
    found = run(ENDS[end], broker.server, tmp_path)
    assert len(broker.values("sales", 0)) == 5, found.stderr


def test_what_cannot_be_sent_when_the_process_ends_is_heard_of(broker: FakeBroker, tmp_path: Any) -> None:
    """Also where the script still holds the deliveries."""
    broker.frozen = True
    script = "producer = Producer(sys.argv[1])\ndeliveries = [producer.send('sales', b'x') for _ in range(5)]"
    found = run(script, broker.server, tmp_path)
    assert "5 records sent to 'sales' were not delivered" in found.stderr
    assert "the process ended" in found.stderr


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="signals are sent otherwise there")
@pytest.mark.parametrize("closes", [True, False], ids=["close", "exit"])
def test_ctrl_c_ends_a_process_that_waits_for_its_records(broker: FakeBroker, closes: bool, tmp_path: Any) -> None:
    """And it says how many are lost with it."""
    broker.frozen = True
    path = tmp_path / "script.py"
    path.write_text(
        textwrap.dedent(SENDS)
        + "from zbroker.client import base_client\n"
        + "base_client.EXIT_TIMEOUT = 1000\n"
        + "send(sys.argv[1])\n"
        + ("print('ends', flush=True)\nproducer.close()" if closes else "print('ends', flush=True)")
    )
    with subprocess.Popen(
        [sys.executable, path, broker.server], text=True, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:  # fmt: skip
        assert process.stdout is not None
        assert process.stderr is not None
        assert process.stdout.readline() == "ends\n"
        for _ in range(5):  # Python itself may be at its end already, and take the first one
            process.send_signal(signal.SIGINT)
            with contextlib.suppress(subprocess.TimeoutExpired):
                process.wait(2)
                break
        process.kill()
        assert "5 records sent to 'sales' were not delivered" in process.stderr.read()


def test_a_with_block_that_an_error_ends_waits_for_a_moment_only(
    broker: FakeBroker, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The first program that people write, without a node: it does not hide its error for two minutes."""
    monkeypatch.setattr(producing, "EXIT_TIMEOUT", 0.1)
    broker.frozen = True

    async def run() -> None:
        async with AsyncProducer(broker.server, delivery_timeout=1000) as producer:
            await producer.send("sales", b"x")
            raise WaitTimedOut

    with pytest.raises(WaitTimedOut), Producer(broker.server, delivery_timeout=1000) as producer:
        producer.send("sales", b"x").result(0.1)
    with pytest.raises(WaitTimedOut):
        asyncio.run(run())
    assert len(lines(caplog)) == 2
