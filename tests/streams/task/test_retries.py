"""`zbroker app retry` on simulated apps: each record goes to its own pipeline, once."""

import random
from contextlib import closing

import msgspec
import pytest
from streams.apps import committed, values

from zbroker.streams import App, State, Timer, count, retry_routes, retrying, total, tumbling
from zbroker.streams.retrying import Retry, StageName
from zbroker.streams.task import sink
from zbroker.streams.task.commit_log import RETRY
from zbroker.streams.task.failed_records import APP, PIPELINE
from zbroker.streams.task.failed_records import RETRY as RETRY_HEADER
from zbroker.streams.task.scheduler import Scheduler


class Typo:
    """A function that raises for some numbers until it is corrected."""

    def __init__(self, fails=lambda value: value % 2):
        self.fails = fails

    def correct(self):
        self.fails = lambda _value: False

    def check(self, value):
        if self.fails(value):
            raise AttributeError("celcius")
        return value


def retry(test, pipeline=None, *, steps=None, between=lambda: None):
    """Runs the command beside the app. With `steps`, the command is killed after so many."""
    stages = {
        stage.commit_log: StageName(one.app, one.name, stage.name) for one in test.pipelines for stage in one.stages
    }
    command, ended = Retry("app", pipeline, stages), []

    async def run():
        await command.run(scheduler)
        ended.append(True)

    with closing(Scheduler(test.host, patient=False)) as scheduler:
        scheduler.spawn(run())
        for _ in range(10_000 if steps is None else steps):
            scheduler.step()
            between()
            test.advance("100ms")
            if ended:
                break
    assert ended or steps is not None
    return dict(command.given), [(some.reason, some.count) for some in command.unusable]


def two_pipelines(typo, **options):
    app = App("app", on_error="bad", **options)
    numbers = app.stream("in", int)
    numbers.to("all")

    @app.each(numbers, to="out")
    def alarms(value: int):
        return typo.check(value)

    return app


def send(test, numbers):
    for value in numbers:
        test.send("in", value, key=f"key {value}", headers=[("own", b"1")], run=False)
    test.run()


def test_the_last_error_is_forgotten_once_the_corrected_program_has_retried_its_records():
    typo = Typo()
    app = App("app", on_error="bad")
    app.stream("in", int).map(typo.check).to("out")
    with app.simulate() as test:
        send(test, [1])
        test.crash()
        retry(test)
        assert "celcius" in committed(test).error
        typo.correct()
        test.crash()
        retry(test)
        assert (values(test), committed(test).error) == ([1], "")


def test_records_go_only_to_the_pipeline_in_which_they_failed_and_only_once():
    typo = Typo()
    test = two_pipelines(typo).simulate(partitions=2)
    send(test, range(10))
    sent_at = test.now
    assert (sorted(values(test)), len(test.read("all"))) == ([0, 2, 4, 6, 8], 10)
    typo.correct()
    assert retry(test, "all") == ({}, [])
    assert retry(test) == ({"alarms": 5}, [])
    found = sorted((one.value, one.key, one.timestamp, one.headers) for one in test.read("out"))
    assert found == [(value, f"key {value}", sent_at, (("own", b"1"),)) for value in (1, 3, 5, 7, 9)]
    assert test.manager.outcomes["alarms"].retried == 5
    test.crash()
    assert retry(test) == ({}, [])
    assert test.read("out") == test.read("all") == []
    assert not any(test.host.stores[f"alarms-{task}"].scan(RETRY, RETRY + b"\xff") for task in (0, 1))


def test_a_retry_before_the_correction_loses_nothing():
    typo = Typo()
    test = two_pipelines(typo).simulate()
    send(test, [1, 3])
    assert retry(test) == ({"alarms": 2}, [])
    typo.correct()
    assert retry(test) == ({"alarms": 2}, [])
    assert [(one.value, one.headers) for one in test.read("out")] == [(1, (("own", b"1"),)), (3, (("own", b"1"),))]


