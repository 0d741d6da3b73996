"""The Python calls for a record do not grow unnoticed where each device has its own topic.

These are the cases of `python -m bench fleet`, with fewer topics and in simulated time, so the counts are exact. They
include each partition's ticks, flushes and retention. They leave out sockets, real files, and an idle node's work.
"""

from __future__ import annotations

import sys
from collections import Counter

import pytest
from core.broker.instant_plant import Plant

TOPICS = 20
GROWTH_MAX = 1.1
INLINED = ("<listcomp>", "<dictcomp>", "<setcomp>")
"""Calls before Python 3.12 only."""

pytestmark = pytest.mark.keyless("the checks of rights add calls")


def calls_in_a_second(plant, rate):
    calls = Counter()

    def count(frame, event, _):
        if event == "call" and frame.f_code.co_name not in INLINED:
            module = frame.f_globals.get("__name__", "")
            if module.startswith("zbroker.") and not module.startswith("zbroker.testing."):
                calls[frame.f_code.co_qualname] += 1

    sys.setprofile(count)
    try:
        acknowledged = plant.live(seconds=1, rate=rate)
    finally:
        sys.setprofile(None)
    assert acknowledged == rate * len(plant.leaders)
    return calls


@pytest.mark.slow
@pytest.mark.parametrize(
    ("nodes", "fsync", "rate", "expected"),
    [
        pytest.param(1, "interval", 40, 62, id="a topic each"),
        pytest.param(1, "always", 40, 100, id="fsync always"),
        pytest.param(3, "always", 10, 448, id="three nodes"),
        pytest.param(3, "always", 1, 660, id="quiet plant"),
    ],
)
def test_the_calls_for_a_record_do_not_grow(nodes, fsync, rate, expected):
    plant = Plant(nodes, fsync)
    without_topics = calls_in_a_second(plant, 0)
    plant.create_topics(TOPICS)
    plant.live(seconds=2, rate=min(rate, 10))
    calls = calls_in_a_second(plant, rate) - without_topics
    found = calls.total() / (rate * TOPICS)
    assert expected / GROWTH_MAX < found < expected * GROWTH_MAX, calls.most_common(20)
