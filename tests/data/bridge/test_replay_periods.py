"""A replay sends exactly the records of its period, and ends. The bridges are threads."""

from __future__ import annotations

import random
from concurrent.futures import ThreadPoolExecutor

import pytest
import zmq
from support.bridges import tcp
from support.patience import PATIENCE

from zbroker import Producer
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.outbound import topic_reader
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.data.bridge.speed import time_merge
from zbroker.data.bridge.speed.pacing import paces_of

FIRST = 1_700_000_000_000


@pytest.fixture
def replay(servers, program):
    """Runs a bridge to its end, and returns the numbers that its reader has got."""

    def replay(source, **options):
        reader = program(zmq.PULL, bind=(address := tcp()))
        settings = BridgeSettings(parse_source(f"topic:{source}"), parse_sink(f"push:{address}"), servers, **options)
        job = BridgeRun(settings, print, print)
        job.pace = paces_of({"": settings}).get("")
        with ThreadPoolExecutor() as pool:
            try:
                pool.submit(run_bridge, job).result(PATIENCE)
            finally:
                job.stop()
        assert not job.unfinished
        return [int(reader.recv()) for _ in range(job.messages)]

    return replay


def record(servers, feeds):
    """Stores each partition's moments as records, whose values are these moments."""
    with Producer(servers) as producer:
        for (topic, partition), moments in feeds.items():
            for at in moments:
                producer.send(topic, b"%d" % at, partition=partition, timestamp=FIRST + at)


@pytest.mark.parametrize("seed", range(10))
def test_a_paced_replay_has_the_records_of_its_period(seed, servers, admin, name, replay, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr(time_merge, "READ_AHEAD_BYTES", rng.choice([20_000, 1 << 20]))
    spans = [(0, 1000, 150), (0, 1000, 5), (0, 200, 10), (800, 1000, 2), (0, 1000, 0), (0, 1000, rng.randrange(40))]
    rng.shuffle(spans)
    partitions = [(f"{name}.{topic}", partition) for topic in "ab" for partition in range(3)]
    feeds = {tp: sorted(rng.choices(range(a, b), k=count)) for tp, (a, b, count) in zip(partitions, spans, strict=True)}
    for topic in "ab":
        admin.create_topic(f"{name}.{topic}", 3)
    record(servers, feeds)
    moments = sorted(at for feed in feeds.values() for at in feed)
    for more in ({}, {"group": name}, {"until": None, "until_end": True}):
        since = rng.randrange(400)
        until = rng.randrange(500, 800)
        options = {"start": ("time", FIRST + since), "until": FIRST + until, "speed": 20} | more
        expected = [at for at in moments if since <= at and (at < until or "until_end" in more)]
        assert replay(f"{name}.*", **options) == expected, options


@pytest.mark.parametrize("speed", [None, 20])
def test_a_lost_connection_at_the_end_loses_no_record_behind_a_later_one(speed, servers, topic, replay, monkeypatch):
    record(servers, {(topic, 0): [900, 1, 2]})
    losses = {}

    def lose_one_at_the_end(consumer):
        if consumer.ended:
            losses[consumer] = 1
        return losses.get(consumer, 0)

    monkeypatch.setattr(topic_reader, "disconnects", lose_one_at_the_end)
    assert replay(topic, start="earliest", until=FIRST + 500, speed=speed) == [1, 2]
