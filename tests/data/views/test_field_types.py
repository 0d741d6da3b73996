"""What a running view shows, and what it reports, when a field gets new kinds of values."""

from __future__ import annotations

import pytest
from support.views import TODAY

from zbroker.shared.topics import DAY


@pytest.fixture(autouse=True)
def topic(site):
    site.create(retention="forever")


def both_depths(*values):
    return [{"c": value, "air": {"c": value}} for value in values]


def reach(site, running, rows):
    running.until(lambda: site.rows() == rows, f"the rows {rows}")
    running.settle()


@pytest.mark.parametrize("path", ["c", "air.c"])
def test_a_flood_of_garbage_changes_no_maximum(site, path):
    site.send(*both_depths(9, 10))
    running = site.start(f"select max({path}) as top from T")
    running.settle()
    site.send(*both_depths(*["n/a"] * 20))
    site.send(*both_depths(0.5, 100))
    reach(site, running, [{"top": 100}])
    assert [record.value for record in site.records()] == [{"top": 10}, {"top": 100}]


def test_a_new_kind_of_id_adds_a_row_and_changes_no_other(site):
    site.send({"id": 17}, {"id": 18})
    running = site.start("select _key as till, id, count(*) as n from T group by all")
    running.settle()
    site.send({"id": "A-17"})
    running.until(lambda: len(site.records()) > 2)
    running.settle()
    assert sorted(record.key for record in site.records()) == [b'["a","A-17"]', b'["a",17]', b'["a",18]']
    assert running.worker.troubles == {}
    site.send({"id": 2.5})
    running.until(lambda: len(site.records()) > 3)
    assert [record.key for record in site.records()][3:] == [b'["a",2.5]']


def test_a_list_gets_a_fraction_and_an_object_gets_a_field(site):
    site.send({"l": [1], "o": {"a": 1}})
    running = site.start("select sum(list_sum(l)) as l, sum(o.a) as a from T")
    running.settle()
    site.send({"l": [0.5], "o": {"b": "x", "A": 2.5}})
    reach(site, running, [{"l": 1.5, "a": 3.5}])


def test_a_second_view_reads_what_the_first_wrote(site):
    site.send({"id": 17, "n": 1}, {"id": "A-17", "n": 2}, {"id": "A-17", "n": 3})
    first = "select id, list(n order by n) as ns, {'top': max(n)} as s from T group by id"
    second = "select id, len(ns) + s.top as n from U group by all"
    site.start_all({site.u: site.definition(first), site.v: site.definition(second)}).settle()
    assert site.rows() == [{"id": "A-17", "n": 5}, {"id": 17, "n": 2}]


def test_numbers_behind_an_arrow_are_compared_as_numbers(site):
    site.send(*both_depths("high"))
    running = site.start("select max(air->>'c') as top from T")
    reach(site, running, [{"top": "high"}])
    site.send(*both_depths(9, 100))
    reach(site, running, [{"top": "100"}])
    assert running.worker.troubles == {}


@pytest.mark.parametrize("path", ["c", "air.c"])
def test_a_value_of_another_kind_is_one_line_of_the_log_and_no_problem(site, path):
    site.send(*both_depths(9), key="oven-1")
    running = site.start(f"select _key as oven, min({path}) as low from T group by all having low > 5")
    running.settle()
    site.send(*both_depths("n/a"), key="oven-2")
    site.send(*both_depths(7), key="oven-1")
    reach(site, running, [{"oven": "oven-1", "low": 7}])
    assert running.worker.troubles == {}
    assert running.said.count(repr(path)) <= 1
    assert "calculation" not in running.said


def test_a_topic_that_has_long_been_mixed_raises_no_alarm(site):
    site.send({"state": "ON"}, key="lamp", at=TODAY - DAY)
    site.send({"state": 20}, {"state": 22}, key="thermometer")
    running = site.start("select avg(state) as mean from T")
    running.settle()
    site.send({"state": "OFF"}, key="lamp")
    site.send({"state": 24}, key="thermometer")
    reach(site, running, [{"mean": 22}])
    assert running.worker.troubles == {}
    assert "leaves out 1 value" in running.said


def test_a_view_with_an_archive_groups_by_the_archives_misfits(site, archive):
    site.send({"id": 17}, {"id": 17}, {"id": "A-17"})
    archive.catch_up()
    site.admin.delete_records(site.t, 0, 3)
    site.refresh("select id, count(*) as n from T group by id", archive=str(archive.root))
    assert site.rows() == [{"id": "A-17", "n": 1}, {"id": 17, "n": 2}]


def test_a_nan_that_arrives_later_changes_no_mean(site):
    site.send({"kw": 1.5}, {"kw": 2.5})
    running = site.start("select avg(kw) as kw, count(kw) as n from T")
    running.settle()
    site.send(b'{"kw": NaN}')
    running.until(lambda: [row["n"] for row in site.rows()] == [3])
    assert [row["kw"] for row in site.rows()] == [2]
