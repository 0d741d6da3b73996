"""Backfills in simulated time: files in any order give the results of pandas, however often the worker is killed."""

import random
from functools import partial

import pytest
from streams.apps import counts, send_at, times, values, window_counter, without_leader

from zbroker import InvalidApp
from zbroker.streams import App, State, Timer, count, first, hopping, last, session, total, tumbling
from zbroker.streams.simulation import START, AppSimulation
from zbroker.streams.task.backfill import plan_backfill
from zbroker.streams.task.operator_tree import OperatorTree
from zbroker.streams.task.processor import Processor

pandas = pytest.importorskip("pandas")
pytestmark = pytest.mark.slow

MINUTE, HOUR, DAY = 60_000, 3_600_000, 86_400_000


class Backfilled(AppSimulation):
    """Gives each worker the registered backfill, as a real start does."""

    ends = None

    def __init__(self, app, partitions=1):
        super().__init__(app.pipelines(), app.task_settings, partitions, None)

    def backfill(self, workers=()):
        self.ends = self.host.call(partial(plan_backfill, self.pipelines[0], self.ends or {}, workers))
        self.crash()

    def _start(self, settings):
        super()._start(settings)
        self.manager.backfills = {"out": self.ends or {}}


def logger_files(rng):
    """Returns three days of three loggers, as a file for each logger and day, in any order."""
    files = [
        [
            {"logger": logger, "at": day * DAY + minute * MINUTE, "watts": rng.randrange(100)}
            for minute in sorted(rng.sample(range(1440), 12))
        ]
        for logger in "abc"
        for day in range(3)
    ]
    rng.shuffle(files)
    return files


def daily(stream):
    days = stream.window(tumbling("1d"), timestamp="start")
    return days.aggregate(sum=total("watts"), first=first("watts"), last=last("watts"))


