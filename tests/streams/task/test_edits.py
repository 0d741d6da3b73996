"""Edits of an app at each point between two requests, and what becomes of the records between its stages."""

import pytest
from streams.apps import counts, send_at, values, without_leader
from support.tools import library

from zbroker.streams import App, AppFailed, count, fold, hopping, least, session, total, tumbling
from zbroker.streams.simulation import START
from zbroker.streams.task.progress import FORMAT

REQUESTS = 12
"""Enough for a record to pass two stages."""


def restart_as(test, app):
    test.pipelines = app.pipelines()
    test.crash()


def ovens(*, front=lambda stream: stream, behind=lambda stream: stream, **options):
    app = App("app", **options)
    readings = behind(front(app.stream("in")).key("oven"))
    readings.window(tumbling("1m")).aggregate(n=count(), least=least("celsius")).to("out")
    return app


def plausible(stream):
    return stream.filter(lambda reading: reading["celsius"] < 1000)


def send(test, *degrees, **options):
    for celsius in degrees:
        test.send("in", {"oven": "a", "celsius": celsius}, run=False, **options)


def stopped_after(requests, app, *degrees):
    test = app.simulate()
    test.run()
    send(test, *degrees)
    for _ in range(requests):
        test.step()
    return test


@pytest.mark.parametrize("requests", range(REQUESTS))
def test_a_new_step_in_front_of_a_window_gets_only_records(requests):
    with stopped_after(requests, ovens(), 180, 181, 182) as test:
        restart_as(test, ovens(behind=plausible))
        send(test, 5000, 183)
        test.finish()
        assert counts(test) == [("a", 0, 60_000, 4)]


@pytest.mark.slow
def test_a_filter_moves_across_a_key_only_while_no_records_are_between_the_stages():
    refused = []
    for requests in range(REQUESTS):
        with stopped_after(requests, ovens(behind=plausible), 180, 5000) as test:
            restart_as(test, ovens(front=plausible))
            if test.manager.error is not None:
                refused.append(requests)
                with pytest.raises(AppFailed, match="could pass a step twice or never; change one side"):
                    test.run()
                restart_as(test, ovens(behind=plausible))
                test.run()
                test.manager.stop()
                test.run()
                restart_as(test, ovens(front=plausible))
            test.finish()
            assert counts(test) == [("a", 0, 60_000, 1)]
    assert refused
    assert 0 not in refused


def renaming(field):
    """A program whose field has a name of its own between the stages, in code that is compiled anew."""
    namespace = {}
    exec(
        f"front = lambda reading: {{'oven': 'a', 'celsius': 1, {field!r}: 2}}\nbehind = lambda value: value[{field!r}]",
        namespace,
    )
    return ovens(
        front=lambda stream: stream.map(namespace["front"]), behind=lambda stream: stream.filter(namespace["behind"])
    )


def stopped_between_stages(app):
    test = app.simulate()
    test.run()
    with without_leader(test, "_streams.app.out.key1.repartition"):
        send(test, 180)
        test.run()
    return test


@pytest.mark.slow
def test_new_code_on_both_sides_of_records_is_refused_and_the_same_code_is_not():
    with stopped_between_stages(renaming("heat")) as test:
        restart_as(test, renaming("warmth"))
        with pytest.raises(AppFailed, match="has changed on both sides"):
            test.run()
        restart_as(test, renaming("heat"))
        test.finish()
        assert counts(test) == [("a", 0, 60_000, 1)]


def test_the_bytecode_of_another_python_is_no_edit(monkeypatch):
    with stopped_between_stages(renaming("heat")) as test:
        monkeypatch.setattr("zbroker.streams.task.edits._COMPILER", "another")
        monkeypatch.setattr("zbroker.streams.task.edits.code_of", lambda _function: "other bytecode")
        test.finish()
        assert counts(test) == [("a", 0, 60_000, 1)]


