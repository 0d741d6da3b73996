"""A program learns of every record that its producer gives up, and its waits end although the records stay."""

import asyncio
import subprocess
import sys
import threading

import pytest
from support.fakebroker import FakeBroker
from support.patience import PATIENCE

from zbroker import AsyncProducer, BufferFull, ClientClosed, DeliveryTimeout, Producer, UnknownTopic, WaitTimedOut
from zbroker.client.producer import delivery as delivering
from zbroker.client.producer import producer as producing
from zbroker.errors import DiskFull
from zbroker.protocol.messages import Produce
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.slow


@pytest.fixture
def full():
    """The topics whose disk is full."""
    return {"full"}


@pytest.fixture
def broker(full):
    def refuse(_broker, request, _body):
        return DiskFull("no room") if isinstance(request, Produce) and request.topic in full else None

    with FakeBroker({"full": 2, "t": 1}, refuse) as broker:
        yield broker


@pytest.fixture
def short_waits(monkeypatch):
    monkeypatch.setattr(producing, "WAIT_TIMEOUT", 0.3)
    monkeypatch.setattr(delivering, "EXPIRY_GRACE", 0.3)


def stored(broker):
    return sorted(broker.values("full", 0) + broker.values("full", 1))


@pytest.mark.usefixtures("short_waits")
def test_waits_end_and_only_awaited_records_are_given_up(broker, full):
    with Producer(broker.server) as producer:
        with pytest.raises(DeliveryTimeout):
            producer.send_many("full", [b"a", b"b", b"c", b"d"], [b"1", b"2", b"3", b"4"]).result()
        kept = producer.send("full", b"kept")
        with pytest.raises(WaitTimedOut, match="still being sent"):
            producer.flush()
        with pytest.raises(WaitTimedOut, match="keeps trying"):
            kept.result()
        with pytest.raises(DeliveryTimeout):
            producer.send("full", b"awaited").result()
        full.clear()
        producer.flush(PATIENCE)
    assert stored(broker) == [b"kept"]


@pytest.mark.usefixtures("short_waits")
def test_the_same_in_asyncio(broker, full):
    async def run():
        async with AsyncProducer(broker.server) as producer:
            with pytest.raises(DeliveryTimeout):
                await (await producer.send_many("full", [b"a", b"b"], [b"1", b"4"]))
            kept = await producer.send("full", b"kept")
            with pytest.raises(WaitTimedOut, match="still being sent"):
                await producer.flush()
            with pytest.raises(WaitTimedOut, match="keeps trying"):
                await kept
            assert kept._delivery._locate()[0].listeners == []
            with pytest.raises(DeliveryTimeout):
                await producer.send_and_wait("full", b"awaited")
            full.clear()
            await producer.flush(PATIENCE)
            await producer.send("unknown", b"")
            with pytest.raises(UnknownTopic):
                await producer.flush(PATIENCE)
            full.add("full")
            await producer.send("full", b"lost")

    with pytest.raises(ClientClosed, match="'full' was not delivered"):
        asyncio.run(run())
    assert stored(broker) == [b"kept"]


def test_an_explicit_delivery_timeout_gives_records_up_and_flush_raises_that_once(broker):
    with Producer(broker.server, delivery_timeout=0.1) as producer:
        producer.send("full", b"1")
        with pytest.raises(DeliveryTimeout):
            producer.flush()
        producer.flush()


def test_flush_raises_exactly_the_failures_that_nobody_has_asked_for(broker):
    with Producer(broker.server, linger_ms=60_000) as producer:
        asked, held = producer.send("unknown", b""), producer.send("unknown", b"")
        producer.send("unknown", b"", on_delivery=lambda *_: None)
        producer.send("unknown", b"")
        assert isinstance(asked.exception(PATIENCE), UnknownTopic)
        with pytest.raises(UnknownTopic, match="2 records were not delivered") as raised:
            producer.flush()
        assert raised.value.details["undelivered"] == 2
        assert isinstance(held.exception(0), UnknownTopic)