def expected_daily(frame, key="logger"):
    days = frame.groupby([key, frame["at"] // DAY * DAY]).watts.agg(["sum", "first", "last"])
    return [(*index, *row) for index, row in zip(days.index, days.to_numpy(), strict=True)]


def chained(stream):
    hours = stream.window(tumbling("1h"), timestamp="start").aggregate(watts=total("watts"))
    return hours.key(lambda _: "all").window(tumbling("1d"), timestamp="start").aggregate(sum=total("watts"))


def expected_chained(frame):
    return [("all", day, watts) for day, watts in frame.groupby(frame["at"] // DAY * DAY).watts.sum().items()]


def overlapping(stream):
    return stream.key("logger").window(hopping("2d", "1d"), timestamp="start").aggregate(n=count())


def expected_overlapping(frame):
    both = pandas.concat([frame.assign(start=frame["at"] // DAY * DAY - back) for back in (0, DAY)])
    return [(*index, n) for index, n in both.groupby(["logger", "start"]).size().items()]


def sessions(stream):
    return stream.window(session("3h"), timestamp="start").aggregate(n=count())


def expected_sessions(frame):
    numbers = (frame.groupby("logger")["at"].diff() >= 3 * HOUR).groupby(frame.logger).cumsum()
    found = frame.groupby([frame.logger, numbers.rename("number")])["at"].agg(["min", "size"])
    return [(logger, *row) for (logger, _), row in zip(found.index, found.to_numpy(), strict=True)]


def joined(stream):
    pairs = stream.key("logger").join(stream, within="0s")
    return daily(pairs.map(lambda pair: pair.right))


def timed(stream):
    def running_sum(reading, so_far: State[int], _timer: Timer):
        so_far.value = (so_far.value or 0) + reading["watts"]
        return {"sum": so_far.value}

    return stream.process(running_sum, on_timer=lambda: None)


def expiring(stream):
    def running_sum(reading, so_far: State[int]):
        so_far.value = (so_far.value or 0) + reading["watts"]
        return {"sum": so_far.value}

    return stream.process(running_sum, ttl="23h")


def expected_sums(frame):
    return list(zip(frame.logger, frame["at"], frame.groupby("logger").watts.cumsum(), strict=True))


PROGRAMS = {
    "daily": (daily, expected_daily),
    "rekeyed": (lambda stream: daily(stream.key("logger")), expected_daily),
    "chained": (chained, expected_chained),
    "hopping": (overlapping, expected_overlapping),
    "sessions": (sessions, expected_sessions),
    "joined": (joined, expected_daily),
    "timer": (timed, expected_sums),
    "ttl": (expiring, expected_sums),
    "rekeyed ttl": (lambda stream: expiring(stream.key("logger")), expected_sums),
}


@pytest.mark.parametrize("name", PROGRAMS)
@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 10))])
def test_shuffled_files_give_the_results_of_pandas(name, seed, monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", 10)
    rng = random.Random(f"{name} {seed}")
    build, expect = PROGRAMS[name]
    app = App("app")
    build(app.stream("in")).to("out")
    rows = [row for file in logger_files(rng) for row in file]
    with Backfilled(app, partitions=1 + seed % 3) as test:
        if seed % 2:
            test.advance("20s")  # the app has run before, on empty topics
        for row in rows:
            test.send("in", row, row["logger"], timestamp=START + row["at"], run=False)
        test.backfill()
        for _ in range(4):
            for _ in range(rng.randrange(60)):
                test.step()
            test.crash()
        if seed % 2:
            test.advance("20s")
        test.finish()
        found = [
            (one.key, one.timestamp - START, *(one.value[name] for name in one.value if name not in ("start", "end")))
            for one in test.read("out")
        ]
        assert sorted(found) == sorted(expect(pandas.DataFrame(rows).sort_values("at")))
        assert test.warnings == []


@pytest.mark.parametrize("rekey", [False, True])
def test_a_partition_that_is_read_late_holds_all_windows_open_and_the_app_goes_on_live(rekey):
    with Backfilled(window_counter(tumbling("1d"), rekey=rekey), partitions=2 if rekey else 1) as test:
        send_at(test, 2 * DAY, 0, partition=0, run=False)
        send_at(test, DAY, 1, partition=int(rekey), run=False)
        test.backfill()
        with without_leader(test, "in", int(rekey)):
            test.advance("20s")
            assert counts(test) == []
        test.advance("20s")
        assert counts(test) == [("k", 0, DAY, 2), ("k", DAY, 2 * DAY, 1)]
        send_at(test, 2 * DAY + HOUR, 5, 3 * DAY + HOUR)
        test.advance("20s")
        assert counts(test) == [("k", 2 * DAY, 3 * DAY, 2)]
        assert times(test) == [5]


def test_a_backfill_is_refused_once_windows_have_closed():
    with Backfilled(window_counter(tumbling("1d"))) as test:
        send_at(test, 2 * DAY, 0)
        with pytest.raises(InvalidApp, match=r"an earlier run has closed its windows.*add --afresh"):
            test.backfill()


def test_a_held_alarm_that_has_run_does_not_stand_in_the_way_of_a_backfill():
    app = App("app")
    app.stream("in").alarm("open", above=0, after="5m", hold=True).to("out")
    with Backfilled(app) as test:
        test.send("in", {"open": 1}, "door")
        test.run()
        test.backfill()
        test.advance("6m")
        assert len(values(test)) == 1


def test_a_finished_backfill_can_be_repeated_only_without_new_records():
    with Backfilled(window_counter(tumbling("1d"))) as test:
        send_at(test, 2 * DAY, 0, run=False)
        test.backfill()
        test.run()
        test.backfill()
        send_at(test, DAY, run=False)
        with pytest.raises(InvalidApp, match="has closed its windows"):
            test.backfill()


def test_an_interrupted_backfill_is_never_refused(monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", 1)
    with Backfilled(window_counter(tumbling("1d"))) as test:
        send_at(test, *range(6 * DAY + HOUR, 0, -DAY), run=False)
        test.backfill()
        while test.broker.logs["out"][0].end < 3:
            send_at(test, 6 * DAY, run=False)
            test.backfill()
            for _ in range(30):
                test.step()
        assert [n for *_, n in counts(test)] == [1] * 6
        assert times(test) == []
        assert "continues its backfill" in test.warnings[0]


def test_workers_that_know_of_no_backfill_must_stop_first():
    with Backfilled(window_counter(tumbling("1d"))) as test, pytest.raises(InvalidApp, match="stop it before"):
        test.backfill(workers=["hall:17"])


def test_a_record_from_the_future_closes_no_window_in_a_backfill():
    with Backfilled(window_counter(tumbling("1d"))) as test:
        send_at(test, 36_500 * DAY, 5, run=False)
        test.backfill()
        assert values(test) == []
        assert (times(test), test.warnings) == ([], [])


def test_a_record_from_1970_is_blamed_on_its_clock_and_no_reset_is_advised():
    with window_counter(tumbling("1d")).simulate() as test:
        send_at(test, 10 * DAY)
        test.send("in", {}, key="no-clock", timestamp=20_000)
        test.run()
        (warning,) = test.warnings
    assert "1970-01-01 00:00:20 UTC is from a clock that was never set; check the clock" in warning
    assert "reset" not in warning


def test_the_warning_names_the_worst_lateness_and_the_option():
    with window_counter(tumbling("1d")).simulate() as test:
        send_at(test, 10 * DAY, 8 * DAY, HOUR, 7 * DAY, run=False)
        test.run()
        (warning,) = test.warnings
    assert "late records: 3; the worst one is topic in, partition 0, offset 2" in warning
    assert "key 'k', whose time 2" in warning
    assert "01:00:00 UTC is 10d behind event time" in warning
    assert "start it with --afresh --backfill" in warning
    assert "replaces all its results" in warning


def results_of(monkeypatch, owner, name):
    """Returns a list that collects what a method returns."""
    results = []
    method = getattr(owner, name)

    def recorded(*arguments, **options):
        results.append(method(*arguments, **options))
        return results[-1]

    monkeypatch.setattr(owner, name, recorded)
    return results


@pytest.mark.parametrize(("memory", "most"), [("1MiB", 256), ("4MiB", 1024)])
def test_memory_limits_the_records_and_the_windows_of_one_transaction(memory, most, monkeypatch):
    taken = results_of(monkeypatch, Processor, "_read")
    closed = results_of(monkeypatch, OperatorTree, "advance")
    with Backfilled(window_counter(tumbling("1m"), memory=memory)) as test:
        send_at(test, *range(0, 5000 * MINUTE, MINUTE), run=False)
        test.backfill()
        test.finish()
        assert len(counts(test)) == 5000
    assert (max(taken), max(closed)) == (most, most)
