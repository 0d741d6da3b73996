"""A running app without `on_error` sets malformed records aside in its own topic."""

import msgspec
import pytest
from streams.apps import values
from streams.task.test_retries import retry

from zbroker.core.broker.health.failing_parts import FailingParts
from zbroker.errors import AppFailed, InvalidApp
from zbroker.protocol.messages import OUTCOME_ERROR_MAX, ReportOutcomes
from zbroker.streams import App, count, mean, tumbling
from zbroker.streams.simulation import START
from zbroker.streams.worker.worker import totals

OWN = "_streams.app.errors"
GOOD = {"bar": 300, "at": START, "hall": "a"}


class Reading(msgspec.Struct):
    bar: float
    at: int


def alarm(stream):
    return stream.alarm("bar", above=250)


def held_alarm(stream):
    return stream.alarm("bar", above=250, after="10s", hold=True)


def minutes(stream, field="bar"):
    return stream.window(tumbling("1m")).aggregate(bar=mean(field))


def by_hall(stream, field="bar"):
    return minutes(stream.key("hall"), field)


def program(steps=alarm, *kind, on_error=None, time="at", **options):
    app = App("app", on_error=on_error)
    steps(app.stream("in", *kind, time=time, **options)).to("out")
    return app


def running(app):
    """Returns a simulation with the settings that a worker without `until_end` has."""
    test = app.simulate()
    test.broker.create_topic(OWN, partitions=1)
    test._settings = msgspec.structs.replace(test._settings, malformed_to=OWN)
    test.crash()
    return test


def change(test, app):
    test.pipelines = app.pipelines()
    test.crash()


def report(test):
    (part,) = totals(test.pipelines, test.manager, OWN).values()
    return part


MALFORMED = ['{"ba', 7, {"bar": 1}, GOOD | {"at": "soon"}, {"at": START, "hall": "a"}]


@pytest.mark.parametrize(
    ("steps", "bad"),
    [(steps, bad) for steps in (alarm, held_alarm, minutes, by_hall) for bad in MALFORMED]
    + [(steps, GOOD | {"bar": "ERR"}) for steps in (alarm, held_alarm)],
    ids=lambda one: getattr(one, "__name__", str(one)),
)
def test_one_devices_malformed_record_stops_no_other_device(steps, bad):
    test = running(program(steps))
    test.send("in", bad, "p4", run=False)
    test.send("in", GOOD, "p1")
    test.advance("70s")
    part = report(test)
    assert (part.malformed, part.raised, part.rejected_key) == (1, 0, "p4")
    test.crash()
    assert (len(values(test)), len(test.read(OWN))) == (1, 1)


@pytest.mark.parametrize(
    ("arguments", "bad", "key"),
    [
        ((alarm, Reading), GOOD | {"bar": []}, "p4"),
        ((alarm,), GOOD, None),
        ((minutes,), GOOD, None),
        ((by_hall,), {"bar": 1, "at": START}, "p4"),
    ],
)
def test_a_record_without_the_type_or_a_key_is_malformed(arguments, bad, key):
    test = running(program(*arguments))
    test.send("in", bad, key)
    test.send("in", GOOD, "p1")
    test.advance("70s")
    assert (len(values(test)), len(test.read(OWN)), report(test).rejected_key) == (1, 1, key or "(none)")


def unreachable(_raw):
    raise ConnectionError


@pytest.mark.parametrize(
    "options",
    [
        {"steps": lambda stream: stream.map(lambda row: row["typo"])},
        {"steps": lambda stream: stream.alarm(lambda row: row["typo"], above=1)},
        {"steps": lambda stream: alarm(stream.aggregate(n=count()))},
        {"time": lambda row: row["typo"]},
        {"deserializer": unreachable},
    ],
)
def test_the_programs_own_mistake_stops_the_app_and_the_error_names_the_key(options):
    with pytest.raises(AppFailed, match="'p1'"):
        running(program(**options)).send("in", GOOD, "p1")


