"""Keys of several fields, and null keys, which behave as in SQL."""

import asyncio
from collections import Counter

import pytest
from streams.apps import values

from zbroker.errors import AppFailed, InvalidApp
from zbroker.streams import App, State, count, tumbling

JOINS = {
    "table": lambda app, fields: {"other": app.table("table"), "how": "left"},
    "broadcast": lambda app, fields: {"other": app.table("table", broadcast=True), "how": "left"},
    "stream": lambda app, fields: {"other": app.stream("right").key(*fields), "how": "left", "within": "1m"},
    "asof": lambda app, fields: {"other": app.stream("right").key(*fields), "how": "asof"},
}


@pytest.mark.parametrize("join", JOINS)
@pytest.mark.parametrize("fields", [["a"], ["a", "b"]])
def test_a_left_join_keeps_a_null_key_which_matches_nothing(join, fields):
    app = App("app")
    app.stream("right").key(*fields).aggregate(n=count()).to_table("table")
    pairs = app.stream("left").key(*fields).join(**JOINS[join](app, fields))
    pairs.map(lambda pair: [pair.left["a"], pair.right is not None]).to("out")
    test = app.simulate(partitions=2)
    for topic in ("right", "left"):
        for value in (None, "null"):
            test.send(topic, {"a": value, "b": 1})
    test.finish()
    assert sorted(values(test), key=str) == [["null", True], [None, False]]


@pytest.mark.parametrize("has_window", [False, True])
def test_nulls_and_nan_form_one_group_which_is_no_text(has_window):
    app = App("app")
    keyed = app.stream("in").key("a")
    (keyed.window(tumbling("1h")) if has_window else keyed).aggregate(n=count()).to_table("out")
    test = app.simulate(partitions=2)
    for value in ("null", "NaN", '"null"', '""', "null"):
        test.send("in", f'{{"a": {value}}}')
    assert None in test.state("out")
    test.finish()
    assert {record.key: record.value["n"] for record in test.rows("out")} == {None: 3, "null": 1, "": 1}


def test_null_keys_that_nothing_groups_stay_spread_and_are_written_as_no_key():
    app = App("app")
    app.stream("in").key("a").to("out")
    test = app.simulate(partitions=2)
    for _ in range(2):
        test.send("in", {"a": None})
    assert [(record.partition, record.key) for record in test._records("out", Counter())] == [(0, None), (1, None)]


def test_the_nulls_share_one_state_in_alarms_and_async_functions():
    async def number(_row, seen: State[int]):
        before = seen.value or 0
        await asyncio.sleep(0)
        seen.value = before + 1
        return seen.value

    app = App("app")
    app.stream("in").key("a").process(number).to("out")
    app.stream("in").key("a").alarm("v", above=1).to("alarms")
    test = app.simulate()
    for _ in range(3):
        test.send("in", {"a": None, "v": 2}, run=False)
    assert values(test) == [1, 2, 3]
    assert [record.key for record in test._records("alarms", Counter())] == [None]


def test_several_fields_are_the_key_of_their_tuple():
    app = App("app")
    app.stream("in").key("shop", "item").aggregate(n=count()).to_table("out")
    test = app.simulate()
    for item in (7, 7.0, None):
        test.send("in", {"shop": "north", "item": item})
    assert dict(test.state("out")) == {'["north",7]': {"n": 2}, '["north",null]': {"n": 1}}
    with pytest.raises(AppFailed, match="no field 'item'"):
        test.send("in", {"shop": "north"})
    with pytest.raises(InvalidApp, match="the names of fields, or one function"):
        app.stream("in").key("shop", str)
