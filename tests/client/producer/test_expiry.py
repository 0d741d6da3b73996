"""Which records outlast an outage, in simulated time."""

import pytest
from client.producer.sender_harness import TOPIC, SenderHarness

from zbroker import BufferFull, DeliveryTimeout
from zbroker.client.logger import log
from zbroker.client.producer import sender
from zbroker.client.producer.accumulator import KEPT_OVERHEAD
from zbroker.client.producer.unnoticed_failures import Wait
from zbroker.core.log.producer_state import ProducerStates
from zbroker.core.log.settings import LogSettings
from zbroker.errors import DiskFull
from zbroker.protocol.messages import Produce

TIMEOUT = 5.0


def new_harness(**options):
    harness = SenderHarness(delivery_timeout=TIMEOUT, **options)
    harness.accumulator.keeps_unwatched = True
    return harness


def wait(harness, seconds):
    end = harness.now + seconds
    harness.run(end)
    harness.now = end


def only_produce(fate):
    return lambda request: fate if isinstance(request, Produce) else "ok"


@pytest.mark.parametrize("seed", range(20))
def test_after_any_outage_each_record_is_stored_once_and_in_order_or_its_callback_was_told(seed):
    harness = new_harness(seed=seed, batch_bytes=60)
    choose = harness.random.choice
    unwatched, told = [], {}
    for number in range(40):
        if number % 8 == 0:
            fate = choose(["ok", "lost", "deaf", "late", DiskFull("full")])
            harness.fate = choose([only_produce(fate), lambda _: "lost"])
        value = b"%02d" % number
        if choose([True, False]):
            harness.send(value)
            unwatched.append(value)
        else:
            harness.send(value, on_delivery=lambda _, error, value=value: told.__setitem__(value, error))
        wait(harness, choose([0, 0.1, 1, 2 * TIMEOUT]))
    harness.fate = lambda _: "ok"
    harness.deliver_late()
    harness.run()
    stored = harness.partitions[0].values
    assert stored == sorted(set(stored))
    assert len(unwatched) + len(told) == 40
    assert set(stored) >= {*unwatched, *(value for value, error in told.items() if error is None)}
    assert not [value for value in stored if told.get(value) and not told[value].outcome_unknown]
    assert harness.accumulator.free_bytes == harness.accumulator.buffer_bytes
    harness.accumulator.unnoticed.check()


@pytest.mark.parametrize("fate", [lambda _: "lost", only_produce("lost")], ids=["no metadata", "no answer"])
def test_watched_records_fail_in_time_behind_a_kept_record(fate):
    harness = new_harness()
    harness.fate = fate
    harness.send(b"kept")
    wait(harness, 2 * TIMEOUT)
    errors = []
    harness.send(b"callback", on_delivery=lambda _, error: errors.append(error))
    wait(harness, 1)
    awaited = harness.send(b"awaited")
    with Wait() as call:
        awaited._watch(call)
        wait(harness, 1)
        with Wait() as ended_call:
            harness.send(b"left")._watch(ended_call)
        wait(harness, TIMEOUT + 1)
    assert [type(error) for error in (*errors, awaited.exception(0))] == [DeliveryTimeout] * 2
    harness.fate = lambda _: "ok"
    harness.run()
    assert harness.partitions[0].values == [b"kept", b"left"]


def test_the_small_batches_of_a_long_outage_fill_the_buffer():
    harness = new_harness(buffer_bytes=10 * KEPT_OVERHEAD)
    harness.fate = only_produce("lost")
    with pytest.raises(BufferFull):  # noqa: PT012
        for _ in range(12):
            harness.send(b"1")
            wait(harness, TIMEOUT + 1)


@pytest.mark.parametrize("earlier", [0, 1])
def test_a_repetition_that_the_partition_cannot_recognise_is_warned_of(earlier, caplog):
    assert LogSettings().producer_expiry == sender.PRODUCER_EXPIRY * 1000
    harness = new_harness()
    for _ in range(earlier):
        harness.send(b"0")
        harness.run()
    harness.fate = only_produce("deaf")
    harness.send(b"1")
    wait(harness, 2 * TIMEOUT)
    harness.now += sender.PRODUCER_EXPIRY
    harness.partitions[0].table = ProducerStates(10**12)
    harness.fate = lambda _: "ok"
    harness.run()
    assert log.flush(10)
    assert caplog.text.count(f"{TOPIC}/0 may get a few records twice") == 1
