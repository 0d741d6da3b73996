"""The simulated network's cables."""

from random import Random

import pytest

from zbroker.testing.simulator.network import Network
from zbroker.testing.simulator.timeline import SECOND, Timeline


def arrivals(*messages):
    """Sends (sender, receiver, lane, size) at once over cables of 1 MB/s. Returns the seconds that each took."""
    timeline, took = Timeline(), {}
    network = Network(timeline, Random(1), lambda *message: took.setdefault(message[-1], timeline.now / SECOND))
    network.bandwidths = dict.fromkeys("abc", 1_000_000)
    for number, (sender, receiver, lane, size) in enumerate(messages):
        network.send(sender, receiver, lane, number, size)
    timeline.run(10 * SECOND)
    return pytest.approx([took[number] for number in range(len(messages))], abs=0.02)


@pytest.mark.parametrize(("other", "seconds"), [("ac", 2), ("cb", 2), ("ba", 1)])
def test_links_share_each_direction_of_a_cable(other, seconds):
    assert arrivals((*"ab", "data", 1_000_000), (*other, "data", 1_000_000)) == [seconds, seconds]


def test_a_small_message_waits_only_behind_its_own_lane():
    assert arrivals((*"ab", "data", 1_000_000), (*"ab", "data", 10), (*"ab", "control", 10)) == [1, 1, 0]
