"""What an app writes while few records come, or none, and that time goes on all the same."""

import pytest
from streams.apps import counts, send_at, times, values, window_counter

from zbroker.streams import App, State, count, total, tumbling
from zbroker.streams.simulation import START


def written(test):
    return sum(len(log.batches) + log.start for logs in test.broker.logs.values() for log in logs)


def batches(test):
    return sum(len(log.batches) for name, logs in test.broker.logs.items() if "commits" in name for log in logs)


def wait(test, seconds):
    """Lets time pass without a jump of the clock."""
    for _ in range(seconds // 5):
        test.advance("5s")


def chained(first="1m", second="5m"):
    app = App("app", late="late")
    minutes = app.stream("in", str).key(str).window(tumbling(first)).aggregate(n=count())
    minutes.key(lambda _: "all").key(lambda _: "k").window(tumbling(second)).aggregate(n=total("n")).to("out")
    return app


@pytest.mark.parametrize(
    "app",
    [window_counter(tumbling("1s")), window_counter(tumbling("1s"), rekey=True), chained("1s", "2s")],
    ids=["directly", "through key", "four stages"],
)
@pytest.mark.slow
def test_an_idle_app_writes_nothing_once_its_windows_are_closed(app):
    test = app.simulate(partitions=3)
    send_at(test, 0)
    wait(test, 20)
    assert len(values(test)) == 1
    before = written(test)
    test.advance("1d")
    assert written(test) == before


@pytest.mark.slow
def test_a_slow_stream_writes_in_proportion_to_its_records():
    found = []
    for pause in (20, 80):
        test = window_counter(tumbling("1d"), rekey=True).simulate(partitions=2)
        wait(test, 10)
        before = batches(test)
        for _ in range(2):
            test.send("in", "k", "k")
            wait(test, pause)
        found.append(batches(test) - before)
    assert found[1] < 2 * found[0] < 40


@pytest.mark.slow
@pytest.mark.parametrize("crash", [False, True])
def test_a_long_window_behind_idle_senders_closes_on_time(crash):
    test = window_counter(tumbling("1h"), rekey=True).simulate(partitions=2)
    send_at(test, 0)
    wait(test, 10)
    test.advance("59m")
    if crash:
        test.crash()
    wait(test, 45)
    assert counts(test) == []
    wait(test, 10 + 20 * crash)
    assert counts(test) == [("k", 0, 3_600_000, 1)]


@pytest.mark.slow
def test_time_goes_on_for_lateness_while_nothing_is_open():
    test = window_counter(tumbling("1s"), rekey=True).simulate(partitions=2)
    send_at(test, 0)
    wait(test, 10)
    test.advance("10m")
    send_at(test, 300_000)
    assert (len(counts(test)), times(test)) == (1, [300_000])


@pytest.mark.slow
def test_a_receiver_does_not_run_ahead_of_the_results_that_an_idle_sender_holds():
    test = chained().simulate(partitions=2)
    send_at(test, 0, 240_000)
    wait(test, 15)
    test.manager.assign({task for task in test.manager.tasks if "key2" not in task[0]})
    test.advance("1h")
    assert values(test) == []
    test.crash()
    test.advance("2m")
    assert (values(test), times(test)) == ([{"n": 2, "start": START, "end": START + 300_000}], [])


@pytest.mark.slow
def test_pauses_between_uploads_do_not_add_up():
    test = window_counter(tumbling("1m"), rekey=True).simulate()
    for time in range(4):
        send_at(test, time)
        wait(test, 30)
    assert (counts(test), times(test)) == ([], [])


def test_a_new_partition_of_an_idle_sender_is_waited_for():
    test = window_counter(tumbling("1m"), rekey=True).simulate()
    send_at(test, 0)
    wait(test, 10)
    test.manager.assign({task for task in test.manager.tasks if "key1" not in task[0]})
    test.broker.alter_topic("in", partitions=2)
    send_at(test, 1, partition=1)
    test.advance("5m")
    test.crash()
    test.advance("2m")
    assert (counts(test), times(test)) == ([("k", 0, 60_000, 2)], [])


def test_state_expires_on_time_across_a_crash():
    app = App("app")

    @app.each(app.stream("in"), ttl="1h")
    def keep(value, kept: State[int]):
        kept.value = value

    test = app.simulate()
    test.send("in", 1, "k")
    test.advance("59m")
    test.crash()
    assert dict(test.state("keep")) == {"k": 1}
    test.advance("2m")
    assert dict(test.state("keep")) == {}