@pytest.mark.parametrize("seed", range(5))
def test_each_record_is_processed_once_although_commands_and_workers_are_killed(seed, monkeypatch):
    monkeypatch.setattr(retrying, "PARCEL_BYTES", 300)
    monkeypatch.setattr(retrying, "AHEAD_BYTES", 700)
    chance, typo = random.Random(seed), Typo(lambda _value: True)
    app = App("app", on_error="bad")
    app.stream("in", int).map(typo.check).key(lambda _value: "k").aggregate(n=count(), sum=total(lambda v: v)).to("out")
    test = app.simulate(partitions=2)
    for batch in range(3):
        typo.fails = lambda _value: True
        send(test, range(batch * 20, batch * 20 + 20))
        typo.correct()
        retry(test, steps=chance.randrange(8, 40))
    test.send("in", 60)

    def interrupt():
        for _ in range(chance.randrange(12)):
            test.step()
        if chance.random() < 0.1:
            test.crash()

    for _ in range(3):
        retry(test, steps=chance.randrange(8, 40), between=interrupt)
    retry(test)
    assert values(test)[-1] == {"n": 61, "sum": sum(range(61))}


@pytest.mark.slow
def test_a_task_passes_over_parcels_that_it_has_processed():
    typo = Typo()
    test = two_pipelines(typo).simulate()
    send(test, [1, 3])
    typo.correct()
    retry(test)
    log = test.broker.logs["_streams.app.alarms.commits"][0]
    (parcel,) = [one for one in log.batches if one.header.producer_id < 0]
    test.broker.append("_streams.app.alarms.commits", 0, bytearray(sink.encode_batch(
        parcel.records(0)[1], base_timestamp=0, max_timestamp=0)))  # fmt: skip
    test.advance("5s")
    send(test, [5])
    assert values(test) == [1, 3, 5]


def test_an_event_that_failed_behind_a_key_comes_again_without_its_siblings():
    typo = Typo(lambda value: value == 11)
    app = App("app", on_error="bad")
    pairs = app.stream("in", int).flat_map(lambda value: [value, value + 10]).key(lambda value: f"k{value}")

    @app.each(pairs, to="out")
    def seen(value: int, times: State[int]):
        times.value = (times.value or 0) + 1
        return [typo.check(value), times.value]

    test = app.simulate(partitions=2)
    send(test, [1])
    assert values(test) == [[1, 1]]
    typo.correct()
    assert retry(test) == ({"seen": 1}, [])
    assert [(one.key, one.value) for one in test.read("out")] == [("k11", [11, 1])]


def test_a_record_that_failed_in_a_function_with_a_timer_comes_again():
    typo = Typo()
    app = App("app", on_error="bad")

    def silent(timer: Timer):
        return None

    @app.each(app.stream("in", int), to="out", on_timer=silent)
    def watch(value: int, timer: Timer):
        return typo.check(value)

    test = app.simulate()
    send(test, [1, 2])
    test.advance("1m")
    typo.correct()
    assert retry(test) == ({"watch": 1}, [])
    assert values(test) == [2, 1]


@pytest.mark.slow
@pytest.mark.parametrize(("pause", "lateness", "counts"), [("1s", "0", [2]), ("2m", "0", [1]), ("2m", "1h", [1, 2])])
def test_a_retried_record_counts_in_a_window_that_is_open_or_can_be_corrected_and_is_late_otherwise(
    pause, lateness, counts
):
    typo = Typo()
    app = App("app", on_error="bad", late="late")
    app.stream("in", int).map(typo.check).window(tumbling("1m"), allowed_lateness=lateness).aggregate(n=count()).to(
        "out"
    )
    test = app.simulate()
    test.send("in", 1, key="k")
    test.send("in", 2, key="k")
    test.advance(pause)
    typo.correct()
    retry(test)
    test.advance("2m")
    assert [value["n"] for value in values(test)] == counts
    assert values(test, "late") == ([1] if counts == [1] else [])


