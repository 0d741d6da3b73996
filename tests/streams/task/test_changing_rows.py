"""`Table.rows`, and the warnings about changes that an app does not follow. `test_any_order.py` compares with SQL."""

import contextlib

import pytest
from streams.apps import values

from zbroker.errors import AppFailed, InvalidApp
from zbroker.streams import App, State, count, last, tumbling
from zbroker.streams.task.progress import Progress
from zbroker.streams.task.task import Task

OPEN, SHIPPED = {"status": "open"}, {"status": "shipped"}
HOURS = tumbling("1h")


def rows(app):
    return app.table("in").rows()


def records(app):
    return app.stream("in")


def by_status(stream):
    return stream.key("status").aggregate(n=count())


def passed_on(value, _state: State[int]):
    yield value


def start(app, partitions=2, cleanup="compact"):
    test = app.simulate(partitions=partitions)
    test.broker.alter_topic("in", cleanup=cleanup)
    return test


def send(test, topic="in", **values_by_key):
    for key, value in values_by_key.items():
        test.send(topic, value, key)


def table(test):
    return {record.key: record.value for record in test.rows("out")}


@pytest.mark.parametrize("source", [rows, lambda app: rows(app).aggregate(status=last("status"))])
def test_a_value_replaces_its_row_and_a_tombstone_withdraws_it(source):
    app = App("app")
    by_status(source(app)).to_table("out")
    test = start(app)
    send(test, unknown=None, a=OPEN, b=OPEN, d=OPEN)
    test.crash()
    send(test, a=SHIPPED, b=None)
    assert (table(test), test.warnings) == ({"open": {"n": 1}, "shipped": {"n": 1}}, [])


def test_rows_are_read_from_the_start_wherever_the_app_begins():
    app = App("app")
    by_status(rows(app)).to_table("out")
    test = start(app, 1)
    test.manager._starts["out"] = {test.broker.topics["in"].topic_id: {0: 1}}
    send(test, a=OPEN, b=OPEN)
    assert table(test) == {"open": {"n": 2}}


def test_merged_tables_with_the_same_keys_keep_their_rows_apart():
    app = App("app")
    rows(app).merge(app.table("more").rows()).to_table("out")
    test = start(app)
    send(test, a=1, b=2)
    send(test, "more", a=3, b=None)
    assert sorted(record.value for record in test.rows("out")) == [1, 2, 3]


def test_a_malformed_value_withdraws_its_row_and_a_record_needs_a_key():
    app = App("app", on_error="bad")
    by_status(rows(app)).to_table("out")
    test = start(app, 1, "delete")
    send(test, a=OPEN, b=OPEN, c=OPEN)
    send(test, a=b"{", b={})
    test.send("in", OPEN)
    assert (table(test), values(test, "bad")) == ({"open": {"n": 1}}, [b"{", {}, OPEN])


@pytest.mark.parametrize(("value_type", "expected"), [(int, [1, 2]), (int | None, [1, 2, None])])
def test_to_gets_each_version(value_type, expected):
    app = App("app")
    app.table("in", value_type).rows().to("out")
    test = start(app)
    for value in (1, 2, None):
        send(test, a=value)
    assert values(test) == expected


def test_a_row_in_two_tasks_stops_the_app():
    app = App("app")
    by_status(rows(app)).to_table("out")
    test = start(app)
    for partition in (0, 1):
        test.send("in", OPEN, "a", partition=partition, run=False)
    with pytest.raises(AppFailed, match="write the present rows of in to a new topic"):
        test.run()


def test_rows_do_not_go_on_from_counted_records():
    before, after = App("app"), App("app")
    by_status(records(before)).to_table("out")
    by_status(rows(after)).to_table("out")
    test = start(before, cleanup="delete")
    send(test, a=OPEN)
    test.broker.alter_topic("in", cleanup="compact")
    test.pipelines = after.pipelines()
    test.crash()
    with pytest.raises(AppFailed, match="--afresh"):
        test.run()


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (lambda app: records(app).to_table("out"), r'compacted topic with app.table\("in"\).rows\(\)'),
        (lambda app: rows(app).window(HOURS).aggregate(n=count()), "a row belongs to no window.* view"),
        (lambda app: rows(app).aggregate(n=count(), ttl="1d"), "leave ttl= out"),
    ],
    ids=["records", "window", "ttl"],
)
def test_a_refusal_names_a_way_out(build, message):
    with pytest.raises(InvalidApp, match=message):
        build(App("app"))


def without_refusal(stored_progress):
    def as_stored_earlier(task):
        progress = stored_progress(task)
        progress.may_count_versions = Progress().may_count_versions
        return progress

    return as_stored_earlier


OVER_COMPACTED = {
    "count": (lambda app: by_status(records(app)), 1),
    "last": (lambda app: records(app).aggregate(row=last()), 1),
    "window": (lambda app: records(app).key("status").window(HOURS).aggregate(n=count()), 1),
    "pairs": (lambda app: records(app).join(app.stream("more"), how="asof").aggregate(n=count()), 1),
    "versions to look up": (lambda app: app.stream("more").join(records(app), how="asof").aggregate(n=count()), 0),
    "state": (lambda app: by_status(records(app).process(passed_on)), 0),
    "no aggregate": (records, 0),
}


@pytest.mark.parametrize("name", OVER_COMPACTED)
def test_an_aggregate_over_the_records_of_a_compacted_topic_is_refused(name):
    build, is_refused = OVER_COMPACTED[name]
    app = App("app")
    build(app).to("out")
    test = start(app)
    with (
        pytest.raises(AppFailed, match=r'app.table\("in"\).rows\(\).*view run`$')
        if is_refused
        else contextlib.nullcontext()
    ):
        send(test, a=OPEN, b=OPEN, d=OPEN)
    assert not test.read("out") if is_refused else not test.warnings


@pytest.mark.parametrize("name", OVER_COMPACTED)
def test_such_an_aggregate_with_state_of_an_earlier_release_goes_on_and_warns_once(name, monkeypatch):
    build, expected = OVER_COMPACTED[name]
    app = App("app")
    build(app).to("out")
    monkeypatch.setattr(Task, "_stored_progress", without_refusal(Task._stored_progress))
    test = start(app)
    send(test, a=OPEN, b=OPEN, d=OPEN)
    assert ['app.table("in").rows()' in line and "view" in line for line in test.warnings] == [True] * expected
