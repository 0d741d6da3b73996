"""A logger that uses times as names takes no other device's columns."""

from __future__ import annotations

import pyarrow.parquet as pq
import pytest
from data.columns.test_queries import START, ask, moment
from support.archives import change_a_bit, data_files

from zbroker.data.bridge.parquet import partition
from zbroker.data.columns import pieces
from zbroker.data.columns.summary import Stored
from zbroker.data.queries.stored_fields import KEY_COLUMNS

LOGGED = [{f"2026-03-03T{100 * n + step}": step for step in range(100)} for n in range(11)]


@pytest.fixture(autouse=True)
def _files(state):
    state.set_records(12)


def send(archive, key, *values):
    archive.send(*values, keys=[key] * len(values))


def test_a_star_shows_the_fields_of_each_key(archive, servers, topic):
    send(archive, b"logger", *LOGGED)
    send(archive, b"oven", {"celsius": 20})
    result = ask(servers, f"select * from {topic} where _key = 'oven'")
    assert dict(zip(result.columns, *result.fetchall(), strict=True))["celsius"] == 20


def test_an_archive_keeps_columns_for_other_devices(archive, topic):
    send(archive, b"logger", *LOGGED)
    archive.catch_up()
    send(archive, b"oven", {"celsius": 20})
    archive.catch_up()
    assert pq.read_table(data_files(archive.folder)[-1])["celsius"].to_pylist() == [20]
    assert len(archive.query("from T where _key = 'logger'")[0]) > KEY_COLUMNS


def test_a_field_is_found_in_an_archive_whose_columns_are_all_taken(archive, topic, monkeypatch):
    monkeypatch.setattr(partition, "COLUMNS_MAX", 10**6)  # as up to 0.25, where any name got a column
    send(archive, b"logger", *LOGGED)
    archive.catch_up()
    send(archive, b"oven", {"celsius": 20}, {"celsius": 21.5}, {"celsius": 23})
    archive.catch_up()
    assert "celsius" not in pq.read_schema(data_files(archive.folder)[-1]).names
    send(archive, b"oven", {"Celsius": 0, "late": True})
    for options in ({}, {"archive": ""}):
        sql = 'select max(celsius), count(celsius), count(late), sum("2026-03-03T1099") from T'
        assert archive.query(sql, **options) == [(23, 4, 1, 99)]


def test_rare_fields_with_ordinary_names_stay_native_columns(state, archive, servers, topic, monkeypatch):
    monkeypatch.setattr(pieces, "FEW_COLUMNS", 3)
    send(archive, b"oven", *({f"alarm{n}": n} for n in range(12)))
    assert ask(servers, f"select sum(alarm11) from {topic}").fetchall() == [(11,)]
    assert Stored("alarm11", "double").name in pq.read_schema(*state.files()).names


def test_an_archive_has_the_values_that_a_field_had_before_it_got_a_column(archive, topic, monkeypatch):
    monkeypatch.setattr(partition, "COLUMNS_MAX", 2)
    for values in ([{"a": 1, "b": 1}], [{"t1000": 1}], [{"t1000": 2}, {"t1000": 4}]):
        send(archive, b"oven", *values)
        archive.catch_up()
    assert "t1000" in pq.read_schema(data_files(archive.folder)[-1]).names
    assert archive.query("select sum(t1000) from T") == [(7,)]


def test_a_name_with_a_sharp_s_is_found_among_too_many_fields(archive, servers, topic):
    send(archive, b"logger", *LOGGED)
    send(archive, b"oven", {"größe": 1})
    assert ask(servers, f"select sum(größe) from {topic}").fetchall() == [(1,)]


def test_a_period_with_known_names_needs_no_older_file(archive, topic):
    archive.send({"celsius": 20}, *LOGGED, timestamps=[START] * 12)
    archive.catch_up()
    archive.send({"celsius": 21}, timestamps=[START + 10 * 86_400_000])
    archive.catch_up()
    change_a_bit(data_files(archive.folder)[0], "_misfits")
    assert archive.query(f"select celsius from T where _timestamp > '{moment(9 * 86_400)}'") == [(21,)]
