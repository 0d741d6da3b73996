"""Which results are rows, and which of them are versions of one row."""

from __future__ import annotations

import pytest

from zbroker import Record
from zbroker.client.batch_records import records_of
from zbroker.formats.row_versions import newest_versions, row_in
from zbroker.streams import App, count, session, tumbling

ROW = [("unit", b"C"), ("zbroker.row", b"7")]


def written(test, topic="out"):
    batches = [(number, batch) for number, log in enumerate(test.broker.logs[topic]) for batch in log.batches]
    return [record for number, batch in batches for record in records_of(batch, topic, number, 0)]


def counts(app, size="1s"):
    return app.stream("in").window(tumbling(size), allowed_lateness="1m").aggregate(n=count())


def correct_a_result(test):
    for key, time in (("a", 100), ("b", 200), ("a", 1100), ("a", 5000)):
        test.send("in", {}, key=key, timestamp=time)
    test.crash()
    test.send("in", {}, key="a", timestamp=300)


@pytest.mark.usefixtures("flaws_ignored")
def test_a_correction_is_a_version_of_its_row_also_after_a_restart_and_behind_map_and_filter():
    app = App("rows")
    counts(app).filter(lambda result: True).map(lambda result: result["n"]).to("out")
    with app.simulate() as test:
        correct_a_result(test)
        assert [(one.key, one.value, one.headers) for one in test.read("out")] == [
            ("a", 1, ()), ("b", 1, ()), ("a", 1, ()), ("a", 2, ()),
        ]  # fmt: skip
        newest = newest_versions(written(test))
    assert [(one.key, one.timestamp, one.value) for one in newest] == [
        (b"b", 1000, b"1"), (b"a", 2000, b"1"), (b"a", 1000, b"2"),
    ]  # fmt: skip


@pytest.mark.slow
def test_other_apps_pipelines_and_steps_have_other_rows_for_the_same_key_and_window():
    rows = []
    for name in ("one", "two"):
        app = App(name)
        counts(app).merge(counts(app)).to("out")
        counts(app).to("out", name="further")
        with app.simulate() as test:
            test.send("in", {}, key="a", timestamp=100)
            test.finish()
            rows += [row_in(record.headers) for record in written(test)]
    assert len(set(rows) - {None}) == len(rows) == 6


def test_ids_are_short_and_stay_the_same_in_later_versions():
    app = App("rows")
    counts(app).to("out")
    with app.simulate() as test:
        for key in ("a", "x" * 5000 + "a", "x" * 5000 + "b"):
            test.send("in", {}, key=key, timestamp=100)
        test.finish()
        rows = [row_in(record.headers) for record in written(test)]
    assert (len(set(rows)), max(map(len, rows))) == (3, 50)
    assert rows[0] == b"6238c5c5a55ce894a9e6c8c3-61"


def test_a_sessions_result_is_a_row():
    app = App("rows")
    app.stream("in").window(session("1s")).aggregate(n=count()).to("out")
    with app.simulate() as test:
        test.send("in", {}, key="a", timestamp=100)
        test.finish()
        assert [bool(row_in(record.headers)) for record in written(test)] == [True]


OTHER_STEPS = {
    "flat_map": lambda stream: stream.flat_map(lambda value: [value, value]),
    "key": lambda stream: stream.key(lambda value: "all"),
    "process": lambda stream: stream.process(lambda value: value),
}


def test_changes_are_marked_as_updates_and_are_no_rows():
    app = App("rows")
    counts(app).changes().to("out")
    with app.simulate() as test:
        correct_a_result(test)
        assert {record.headers for record in written(test)} == {(("zbroker.update", b""),)}


@pytest.mark.parametrize("step", OTHER_STEPS.values(), ids=OTHER_STEPS)
@pytest.mark.usefixtures("flaws_ignored")
def test_other_steps_give_no_rows(step):
    app = App("rows")
    step(counts(app)).to("out")
    with app.simulate() as test:
        correct_a_result(test)
        assert {record.headers for record in written(test)} == {()}


@pytest.mark.parametrize("step", [*OTHER_STEPS.values(), lambda one: one.merge(one)], ids=[*OTHER_STEPS, "twice"])
def test_a_row_from_a_topic_loses_only_that_header_in_other_steps(step):
    app = App("rows")
    step(app.stream("in")).to("out")
    with app.simulate() as test:
        test.send("in", {}, key="a", headers=ROW)
        assert {record.headers for record in written(test)} == {(("unit", b"C"),)}


def test_a_row_from_a_topic_stays_a_row_of_each_pipeline_that_maps_it():
    app = App("rows")
    app.stream("in").map(lambda value: value).to("out")
    app.stream("in").map(lambda value: -value).to("out", name="negative")
    with app.simulate() as test:
        test.send("in", 1, key="a", headers=ROW)
        test.send("in", 2, key="a", headers=ROW)
        assert sorted(record.value for record in newest_versions(written(test))) == [b"-2", b"2"]


def test_a_function_gets_the_arrival_of_its_record():
    def arrival_of(record: Record):
        return record.arrival

    app = App("rows")
    app.stream("in").map(arrival_of).to("out")
    with app.simulate() as test:
        test.send("in", {}, timestamp=100)
        assert [record.value for record in test.read("out")] == [written(test, "in")[0].arrival]


def test_a_result_that_fails_in_a_later_step_is_set_aside():
    app = App("rows", on_error="failed")
    counts(app).map(lambda result: object() if result["start"] else result).to("out")
    with app.simulate() as test:
        correct_a_result(test)
        assert [record.value["n"] for record in test.read("out")] == [1, 1, 2]
        assert len(test.read("failed")) == 1