def test_a_batch_of_a_newer_format_stops_its_receiver(monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.sink.FORMAT", FORMAT + 1)
    with (
        ovens().simulate() as test,
        pytest.raises(AppFailed, match=f"batch at offset 0 has format {FORMAT + 1}"),
    ):
        test.send("in", {"oven": "a", "celsius": 180})


@pytest.mark.slow
def test_a_late_partial_aggregate_is_counted_and_not_written():
    with ovens(clock="shared").simulate() as test:
        send(test, 180)
        test.finish()
        test.run()
        send(test, 181, 182)
        with without_leader(test, "_streams.app.out.key1.repartition"):
            test.advance("1s")
            test.run()
        restart_as(test, ovens(late="late"))
        assert values(test, "late") == []
        assert "late records: 2" in test.warnings[-1]
        assert any(task.processor.has_dropped_late for task in test.manager.tasks.values())


@pytest.mark.tools
def test_a_partial_aggregate_that_fails_is_named_by_its_records():
    numpy = library("numpy")

    def sums(**options):
        app = App("app", **options)
        shaped = total(lambda row: numpy.zeros(2) if row["celsius"] == "open" else row["celsius"])
        app.stream("in").key("oven").window(tumbling("1m")).aggregate(sum=shaped).to("out")
        return app

    test = sums().simulate()
    send(test, "open")
    test.run()
    send(test, 181, 182)
    test.crash()
    with pytest.raises(AppFailed, match="offset 1: the aggregate of 2 records of this key") as stopped:
        test.run()
    assert "Partial" not in str(stopped.value)
    restart_as(test, sums(on_error="failed"))
    (failed,) = test.read("failed")
    assert failed.value is None
    assert b"the aggregate of 2 records" in dict(failed.headers)["zbroker.error"]


def faults(windows, *, changes):
    app = App("app")
    results = app.stream("in", str).window(windows).aggregate(n=count())
    (results.changes() if changes else results).to("out")
    return app


@pytest.mark.slow
@pytest.mark.parametrize("windows", [tumbling("1h"), hopping("1h", "30m"), session("1h")], ids=str)
def test_new_changes_report_each_open_window_once_whatever_crashes(windows, monkeypatch):
    monkeypatch.setattr("zbroker.streams.task.processor.RECORDS_MAX", 2)
    found = {}
    for changes in (False, True):
        with faults(windows, changes=False).simulate() as test:
            for key in "aabcdef":
                send_at(test, 0, key=key)
            restart_as(test, faults(windows, changes=changes))
            for requests in range(2 * REQUESTS):
                for _ in range(requests):
                    test.step()
                test.crash()
            at_once = counts(test)
            test.finish()
            found[changes] = at_once, counts(test)
    assert found[False][1][0][-1] == 2
    assert found[True] == (found[False][1], [])


def test_changes_that_come_back_report_what_has_changed_without_them():
    with faults(tumbling("1h"), changes=True).simulate() as test:
        for changes in (False, True):
            send_at(test, 0)
            restart_as(test, faults(tumbling("1h"), changes=changes))
        assert [n for *_, n in counts(test)] == [1, 2]


def test_changes_cannot_take_the_place_of_corrections_that_a_later_window_has():
    def max_n(kept, row):
        return max(kept, row["n"])

    def chain(*, changes):
        app = App("app")
        minutes = app.stream("in", str).window(tumbling("1m"), allowed_lateness="1h").aggregate(n=count())
        (minutes.changes() if changes else minutes).window(tumbling("1d")).aggregate(n=fold(0, max_n)).to("out")
        return app

    with chain(changes=False).simulate() as test:
        send_at(test, 0)
        restart_as(test, chain(changes=True))
        with pytest.raises(AppFailed, match="could count a corrected result twice"):
            test.run()


def test_joins_in_another_order_are_refused():
    def joining(*, left_first):
        app = App("app")
        a, b, c = (app.stream(name, str) for name in "abc")
        if left_first:
            pairs = a.join(b, within="1m").join(c, within="1m")
        else:
            pairs = a.join(b.join(c, within="1m"), within="1m")
        pairs.to("out")
        return app

    with joining(left_first=True).simulate() as test:
        test.send("a", "one", "k", timestamp=START)
        restart_as(test, joining(left_first=False))
        with pytest.raises(AppFailed, match="same inputs at other windows, aggregates or joins"):
            test.run()
