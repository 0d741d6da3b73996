"""By default a lone record does not linger, while bursts and steady streams still share their batches."""

from __future__ import annotations

import random

import pytest
from client.producer.sender_harness import SenderHarness

from zbroker import AsyncProducer, Producer

LINGER = 0.005


def connected(*, expedites_lone=True):
    world = SenderHarness(2, linger=LINGER, expedites_lone=expedites_lone)
    world.send(b"first")
    world.run()
    return world


def leaves_at_once(world, gap, partition=0):
    """Sends a record after `gap` seconds. Returns whether the client's thread sends it in its next turn."""
    due = world.now + gap
    world.run(due)
    world.now = due
    delivery = world.send(b"%d" % len(world.deliveries), partition=partition)
    world.step()
    return delivery._batch.attempts == 1


@pytest.mark.parametrize("expedites_lone", [True, False])
def test_a_lone_record_leaves_at_once_unless_the_linger_is_explicit(expedites_lone):
    world = connected(expedites_lone=expedites_lone)
    wakes = []
    world.accumulator.wake = wakes.append
    for _ in range(30):
        assert leaves_at_once(world, 0.02) == expedites_lone
        assert wakes.pop() == world.now + (0 if expedites_lone else LINGER)


@pytest.mark.parametrize("second_partition", [0, 1])
def test_records_linger_after_bursts_until_ten_have_stayed_alone(second_partition):
    world = connected()
    for _ in range(3):
        leaves_at_once(world, 1)
        assert not leaves_at_once(world, 0, second_partition)
    assert [leaves_at_once(world, 1) for _ in range(12)] == [False] * 10 + [True] * 2


def test_two_records_that_meet_by_chance_do_not_delay_later_records():
    world = connected()
    assert all(leaves_at_once(world, 1) for _ in range(20))
    assert not leaves_at_once(world, 0.001)
    assert leaves_at_once(world, 1)


@pytest.mark.parametrize("flushes", [False, True])
def test_a_program_that_waits_for_each_record_sends_no_burst(flushes):
    world = connected()
    assert leaves_at_once(world, 1)
    for _ in range(20):
        if flushes:
            world.accumulator.expedite_all()
        else:
            world.deliveries[-1][1]._batch.wait(0)
        assert leaves_at_once(world, 0.003)


GAPS = {
    "two values a second": lambda _: [1, 0],
    "five values, a millisecond apart": lambda _: [1, 0.001, 0.001, 0.001, 0.001],
    "a value and a burst in turn": lambda _: [1, 1, 0, 0],
    "a burst as soon as it is not expected": lambda _: [1] * 11 + [0],
    "1000 Hz": lambda _: [0.001] * 5,
    "250 Hz": lambda _: [0.004] * 2,
    "20 a second, at random": lambda rng: [rng.expovariate(20) for _ in range(5)],
    "100 a second, at random": lambda rng: [rng.expovariate(100) for _ in range(5)],
}


@pytest.mark.parametrize("program", GAPS)
def test_a_program_sends_at_most_a_tenth_more_batches_than_with_a_fixed_linger(program):
    def batches(world):
        rng = random.Random(0)
        for _ in range(40):
            for gap in GAPS[program](rng):
                leaves_at_once(world, gap)
        world.run()
        world.check()
        return len(world.sent)

    assert batches(connected()) <= 1.1 * batches(connected(expedites_lone=False))


@pytest.mark.parametrize(("options", "expedites_lone"), [({}, True), ({"linger_ms": 5}, False)])
def test_only_the_default_linger_spares_lone_records(options, expedites_lone):
    for producer in (Producer(**options), AsyncProducer(**options)._producer):
        assert (producer._accumulator.linger, producer._accumulator.expedites_lone) == (LINGER, expedites_lone)
        producer.close()
