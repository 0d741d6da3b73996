"""A key's records in one merged input do not make its records in another input late."""

from __future__ import annotations

import random
from collections import Counter

import pytest
from streams.apps import committed, send_at

from zbroker.streams import App, count, distinct, hopping, total, tumbling
from zbroker.streams.simulation import START

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000
TOPICS = ("trips", "charges", "faults")
SHIFT = range(0, 6 * HOUR, 10 * MINUTE)


def counted(stream, windows="1h", **options):
    return stream.window(tumbling(windows), **options).aggregate(n=count())


def added(stream, windows):
    return stream.window(tumbling(windows)).aggregate(n=total("n"))


def merged(streams):
    return streams[0].merge(*streams[1:])


SHAPES = {
    "tumbling": (lambda ins: counted(merged(ins)), HOUR, HOUR),
    "lateness": (lambda ins: counted(merged(ins), allowed_lateness="2h"), HOUR, HOUR),
    "hopping": (lambda ins: merged(ins).window(hopping("2h", "1h")).aggregate(n=count()), 2 * HOUR, HOUR),
    "distinct": (lambda ins: merged(ins).window(tumbling("1h")).aggregate(n=count(), d=distinct()), HOUR, HOUR),
    "chain": (lambda ins: added(added(counted(merged(ins), "20m"), "1h"), "2h"), 2 * HOUR, 2 * HOUR),
    "merged windows": (lambda ins: added(merged([counted(one) for one in ins]), "2h"), 2 * HOUR, 2 * HOUR),
    "running total": (lambda ins: counted(merged(ins)).aggregate(n=total("n")), None, None),
    "before key": (lambda ins: counted(merged(ins).key(str)), HOUR, HOUR),
    "around key": (lambda ins: added(counted(merged(ins)).key(lambda _: "van"), "2h"), 2 * HOUR, 2 * HOUR),
}
"""How a pipeline is built from its inputs, and the length of and distance between its last windows."""


def app_of(shape, **options):
    app = App("app", **options)
    SHAPES[shape][0]([app.stream(topic, str) for topic in TOPICS]).to("out")
    return app


def simulation(shape, **options):
    """Returns a simulation in which a live key has closed the windows of the first ten days."""
    test = app_of(shape, **options).simulate()
    test.advance("10d")
    for topic in TOPICS:
        test.send(topic, "live", "live")
    test.advance("10s")
    return test


def newest(test):
    """Returns the count in the van's last result for each window of the first days."""
    rows = [record.value for record in test.read("out") if record.key == "van"]
    return {row.get("start"): row["n"] for row in rows if row.get("start", 0) < START + 2 * DAY}


def plain_python(shape, times):
    _, size, every = SHAPES[shape]
    if size is None:
        return {None: len(times)}
    lasts = [(START + time) // every * every for time in times]
    return Counter(start for last in lasts for start in range(last, last - size, -every))


def upload(test, topic, times):
    send_at(test, *times, key="van", topic=topic, run=False)
    test.advance("10s")


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
def test_an_upload_counts_whole_if_its_topics_arrive_one_after_the_other(shape):
    test = simulation(shape)
    parts = {"trips": SHIFT, "charges": SHIFT[::4], "faults": [5]}
    for topic, times in parts.items():
        upload(test, topic, times)
        test.crash()
        test.advance("10h")
    assert newest(test) == plain_python(shape, [time for times in parts.values() for time in times])


@pytest.mark.slow
def test_a_live_topic_does_not_make_the_upload_of_another_late():
    test = app_of("tumbling").simulate()
    for _ in range(4):
        test.send("trips", "van", "van")
        test.advance("1h")
    upload(test, "charges", [1, HOUR + 1])
    assert newest(test) == plain_python("tumbling", [0, HOUR, 2 * HOUR, 3 * HOUR, 1, HOUR + 1])


def test_the_time_without_a_worker_does_not_count_as_waiting():
    test = simulation("lateness")
    test.crash()
    test.host.seconds += 3 * DAY / 1000
    upload(test, "trips", SHIFT)
    upload(test, "charges", SHIFT)
    assert newest(test) == plain_python("tumbling", [*SHIFT, *SHIFT])


@pytest.mark.parametrize("shape", ["tumbling", "hopping", "distinct", "chain", "running total"])
@pytest.mark.parametrize(("options", "late"), [({}, 0), ({"late": "late", "clock": "key"}, 1)], ids=["default", "key"])
def test_only_with_a_limit_are_records_late_that_arrive_over_a_day_apart(shape, options, late):
    test = simulation(shape, **options)
    upload(test, "trips", SHIFT)
    test.advance("25h")
    upload(test, "charges", [1])
    assert (newest(test), committed(test).counts.late) == (plain_python(shape, SHIFT if late else [*SHIFT, 1]), late)


@pytest.mark.slow
@pytest.mark.parametrize("shape", [shape for shape in SHAPES if "key" not in shape])
@pytest.mark.parametrize("seed", range(3))
def test_uploads_with_topics_in_any_order_equal_plain_python(shape, seed):
    chance = random.Random(seed)
    test = simulation(shape)
    times = sorted(chance.sample(range(0, 40 * HOUR, 5 * MINUTE), 60))
    for first in range(0, len(times), 10):
        rows = [(chance.choices(TOPICS, (6, 3, 1))[0], time) for time in times[first : first + 10]]
        for topic in chance.sample(TOPICS, 3):
            send_at(test, *[time for own, time in rows if own == topic], key="van", topic=topic, run=False)
            for _ in range(chance.randrange(20)):
                test.step()
            test.crash()
            test.advance(chance.choice(["1s", "10s", "8h"]))
        test.advance(chance.choice(["10s", "12h", "2d"]))
    assert (newest(test), committed(test).counts.late) == (plain_python(shape, times), 0)
