"""A rate is measured only once it has stopped rising, and what warmed it up is checked but not counted."""

from __future__ import annotations

import sys
from types import SimpleNamespace

import pytest

from bench.harness import steps
from bench.harness.session import Environment, Plan
from bench.peers.base import Client

GENERATOR = """
from bench.harness import load

def produce(args):
    laps, rates = load.Laps(args), iter(str(args.rates).split(","))
    for seconds in laps:
        laps.result = {"start": 0, "end": int(seconds * 1e9), "records": int(int(next(rates)) * seconds)}
    return laps.result

load.main({"produce": produce})
"""


def environment(tmp_path, **plan):
    return Environment(None, Plan(**plan), tmp_path, SimpleNamespace(servers="nowhere:1"))


@pytest.mark.parametrize(
    ("laps", "jvm"),
    [
        ([100, 100, 99, 102], False),
        ([10, 20, 20, 20, 60, 100, 90, 101, 100], False),
        ([10, 10, 10, 10, 10, 10, 50, 100, 100, 100, 100], True),
    ],
    ids=["flat", "rising", "a JVM that stands still at first"],
)
def test_the_measurement_begins_when_the_rate_has_stopped_rising(tmp_path, laps, jvm):
    rates = ",".join(map(str, [*laps, 77]))
    client = Client("made up", (sys.executable, "-c", GENERATOR), frozenset(), args={"rates": rates}, jvm=jvm)
    sent = steps.produce(environment(tmp_path), client, "t", size=100)
    assert sent.laps == pytest.approx(laps)
    assert (sent.rate, sent.end - sent.start) == (pytest.approx(77), 10e9)
    assert sent.counts == (sum(laps) + 10 * 77,)


@pytest.mark.parametrize(("read_all", "offset", "count"), [(False, 1 + 8192, 1 << 20), (True, None, (1 << 20) + 8192)])
def test_the_last_million_records_are_read_where_they_must_be(tmp_path, monkeypatch, read_all, offset, count):
    reads = []
    monkeypatch.setattr(Environment, "checking_consumer", None)
    monkeypatch.setattr(steps, "read_back", lambda *args, **told: reads.append((told.get("offset"), args[3].counts)))
    sent = steps.ProducedRecords(((1 << 20) + 8192,), 1.0, 0, 1)
    steps.verify(environment(tmp_path, read_all=read_all), "t", sent, size=100)
    assert reads == [(offset, (count,))]
