"""A panel's SQL as a view, and the views whose keys come from DuckDB's meaning of an idiom."""

from __future__ import annotations

import pytest
from support.views import TODAY

from zbroker.data.views import progress
from zbroker.errors import InvalidRequest
from zbroker.shared.topics import DAY

LABEL = "select n::double || ' W' as label, count(*) as total from T group by all"
DAILY = LABEL.replace("select", "select _timestamp::date as day,")


def refresh_as_older_version(site, monkeypatch, sql, **options):
    encode = progress.encode_note
    with monkeypatch.context() as patch:
        patch.setattr(progress, "encode_note", lambda *a, **k: encode(*a, **k).replace(',"has_idioms":true', ""))
        site.refresh(sql, **options)


def test_a_panel_is_a_view_with_its_own_names(site):
    site.create()
    site.send({"n": 1}, at=TODAY + 1000)
    sql = """select date_bin('1 hour', _timestamp, '2026-01-01') as Time, to_char(_timestamp, 'HH24') as Hour,
        last(n, _timestamp) as Newest, count(*) from T group by 1, 2"""
    running = site.start(sql, each="day")
    running.settle()
    site.send({"n": 2}, at=TODAY + 2000)
    running.until(lambda: site.rows()[0]["count_star()"] == 2)
    [row] = site.rows()
    assert (list(row), row["Hour"], row["Newest"]) == (["Time", "Hour", "Newest", "count_star()"], "00", 2)


def with_a_final_day(site, monkeypatch, sql):
    """Has an older version write the rows of two days, of which the first then expires."""
    site.create(retention="forever")
    site.send({"n": 4}, key="a_1", at=TODAY - 2 * DAY)
    site.send({"n": 4}, key="a_1", at=TODAY)
    refresh_as_older_version(site, monkeypatch, sql, each="day")
    site.admin.delete_records(site.t, 0, 1)
    site.send({"n": 4}, key="a_1", at=TODAY)


def totals(site):
    return sorted(row["total"] for row in site.rows())


@pytest.mark.parametrize("sql", [DAILY, f"select day, label, sum(total) as total from ({DAILY}) group by 1, 2"])
def test_an_older_view_stops_before_its_keys_differ_from_its_final_rows(site, monkeypatch, sql):
    with_a_final_day(site, monkeypatch, sql)
    for _ in range(2):
        with pytest.raises(InvalidRequest, match=r"keys may change.* a whole double .* write format\('\{\}', x\)"):
            site.refresh(sql, each="day")
    assert totals(site) == [1, 1]
    for _ in range(2):
        site.refresh(f"{sql} -- with new keys", each="day")
    assert totals(site) == [1, 2]


@pytest.mark.parametrize("each", [None, "day"])
def test_an_older_view_without_final_rows_goes_on(site, monkeypatch, each):
    site.create(retention="forever")
    site.send({"n": 4}, at=TODAY)
    refresh_as_older_version(site, monkeypatch, DAILY, each=each)
    site.send({"n": 4}, at=TODAY)
    site.refresh(DAILY, each=each)
    assert totals(site) == [2]


def test_the_cure_gives_the_former_key(site):
    site.create()
    site.send({"n": 4})
    site.refresh(LABEL.replace("n::double", "format('{}', n::double)"))
    assert site.rows() == [{"label": "4.0 W", "total": 1}]


def test_an_older_view_goes_on_if_its_keys_have_no_such_idiom(site, monkeypatch):
    sql = r"""select _timestamp::date as day, _key as id, sum(n)::double || ' W' as total from T
        where _key like 'a\_%' group by all"""
    with_a_final_day(site, monkeypatch, sql)
    site.refresh(sql, each="day")
    assert totals(site) == ["4 W", "8 W"]


def test_an_older_view_goes_on_if_a_cast_to_a_date_keeps_its_keys(site, monkeypatch):
    sql = """select _timestamp::date as day, date_trunc('month', _timestamp::date)::date as month, count(*) as total
        from T group by all"""
    with_a_final_day(site, monkeypatch, sql)
    site.refresh(sql, each="day")
    assert totals(site) == [1, 2]