@pytest.mark.parametrize("on_error", [None, "bad"])
def test_a_corrected_program_gets_the_record_once_even_if_it_names_another_topic(on_error):
    test = running(program())
    test.send("in", GOOD | {"bar": 1}, "p1")
    test.send("in", {"pressure": 300, "at": START}, "p4")
    change(test, program(lambda rows: alarm(rows.map(lambda row: {"bar": row["pressure"]})), on_error=on_error))
    assert (retry(test), retry(test)) == (({"out": 1}, []), ({}, []))
    assert [record.key for record in test.read("out")] == ["p4"]


@pytest.mark.parametrize("on_error", [None, "bad"])
@pytest.mark.parametrize("bad", ['{"ba', GOOD | {"bar": "ERR"}], ids=str)
@pytest.mark.parametrize(("field", "named"), [("bar", "p4"), ("baar", "")])
def test_a_flood_of_one_key_is_told_from_a_typo(on_error, bad, field, named):
    test = running(program(lambda rows: rows.alarm(field, above=250), on_error=on_error))
    for key in ("p1", "p2", "p3"):
        test.send("in", GOOD, key, run=False)
    for _ in range(12):
        test.send("in", bad, "p4", run=False)
    test.advance("1s")
    parts = FailingParts()
    parts.add(ReportOutcomes(topic="bad", app="app", parts=[report(test)]), 0)
    assert [part.key for part in parts.failing(10_000)] == [named]


def test_a_key_is_named_until_its_record_is_retried_with_success():
    defaults = {}
    test = running(program(lambda rows: alarm(rows.map(lambda row: defaults | row))))
    test.send("in", {"at": START}, "p4")
    test.send("in", GOOD, "p4")
    retry(test)
    assert report(test).rejected_key == "p4"
    defaults["bar"] = 1
    retry(test)
    assert report(test).rejected_key == ""
    test.advance("1m")
    test.crash()
    test.advance("1s")
    assert report(test).rejected_key == ""


@pytest.mark.parametrize(("later", "named"), [("1h", "p4"), ("25h", "")])
def test_a_key_is_named_after_a_reboot_within_a_day(later, named):
    test = running(program())
    test.send("in", '{"ba', "p4")
    test.advance(later)
    test.send("in", GOOD, "p1")
    test.advance("1m")
    test.crash()
    test.advance("1s")
    assert report(test).rejected_key == named


@pytest.mark.parametrize("steps", [minutes, by_hall])
def test_a_typo_that_has_failed_every_record_is_corrected_without_a_reset(steps):
    test = running(program(lambda rows: steps(rows, "baar")))
    for _ in range(5):
        test.send("in", GOOD, "p1")
    assert (report(test).taken, report(test).malformed) == (5, 5)
    change(test, program(steps))
    assert retry(test) == ({}, [])
    test.advance("70s")
    assert [row["bar"] for row in values(test)] == [300]


def test_a_pipeline_with_one_good_record_keeps_its_state():
    test = running(program(minutes))
    test.send("in", GOOD, "p1")
    test.send("in", "{", "p4")
    change(test, program(lambda rows: minutes(rows, "other")))
    with pytest.raises(AppFailed, match="app reset"):
        test.run()


@pytest.mark.parametrize("on_error", [None, "bad"])
def test_a_report_has_the_key_and_the_whole_advice(on_error):
    test = running(program(on_error=on_error))
    test.send("in", {"at": START, "note": "x" * 500}, "plant/p4")
    error = report(test).error
    assert error.startswith("key 'plant/p4': KeyError: \"the value has no field 'bar'")
    assert error.endswith("that has neither field), which keeps the state")
    assert len(error) <= OUTCOME_ERROR_MAX


def test_an_app_cannot_both_stop_and_set_aside():
    with pytest.raises(InvalidApp, match="leave out either"):
        App("app", on_error="bad", on_malformed="raise")


@pytest.mark.slow
def test_a_device_that_has_long_been_unreadable_hides_no_other():
    test = running(program(alarm, Reading, on_error="bad"))
    for key in ["van-1"] * 15 + ["van-2", "van-1"] * 10:
        test.send("in", {}, key)
    assert report(test).rejected_key == "van-2"