@pytest.mark.slow
def test_records_that_cannot_be_used_are_reported():
    typo = Typo(lambda _value: True)
    app = App("app", on_error="bad")
    app.stream("in", int).window(tumbling("1m")).aggregate(n=count()).map(typo.check).to("out")
    app.stream("large").map(typo.check).to("all")
    app.stream("other").join(app.table("table", int)).to("joined")
    test = app.simulate()
    test.broker.alter_topic("bad", max_batch="4KiB")
    test.crash()
    test.send("in", 1, key="k")
    test.send("large", ["x" * 5000])
    test.send("table", "{", key="k")
    test.advance("2m")
    typo.correct()
    given, unusable = retry(test)
    assert (given, sorted(unusable)) == ({}, [(retry_routes.NO_INPUT, 1)] * 2 + [(retry_routes.CUT_SHORT, 1)])


def test_a_pipeline_that_was_reset_does_not_get_its_earlier_failures_too():
    typo = Typo()
    test = two_pipelines(typo).simulate()
    send(test, [1, 2])
    values(test)
    typo.correct()
    log = "_streams.app.alarms.commits"
    test.broker.create_topic(log, **test.broker.topics[log].settings)
    test.crash()
    assert values(test) == [1, 2]
    assert retry(test) == ({}, [(retry_routes.RESET, 1)])


def as_earlier_version(test, monkeypatch, records):
    """Sends records that are set aside without the headers and the progress that name their task."""
    add = sink.Sink._add

    def without_address(self, topic, events, encoded, headers):
        old = headers and [tuple(one for one in own if one[0] not in (APP, PIPELINE, RETRY_HEADER)) for own in headers]
        add(self, topic, events, encoded, old)

    test.run()
    with monkeypatch.context() as patch:
        patch.setattr(sink.Sink, "_add", without_address)
        for task in test.manager.tasks.values():
            task.progress.life = ""
        send(test, records)
        test.advance("10s")
    test.crash()
    test.run()


def test_the_pipeline_of_an_earlier_versions_record_is_inferred(monkeypatch):
    typo = Typo()
    test = two_pipelines(typo).simulate()
    as_earlier_version(test, monkeypatch, [1, 2, "{", 3])
    assert (values(test), values(test, "all"), len(test.read("bad"))) == ([2], [1, 2, 3], 4)
    typo.correct()
    assert retry(test) == ({"alarms": 3, "all": 1}, [])
    assert (values(test), values(test, "all")) == ([1, 3], [])


@pytest.mark.parametrize("reason", [retry_routes.UNKNOWN_PIPELINE, retry_routes.UNKNOWN_STEP], ids=["two", "key"])
def test_an_earlier_versions_record_is_not_guessed_at(reason, monkeypatch):
    app = App("app", on_error="bad")
    numbers = app.stream("in", int)
    if reason == retry_routes.UNKNOWN_PIPELINE:
        numbers.map(Typo(lambda value: value == 1).check).to("out")
        numbers.map(Typo(lambda value: value == 2).check).to("all")
    else:
        numbers.map(str).key(len).aggregate(sum=total(lambda value: value + 1)).to("out")
    test = app.simulate()
    as_earlier_version(test, monkeypatch, [1, 2])
    assert retry(test) == ({}, [(reason, 2)])


def test_a_pipeline_counts_its_malformed_records_apart_from_its_exceptions():
    test = two_pipelines(Typo()).simulate()
    send(test, [1, 2, "{", 3, 4])
    counts = {name: msgspec.structs.astuple(one) for name, one in test.manager.outcomes.items()}
    assert (counts["all"][:3], counts["alarms"][:3]) == ((5, 1, 0), (5, 1, 2))
    assert counts["alarms"][4].startswith("key 'key 3': AttributeError: celcius, in check")


@pytest.mark.slow
def test_a_key_is_named_while_all_its_records_are_malformed():
    test = two_pipelines(Typo(lambda value: value == 3)).simulate()

    def named_after(values):
        for number, value in enumerate(values):
            test.send("in", number, key="well", run=False)
            test.send("in", value, key="oven-3", run=False)
        test.run()
        return {one.keys.latest() for one in test.manager.outcomes.values()}

    assert named_after(["{"] * 9) == {""}
    assert named_after(["{"]) == {"oven-3"}
    assert named_after([1]) == {""}
    assert named_after(["{", "{", 1] * 10) == {""}
