"""Random pipelines over random input, partitions, batch sizes and crashes give the rows of plain Python."""

import contextlib
import random
from collections import Counter

import pytest
from streams.random_chains import Chain
from streams.random_pipelines import DISORDER, Pipeline, Row, value_of

from zbroker.streams.simulation import START

KEYS = ("g0", "g1", "g2", "x", "y")
IN_TIME = (0, 0, 30, DISORDER)
LATE = (*IN_TIME, 1500, 6000, 20_000)
DELAYS = {"any": IN_TIME, "ttl": (0,), "lateness": LATE, "chain": IN_TIME, "uploads": LATE}
"""For each shape of pipeline, the ms by which a record may be older than the clock when it is sent."""
SOAK = [pytest.mark.soak, pytest.mark.timeout(2 * 3600)]
"""A live chain takes seconds of a core for each seed, so a series cannot end within the usual timeout."""


def make_input(rng, shape):
    """The rows of each topic, and for each record of the streams when it is sent, its topic and its row."""
    now, arrivals = 0, []
    for _ in range(rng.randrange(1, 60)):
        now += 5000 if rng.random() < 0.04 else rng.choice((0, 0, 0, 50, 100, 600))
        row = Row(rng.choice(KEYS), START + now - rng.choice(DELAYS[shape]), value_of(rng.randrange(1000)))
        arrivals.append((now, rng.choice("aab"), row))
    topics = {name: [row for _, topic, row in arrivals if topic == name] for name in "ab"}
    topics["table"] = [Row(rng.choice(KEYS), START, value_of(rng.randrange(1000))) for _ in range(6)]
    return topics, arrivals


def disturb(test, rng):
    """Lets the app take some steps, and perhaps kills it, with or without the requests that are on their way."""
    for _ in range(rng.randrange(60)):
        test.step()
    if rng.random() < 0.3:
        if rng.random() < 0.5:
            test.host.requests.clear()
        test.crash()


@contextlib.contextmanager
def finished(kind, seed, shape, live, monkeypatch):
    """Runs a random pipeline to its end. Gives it, its simulation, and the report for a failure."""
    rng = random.Random(seed)
    topics, arrivals = make_input(rng, shape)
    pipeline = kind(rng, topics, shape)
    sizes = {
        "processor.SLICE_MAX": rng.choice((1, 3, 2000)),
        "processor.RECORDS_MAX": rng.choice((2, 7, 100_000)),
        "input.BACKLOG_MIN": rng.choice((1, 1000)),
        "input.FETCH_BYTES": rng.choice((300, 1 << 20)),
    }
    for name, size in sizes.items():
        monkeypatch.setattr(f"zbroker.streams.task.{name}", size)
    partitions = {name: rng.choice((1, 2, 2, 3, 4)) for name in ("a", "b", "table", "copy", "out")}
    with pipeline.app.simulate(partitions=partitions) as test:
        for row in topics["table"] if "table" in test.broker.logs else ():
            test.send("table", row.value, row.key, run=False)
        for now, topic, row in arrivals:
            if live and START + now > test.now:
                test.advance(f"{START + now - test.now}ms")
            if topic in test.broker.logs:
                test.send(topic, row.value, row.key, timestamp=row.time, run=False)
            if live and rng.random() < 0.15:
                disturb(test, rng)
        for _ in range(4):
            disturb(test, rng)
        if live or "watchdog" in pipeline.steps:  # at the end of the input, a timer is not set again
            test.advance("1m")
            if kind is Chain:
                test.advance("1m")
        else:
            test.finish()
        report = f"seed {seed}: {' '.join(pipeline.steps)}; {partitions}; {sizes}"
        yield pipeline, test, report
        # Random windows need not nest.
        assert [text for text in test.warnings if "begins or ends inside the earlier" not in text] == [], report


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["any", "ttl", "lateness"])
@pytest.mark.parametrize("live", [True, False], ids=["live", "backlog"])
@pytest.mark.parametrize("seeds", [range(16), pytest.param(range(16, 1000), marks=SOAK)], ids=["few", "many"])
@pytest.mark.long_cases("few-live-ttl", "few-live-lateness", "few-live-any")
@pytest.mark.usefixtures("flaws_ignored")
def test_a_random_pipeline_gives_the_rows_of_plain_python(seeds, shape, live, monkeypatch):
    for seed in seeds:
        with finished(Pipeline, seed, shape, live, monkeypatch) as (pipeline, test, report):
            found = [(record.key, record.value) for record in test.read("out")]
            found = dict(found).items() if pipeline.is_final else found
            assert Counter(map(str, found)) == Counter(str((row.key, row.value)) for row in pipeline.rows), report


@pytest.mark.slow
@pytest.mark.parametrize("shape", ["chain", "uploads"])
@pytest.mark.parametrize("live", [True, False], ids=["live", "backlog"])
@pytest.mark.parametrize("seeds", [range(3), pytest.param(range(3, 250), marks=SOAK)], ids=["few", "many"])
@pytest.mark.long_cases("few-live-*")
@pytest.mark.usefixtures("flaws_ignored")
def test_each_step_of_a_random_chain_gives_the_rows_of_plain_python(seeds, shape, live, monkeypatch):
    for seed in seeds:
        with finished(Chain, seed, shape, live, monkeypatch) as (chain, test, report):
            for topic, expected in chain.expected.items():
                assert chain.found(test, topic) == expected, f"{topic} of {report}"
