"""How much an app writes for a steady trickle of records, and that its results do not wait for the savings."""

import random
from collections import Counter

import pytest
from streams.apps import committed, counts, send_at, values, window_counter

from zbroker.protocol import messages
from zbroker.streams import App, AppFailed, State, count, hopping, mean, session, tumbling
from zbroker.streams.simulation import START
from zbroker.streams.worker.sqlite_store import SqliteStore


def climate(windows, *, rekey=True, **options):
    app = App("climate", **options)
    readings = app.stream("in")
    (readings.key("sensor") if rekey else readings).window(windows).aggregate(celsius=mean("celsius")).to("out")
    return app


def remembering():
    app = App("app")

    @app.each(app.stream("in"))
    def remember(reading, last: State[float]):
        last.value = reading["celsius"]

    return app


def measure(app, rate, seconds):
    """Returns the app's write requests for each second, and its bytes for each byte of input."""
    test = app.simulate()
    test.run()
    handle = test.broker.handle
    sizes = []

    def counting(message, body, on_reply):
        if isinstance(message, messages.Produce | messages.DeleteRecords):
            sizes.append(len(body or b""))
        handle(message, body, on_reply)

    test.broker.handle = counting
    for number in range(rate * seconds):
        sensor = f"oven-{number % 9}"
        test.send("in", {"sensor": sensor, "celsius": 80 + number / 8}, sensor, run=False)
        test.advance(f"{1000 // rate}ms")
    input_bytes = sum(len(batch.chunk) for batch in test.broker.logs["in"][0].batches)
    return len(sizes) / seconds, sum(sizes) / input_bytes


APPS = {
    "tumbling": lambda: climate(tumbling("1m")),
    "without key()": lambda: climate(tumbling("1m"), rekey=False),
    "without partial aggregates": lambda: climate(tumbling("1m"), late="late", on_error="bad"),
    "hopping": lambda: climate(hopping("10m", every="1m")),
    "session": lambda: climate(session("1m")),
    "state": remembering,
}


@pytest.mark.slow
@pytest.mark.parametrize("kind", APPS)
def test_nine_readings_a_second_cause_less_than_three_times_their_bytes(kind):
    _, ratio = measure(APPS[kind](), rate=9, seconds=16)
    assert 0 < ratio < 3


@pytest.mark.slow
@pytest.mark.parametrize("kind", APPS)
def test_a_reading_a_second_causes_less_than_a_write_a_second(kind):
    writes, _ = measure(APPS[kind](), rate=1, seconds=70)
    assert 0 < writes < 1


@pytest.mark.slow
@pytest.mark.parametrize("rekey", [False, True])
@pytest.mark.parametrize("partitions", [1, 3])
def test_a_window_closes_without_waiting_for_the_interval(rekey, partitions):
    test = window_counter(tumbling("2s"), rekey=rekey, commit_interval="1h").simulate(partitions=partitions)
    written = test.broker.logs["out"]
    for time in range(0, 9000, 500):
        for partition in range(partitions):
            send_at(test, time, key=f"k{partition}", partition=partition, run=False)
        test.advance("500ms")
        assert sum(log.end for log in written) == partitions * max(0, (time - 1000) // 2000)


@pytest.mark.slow
def test_a_partition_without_records_does_not_make_a_window_wait_for_the_interval():
    test = window_counter(tumbling("10s"), rekey=True, commit_interval="1h").simulate(partitions=2)
    for time in range(0, 25_000, 1000):
        send_at(test, time, run=False)
        test.advance("1s")
    assert sum(log.end for log in test.broker.logs["out"]) == 2


def test_deferred_work_is_committed_within_an_interval_for_each_stage():
    test = window_counter(tumbling("1h"), rekey=True, idle="1h").simulate()
    for time in range(3):
        send_at(test, time, run=False)
        test.advance("100ms")
    assert committed(test).counts.processed < 3
    test.advance("11s")
    assert committed(test).counts.processed == 3


def test_a_worker_that_stops_commits_and_delivers_deferred_work():
    test = window_counter(tumbling("1h"), rekey=True).simulate()
    for time in range(3):
        send_at(test, time, run=False)
        test.advance("100ms")
    test.manager.assign({task for task in test.manager.tasks if "key1" not in task[0]})
    test.advance("11s")
    assert committed(test).counts.processed == 3


def test_deferred_work_is_committed_before_a_result_that_stops_the_app():
    app = App("app")
    app.stream("in", str).window(tumbling("1s")).aggregate(n=count()).map(lambda _: 1 / 0).to("out")
    test = app.simulate()
    send_at(test, 0, 1, run=False)
    test.advance("100ms")
    with pytest.raises(AppFailed, match="ZeroDivisionError"):
        send_at(test, 5000)
    assert (committed(test).counts.processed, committed(test).stopped) == (2, True)


@pytest.mark.slow
def test_a_record_that_fills_a_commit_may_follow_deferred_work():
    app = App("app")

    @app.each(app.stream("in"))
    def keep(size, kept: State[bytes]):
        kept.value = bytes(size)

    test = app.simulate()
    sizes = {"small": 400_000, "large": (7 << 20) - 20_000}
    for key, size in sizes.items():
        test.send("in", size, key, run=False)
        test.advance("100ms")
    test.crash()
    assert {key: len(value) for key, value in test.state("keep").items()} == sizes


@pytest.mark.parametrize("seed", range(6))
def test_each_record_counts_once_through_crashes_between_commits(seed, monkeypatch):
    rng = random.Random(seed)
    monkeypatch.setattr("zbroker.streams.task.deferred.DEFERRED_BYTES_MAX", rng.choice((700, 1 << 19)))
    test = window_counter(tumbling("10s"), rekey=True).simulate(partitions=2)
    expected = Counter()
    for _ in range(60):
        time = test.now - START
        key = rng.choice("abcd")
        send_at(test, time, key=key, run=False)
        expected[key, time - time % 10_000] += 1
        test.advance(rng.choice(("10ms", "400ms", "1s")))
        if rng.random() < 0.1:
            test.crash()
    test.finish()
    assert counts(test) == sorted((key, start, start + 10_000, n) for (key, start), n in expected.items())
    assert values(test, "late") == []


def test_small_writes_to_the_local_store_share_their_pages(tmp_path):
    def size():
        return sum(path.stat().st_size for path in tmp_path.iterdir())

    store = SqliteStore(tmp_path / "state")
    before = size()
    for number in range(100):
        store.write({b"key": b"%d" % number})
    assert size() <= before + 8192
    store.close()
    store = SqliteStore(tmp_path / "state")
    assert store.get_many([b"key"]) == {b"key": b"99"}
    store.close()


@pytest.mark.slow
def test_the_committed_rate_follows_the_input():
    test = remembering().simulate()
    for number in range(48):
        test.send("in", {"celsius": number}, "oven", run=False)
        test.advance("250ms")
    assert committed(test).rate == 4
    test.advance("12s")
    assert committed(test).rate == 0
