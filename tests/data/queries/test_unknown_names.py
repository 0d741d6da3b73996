"""A name that only a query's period lacks is null. One that no record has is an error."""

from __future__ import annotations

import json

import pytest
from data.columns.test_queries import START, ask, moment
from support.bridges import fill

from zbroker import InvalidRequest
from zbroker.data.queries import topic_table

VALUES = [
    {"n": 0, "door": {"open": True}, "air": {"celsius": 20, "rare": 1}},
    {"n": 1, "air": {"celsius": 21}},
    {"n": 2},
]
TIMES = [START + 1000 * n for n in range(3)]


@pytest.fixture(autouse=True)
def _short_sample(monkeypatch):
    monkeypatch.setattr(topic_table, "SAMPLE_RECORDS", 1)


@pytest.fixture(scope="module")
def rooms(shared_node):
    shared_node.admin.create_topic("rooms", 1, retention="forever")
    fill(shared_node.servers, "rooms", list(map(json.dumps, VALUES)), timestamps=TIMES)
    return shared_node.servers


@pytest.mark.parametrize("column", ["door", "door.open", "air.rare", "r.door"])
def test_what_only_the_period_lacks_is_null(rooms, column):
    assert ask(rooms, f"select n, {column} from rooms r", start=moment(1)).fetchall() == [(1, None), (2, None)]


def test_what_only_later_records_have_is_null(rooms):
    assert ask(rooms, "select count(door), count(air.rare) from rooms", until=moment(0)).fetchall() == [(0, 0)]


@pytest.mark.parametrize("start", [1, 2, 9])
@pytest.mark.parametrize(("typo", "name"), [("dor", "door"), ("dor.open", "door"), ("air.rar", "air.rare")])
def test_what_no_record_has_is_an_error_with_the_right_name(rooms, typo, name, start):
    with pytest.raises(InvalidRequest, match=f"did you mean {name}"):
        ask(rooms, f"select {typo} from rooms", start=moment(start))


def test_a_member_is_sought_in_all_of_an_archives_files(archive, topic):
    for value, time in zip(VALUES, TIMES, strict=True):
        archive.send(value, timestamps=[time])
        archive.catch_up()
    assert archive.query("select count(air.rare) from T where _timestamp >= ?", [moment(1)]) == [(0,)]
    assert archive.query("select count(air.rare) from T", start=moment(1)) == [(0,)]
