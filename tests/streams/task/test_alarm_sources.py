"""Alarms on a compacted topic, and alarms beside a device with a wrong clock."""

import pytest

from zbroker.streams import App, count, mean, session, simulation, tumbling

MINUTE = 60_000


@pytest.fixture(autouse=True)
def few_ticks(monkeypatch):
    monkeypatch.setattr(simulation, "TICKS_IN_FULL", 1)


def program(source=lambda app: app.stream("in"), **arguments):
    app = App("app")
    source(app).alarm("ratio", below=0.8, after="5m", **arguments).to("out")
    return app


def on_view(*source, **arguments):
    test = program(*source, **arguments).simulate()
    test.broker.alter_topic("in", cleanup="compact")
    test.crash()
    return test


def notices(test):
    return [(record.key, next(iter(record.value))) for record in test.read("out")]


SOURCES = {
    "stream": lambda app: app.stream("in"),
    "steps": lambda app: app.stream("in").map(dict).filter(lambda row: "ratio" in row),
    "rows": lambda app: app.table("in").rows(),
}


@pytest.mark.parametrize("hold", [None, True])
@pytest.mark.parametrize("source", SOURCES)
def test_a_row_holds_until_its_tombstone(source, hold):
    with on_view(SOURCES[source], hold=hold) as test:
        since = test.now
        for key in ("dead", "brief", "removed"):
            test.send("in", {"ratio": 0}, key)
        test.advance("4m")
        test.send("in", {"ratio": 1}, "brief")
        test.send("in", None, "removed")
        test.send("in", None, "unknown")
        test.crash()
        assert notices(test) == []
        test.advance("2m")
        assert [(record.key, record.timestamp) for record in test.read("out")] == [("dead", since + 5 * MINUTE)]
        test.send("in", None, "dead")
        test.advance("1h")
        assert notices(test) == [("dead", "cleared")]


def test_an_explicit_hold_false_stays_and_its_count_goes_on_without_it():
    with on_view(hold=False) as test:
        test.send("in", {"ratio": 0}, "dead")
        test.advance("1h")
        assert notices(test) == []
        test.pipelines = program().pipelines()
        test.crash()
        test.advance("6m")
        assert notices(test) == [("dead", "alarm")]


def test_the_end_of_a_run_raises_no_alarm_before_its_time():
    with on_view() as test:
        test.send("in", {"ratio": 0}, "dead")
        test.finish()
        assert notices(test) == []
        test.advance("6m")
        assert notices(test) == [("dead", "alarm")]


def test_a_row_with_an_earlier_timestamp_is_the_next_value_too():
    """A running total has the timestamp of its last record, which may have come late."""
    with on_view() as test:
        start = test.now
        for key, ratio in (("brief", 0), ("long", 0), ("later", 1)):
            test.send("in", {"ratio": ratio}, key)
        test.advance("1m")
        test.send("in", {"ratio": 1}, "brief", timestamp=start - 60 * MINUTE)
        test.send("in", {"ratio": 0}, "later", timestamp=start - 60 * MINUTE)
        test.advance("270s")
        assert notices(test) == [("long", "alarm")]
        test.send("in", {"ratio": 1}, "long", timestamp=start - 60 * MINUTE)
        test.advance("1h")
        assert notices(test) == [("long", "cleared"), ("later", "alarm")]


def test_a_plain_topics_value_does_not_hold():
    with program().simulate() as test:
        test.send("in", {"ratio": 0}, "dead")
        test.advance("1h")
        assert notices(test) == []


def means(stream, **options):
    return stream.window(tumbling("1m"), **options).aggregate(c=mean("c"))


CHAINS = {
    "held behind key": lambda stream: stream.key("unit").alarm("c", above=0, after="3m", hold=True),
    "window": lambda stream: means(stream).alarm("c", above=0, after="3m"),
    "window with a limit": lambda stream: means(stream, allowed_lateness="0s").alarm("c", above=0, after="3m"),
    "window behind key": lambda stream: means(stream.key("unit")).alarm("c", above=0, after="3m"),
    "held behind window": lambda stream: means(stream).alarm("c", above=0, after="3m", hold=True),
}


@pytest.mark.slow
@pytest.mark.parametrize("ahead", [10, -10])
@pytest.mark.parametrize("chain", CHAINS)
def test_a_wrong_clock_neither_silences_nor_raises_another_keys_alarm(chain, ahead):
    app = App("app")
    CHAINS[chain](app.stream("in")).to("out")
    with app.simulate() as test:
        for step in range(24):
            warm = {"brief": 2 <= step < 5, "warm": 4 <= step < 16, "wrong": 4 <= step < 16}
            for key in ("brief", "warm", "wrong")[: 2 + (step >= 3)]:
                time = test.now + (ahead * MINUTE if key == "wrong" else 0)
                test.send("in", {"unit": key, "c": 5 if warm[key] else -5}, key, timestamp=time, arrival=test.now)
            test.advance("30s")
        found = notices(test)
        assert [one for one in found if one[0] != "wrong"] == [("warm", "alarm"), ("warm", "cleared")]
        test.advance("20m")
        assert [kind for key, kind in found + notices(test) if key == "wrong"] == ["alarm", "cleared"]


@pytest.mark.slow
def test_a_slow_clocks_unfinished_window_raises_no_alarm():
    app = App("app")
    app.stream("in").window(tumbling("1m")).aggregate(n=count()).alarm("n", below=3).to("out")
    with app.simulate() as test:
        for _ in range(12):
            for key, behind in (("right", 0), ("slow", 10 * MINUTE)):
                test.send("in", 1, key, timestamp=test.now - behind)
            test.advance("20s")
        test.advance("5m")
        assert notices(test) == []


def test_a_fast_clock_drops_no_reading_of_a_session():
    app = App("app")
    app.stream("in").window(session("1m")).aggregate(n=count()).alarm("n", above=1).to("out")
    with app.simulate() as test:
        test.send("in", 1, "fast", timestamp=test.now + 10 * MINUTE, arrival=test.now)
        for _ in range(2):
            test.send("in", 1, "busy")
            test.advance("10s")
        test.advance("2m")
        assert notices(test) == [("busy", "alarm")]


@pytest.mark.parametrize("after", ["0s", "2m"])
@pytest.mark.parametrize("repeats", [False, True])
def test_an_upload_that_corrects_several_windows_gives_one_alarm(after, repeats):
    app = App("app")
    means(app.stream("in")).alarm("c", above=0, after=after).to("out")
    with app.simulate() as test:
        start = test.now
        for minute in range(10):
            test.send("in", {"c": -5}, "hall")
            test.advance("30s")
            if repeats and minute:  # a further version of the newest result
                test.send("in", {"c": -5}, "hall", timestamp=test.now - MINUTE)
            test.advance("30s")
        for minute in range(2, 6):
            test.send("in", {"c": 50}, "hall", timestamp=start + minute * MINUTE)
        for _ in range(4):
            test.advance("1m")
        found = [(next(iter(record.value)), record.value["since"] - start) for record in test.read("out")]
        assert found == [("alarm", 3 * MINUTE), ("cleared", 3 * MINUTE)]
