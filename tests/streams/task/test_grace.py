"""A program whose `grace` was raised goes on with its state."""

import pytest
from streams.apps import counts, send_at, times, values, window_counter

from zbroker.streams import App, AppFailed, count, hopping, session, total, tumbling
from zbroker.streams.simulation import START


def restart_as(test, app):
    test.pipelines = app.pipelines()
    test.crash()


@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("first", ["0", "100ms"])
def test_open_windows_wait_longer_and_closed_ones_stay_closed(first, rekey):
    test = window_counter(tumbling("1s", grace=first), rekey=rekey).simulate()
    send_at(test, 0, 1500)
    assert counts(test) == [("k", 0, 1000, 1)]
    restart_as(test, window_counter(tumbling("1s", grace="5s"), rekey=rekey))
    assert test.state("out")["k"] == [{"n": 1, "start": START + 1000, "end": START + 2000}]
    send_at(test, 1, 6999, 1501)
    assert (counts(test), times(test)) == ([], [1])
    send_at(test, 7000, 1502, run=False)
    assert (counts(test), times(test)) == ([("k", 1000, 2000, 2)], [1502])


@pytest.mark.parametrize(
    ("windows", "expected"),
    [
        (lambda grace: hopping("2s", "1s", grace=grace), [("k", -1000, 1000, 2), ("k", 0, 2000, 2)]),
        (lambda grace: session("1s", grace=grace), [("k", 0, 1001, 2)]),
    ],
    ids=["hopping", "session"],
)
def test_other_windows(windows, expected):
    test = window_counter(windows("1s")).simulate()
    send_at(test, 0)
    restart_as(test, window_counter(windows("1m")))
    send_at(test, 50_000, key="other")
    send_at(test, 1)
    send_at(test, 62_000, key="other")
    assert (counts(test), times(test)) == (expected, [])


@pytest.mark.parametrize("options", [{"how": "left", "within": "1s"}, {"how": "asof"}], ids=["left", "asof"])
def test_a_join_waits_longer_for_a_match(options):
    def joining(grace):
        app = App("app", late="late")
        app.stream("in", str).join(app.stream("other", str), grace=grace, **options).map(list).to("out")
        return app

    test = joining("0").simulate()
    send_at(test, 5)
    restart_as(test, joining("1m"))
    for topic in ("in", "other"):
        send_at(test, 30_000, key=topic, topic=topic)
    send_at(test, 1, topic="other")
    test.finish()
    assert (values(test), times(test)) == ([["k", "k"], ["in", None]], [])


@pytest.mark.parametrize("windows", [tumbling("1s", grace="1s"), tumbling("2s", grace="1m")])
def test_less_than_the_first_grace_or_another_change_is_refused(windows):
    test = window_counter(tumbling("1s", grace="2s")).simulate()
    send_at(test, 0)
    restart_as(test, window_counter(windows))
    with pytest.raises(AppFailed, match="has changed"):
        test.run()


@pytest.mark.slow
def test_a_later_stage_waits_for_an_idle_sender_whose_grace_was_raised():
    def chain(grace):
        app = App("app", late="late")
        minutes = app.stream("in", str).window(tumbling("1m", grace=grace)).aggregate(n=count())
        minutes.key(lambda _: "k").window(tumbling("1m")).aggregate(n=total("n")).to("out")
        return app

    test = chain("1s").simulate()
    send_at(test, 0)
    test.advance("2m")
    restart_as(test, chain("1h"))
    test.advance("30m")
    send_at(test, 600_000)
    test.advance("2h")
    assert ([n for *_, n in counts(test)], times(test)) == ([1, 1], [])