SMALL = {"batch_bytes": 1000, "buffer_bytes": 10_000}


def test_a_refused_topic_does_not_block_the_other_topics(broker, full):
    with Producer(broker.server, **SMALL) as producer:
        flood = threading.Thread(target=lambda: [producer.send("full", b"%0900d" % n) for n in range(50)])
        flood.start()
        try:
            wait_for(lambda: producer._accumulator._waiters)
            for _ in range(30):
                producer.send("t", bytes(900))
            producer.send_many("t", [bytes(100)] * 200, [b"k"] * 200).result(PATIENCE)
            assert flood.is_alive()
        finally:
            full.clear()
            flood.join()
    assert (len(broker.values("t", 0)), stored(broker)) == (230, [b"%0900d" % n for n in range(50)])


def test_a_refused_topic_does_not_block_the_tasks_of_other_topics(broker, full):
    async def run():
        async with AsyncProducer(broker.server, **SMALL) as producer:
            flood = asyncio.create_task(producer.send_many("full", [bytes(900)] * 50))
            while not producer._producer._accumulator._waiters:
                await asyncio.sleep(0.001)
            try:
                await asyncio.wait_for(producer.send_and_wait("t", bytes(900)), PATIENCE)
                assert not flood.done()
            finally:
                full.clear()
                await flood

    asyncio.run(run())
    assert len(stored(broker)) == 50


def test_the_other_topics_get_only_one_more_buffer(broker, full):
    with Producer(broker.server, block_on_full=False, **SMALL) as producer:
        producer.send("full", b"")
        wait_for(lambda: producer._accumulator.refused_topics)
        broker.frozen = True
        with pytest.raises(BufferFull) as raised:
            producer.send_many("t", [bytes(900)] * 50)
        assert 15 < raised.value.details["accepted"] < 30
        full.clear()
        broker.frozen = False


BEGINNING = """
import atexit, sys
atexit.register(print, "an earlier hook", file=sys.stderr)
import zbroker
producer = zbroker.Producer(sys.argv[1])
unclosed = open(sys.argv[2], "w")
unclosed.write("buffered")
from zbroker.client import base_client
from zbroker.client.producer import producer as producing
base_client.EXIT_TIMEOUT = producing.EXIT_TIMEOUT = 0.2
"""
ENDS = {
    "pending": ("producer.send('full', b'')", 120),
    "dropped": ("producer.send('unknown', b''); del producer", 120),
    "sys.exit in with": ("with producer: producer.send('full', b''); sys.exit()", 1),
    "another status in with": ("with producer: producer.send('full', b''); sys.exit(3)", 3),
    "exception": ("producer.send('full', b''); raise KeyError", 1),
    "callback": ("producer.send('full', b'', on_delivery=print)", 0),
    "asked": ("producer.send('unknown', b'').exception()", 0),
    "caught": ("producer.send('unknown', b'')\ntry: producer.flush()\nexcept zbroker.UnknownTopic: pass", 0),
}


@pytest.mark.parametrize(("end", "status"), ENDS.values(), ids=ENDS)
def test_a_program_exits_with_0_only_if_it_was_told_of_its_losses(broker, tmp_path, end, status):
    command = [sys.executable, "-c", BEGINNING + end, broker.server, tmp_path / "file"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert done.returncode == status, done.stderr
    assert status == 0 or "not delivered" in done.stderr
    assert ((tmp_path / "file").read_text(), "an earlier hook" in done.stderr) == ("buffered", True)


def test_a_dropped_producer_keeps_no_records_and_so_no_thread(broker, short_waits):
    producer = Producer(broker.server)
    delivery, connection = producer.send("full", b"x"), producer._connection
    with pytest.warns(ResourceWarning):
        del producer
    assert connection.join(PATIENCE)
    assert isinstance(delivery.exception(), ClientClosed)
