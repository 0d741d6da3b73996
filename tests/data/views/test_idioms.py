"""A panel's SQL as a view, and the views whose keys come from DuckDB's meaning of an idiom."""

from __future__ import annotations

import pytest
from support.views import TODAY

from zbroker.data.views import progress
from zbroker.errors import InvalidRequest

LABEL = "select n::double || ' W' as label, count(*) as total from T group by all"


def refresh_as_older_version(site, monkeypatch, sql):
    encode = progress.encode_note
    with monkeypatch.context() as patch:
        patch.setattr(progress, "encode_note", lambda *a, **k: encode(*a, **k).replace(',"has_idioms":true', ""))
        site.refresh(sql)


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


@pytest.mark.parametrize("sql", [LABEL, f"select label, sum(total) as total from ({LABEL}) group by 1"])
def test_an_older_view_stops_before_its_keys_change(site, monkeypatch, sql):
    site.create()
    site.send({"n": 4})
    refresh_as_older_version(site, monkeypatch, sql)
    site.send({"n": 4})
    for _ in range(2):
        with pytest.raises(InvalidRequest, match=r"keys may change.* a whole double .* write format\('\{\}', x\)"):
            site.refresh(sql)
    assert site.rows() == [{"label": "4 W", "total": 1}]
    for _ in range(2):
        site.refresh(f"{sql} -- with new keys")
    assert site.rows() == [{"label": "4 W", "total": 2}]


def test_the_cure_gives_the_former_key(site):
    site.create()
    site.send({"n": 4})
    site.refresh(LABEL.replace("n::double", "format('{}', n::double)"))
    assert site.rows() == [{"label": "4.0 W", "total": 1}]


def test_an_older_view_goes_on_if_its_keys_have_no_such_idiom(site, monkeypatch):
    site.create()
    site.send({"n": 4}, key="a_1")
    sql = r"select _key as id, sum(n)::double || ' W' as label from T where _key like 'a\_%' group by all"
    refresh_as_older_version(site, monkeypatch, sql)
    site.send({"n": 4}, key="a_1")
    site.refresh(sql)
    assert site.rows() == [{"id": "a_1", "label": "8 W"}]
