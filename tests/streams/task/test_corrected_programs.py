"""A program that has stopped at an error is corrected, and started again."""

import pytest
from streams.apps import committed, values

from zbroker.streams import App, AppFailed, greatest, mean, tumbling


def program(build, **options):
    app = App("app", **options)
    build(app, app.stream("in")).to("out")
    return app


def means(stream, field="celsius"):
    return stream.window(tumbling("1h")).aggregate(celsius=mean(field)).map(lambda row: row["celsius"])


def rooms(app, stream):
    return stream.join(app.table("rooms")).map(lambda pair: pair.right)


CORRECTIONS = {
    "no key": (lambda _, stream: means(stream), lambda _, stream: means(stream.key("sensor")), 20.5),
    "behind a key": (
        lambda _, stream: stream.key("sensor").aggregate(celsius=mean(lambda row: row["sensor"] + 1)),
        lambda _, stream: means(stream.key("sensor")),
        20.5,
    ),
    "after a table": (rooms, lambda app, stream: rooms(app, stream.key("sensor")), 7),
}


def stopped(app):
    test = app.simulate()
    if "rooms" in test.broker.topics:
        test.send("rooms", 7, "a")
    with pytest.raises(AppFailed):
        test.send("in", {"sensor": "a", "celsius": 20.5})
    return test


@pytest.mark.parametrize("name", CORRECTIONS)
def test_a_pipeline_that_has_stopped_at_its_first_record_takes_any_edit(name):
    wrong, right, result = CORRECTIONS[name]
    with stopped(program(wrong)) as test:
        test.pipelines = program(right).pipelines()
        test.finish()
        assert values(test) == [result]


def test_a_record_that_only_the_pipeline_still_has_is_not_discarded():
    wrong, right, _ = CORRECTIONS["behind a key"]
    with stopped(program(wrong)) as test:
        test.broker.logs["in"][0].start = 1
        test.pipelines = program(right).pipelines()
        with pytest.raises(AppFailed, match="its state would be misread"):
            test.finish()


def test_a_record_that_was_set_aside_counts_as_processed():
    def peaks(field):
        return program(lambda _, stream: stream.key("sensor").aggregate(peak=greatest(field)), on_error="bad")

    with peaks("a").simulate() as test:
        test.send("in", "no JSON")
        test.pipelines = peaks("b").pipelines()
        with pytest.raises(AppFailed, match="its state would be misread"):
            test.finish()


def test_a_corrected_error_is_forgotten_and_any_other_comes_again():
    wrong = program(lambda _, stream: stream.map(lambda reading: reading["celcius"]))
    with stopped(wrong) as test:
        with pytest.raises(AppFailed):
            test.finish()
        assert "correct the program" in committed(test).error
        test.pipelines = program(lambda _, stream: stream.map(lambda reading: reading["celsius"])).pipelines()
        test.finish()
        assert (committed(test).error, committed(test).stopped) == ("", False)
