"""The table of a view equals the view, also after a restore of the cluster or of the database."""

from decimal import Decimal

import pytest
from support.bridges import query, row_count
from support.patience import PATIENCE
from support.views import Site

from zbroker.backup import backup, restore
from zbroker.testing.nodes import wait_for

BY_STATUS = "select status, count(*) as n from T group by all"
DAILY = "select status, _timestamp::date as day, count(*) as n from T group by all"


@pytest.fixture
def shop(servers, admin, name, tmp_path, monkeypatch):
    monkeypatch.setenv("ZBROKER_STATE_DIR", str(tmp_path / "state"))
    with Site(servers, admin, name) as shop:
        yield shop


def change(shop, sql=BY_STATUS, each=None, **statuses):
    with shop.afresh() as other:
        for key, status in statuses.items():
            other.send({"status": status}, key=key)
    shop.refresh(sql, each=each)


def put_back(shop, folder):
    for topic in (shop.t, shop.v):
        shop.admin.delete_topic(topic)
    restore(shop.servers, folder, [shop.t, shop.v])


def copy(shop, run, url, *options, source="V"):
    """Returns the table's rows after a bridge has run, and the bridge's log."""
    ends = f"topic:{shop.named(source)}", f"sql:{url}"
    status, said = run(*ends, "--table", shop.v, "--group", f"{shop.v}db", "--until-end", *options)
    assert status == 0, said
    return sorted(query(url, f"select status, n from {shop.v}")), said


@pytest.mark.parametrize(("options", "source"), [((), "V"), (("--upsert",), "V"), (("--upsert",), "V*")])
def test_rows_that_were_added_changed_or_deleted_after_the_backup_go_back(shop, run, url, tmp_path, options, source):
    shop.create(cleanup="compact")
    change(shop, a="paid", b="sent", c="kept")
    saved = [("kept", 1), ("paid", 1), ("sent", 1)]
    for lost in ("open", "void"):
        backup(shop.servers, tmp_path / lost, [f"{shop.t}*"])
        change(shop, b="paid", d=lost)
        assert copy(shop, run, url, *options, source=source)[0] == sorted([("kept", 1), ("paid", 2), (lost, 1)])
        put_back(shop, tmp_path / lost)
        rows, said = copy(shop, run, url, *options, source=source)
        assert (rows, said.count("warning")) == (saved, 1)
        assert "loses 2 rows" in said
        assert "warning" not in copy(shop, run, url, *options, source=source)[1]


def test_the_rows_of_periods_stay_since_the_table_may_be_their_last_copy(shop, run, url, tmp_path):
    shop.create()
    change(shop, DAILY, "day", a="paid")
    backup(shop.servers, tmp_path / "saved", [f"{shop.t}*"])
    change(shop, DAILY, "day", b="open")
    before, _ = copy(shop, run, url, "--upsert")
    put_back(shop, tmp_path / "saved")
    rows, said = copy(shop, run, url, "--upsert")
    assert rows == before == [("open", 1), ("paid", 1)]
    assert "to refill the table" in said


def test_no_row_is_deleted_if_another_topic_of_the_same_name_has_filled_the_table(shop, run, url, tmp_path):
    shop.create(cleanup="compact")
    change(shop, a="first", b="second", c="third")
    copy(shop, run, url, "--upsert")
    for topic in (shop.t, shop.v):  # the new view stands for that of another cluster
        shop.admin.delete_topic(topic)
    shop.create(cleanup="compact")
    change(shop, a="paid")
    backup(shop.servers, tmp_path / "saved", [f"{shop.t}*"])
    change(shop, b="open")
    before, _ = copy(shop, run, url, "--upsert")
    put_back(shop, tmp_path / "saved")
    rows, said = copy(shop, run, url, "--upsert")
    assert (len(rows), rows) == (5, before)
    assert "to refill the table" in said


@pytest.mark.slow
def test_an_idle_bridge_notices_that_the_database_was_restored(shop, bridge, url):
    def rows():
        return row_count(url, shop.v) and query(url, f"select status, n from {shop.v}")

    shop.create(cleanup="compact")
    change(shop, a="paid")
    change(shop, b="paid")
    bridge(f"topic:{shop.v}", f"sql:{url}", "--table", shop.v, "--group", f"{shop.v}db", "--upsert").ready()
    wait_for(lambda: rows() == [("paid", 2)], PATIENCE)
    query(url, f"update {shop.v} set n = 1, _offset = 0")
    query(url, f"update zbroker_positions set next_offset = 1 where table_name = '{shop.v}'")
    wait_for(lambda: rows() == [("paid", 2)], PATIENCE)


@pytest.mark.tools
def test_a_views_decimals_get_an_exact_column(shop, run, postgres_url):
    shop.create(cleanup="compact")
    for status, euros in (("open", "0.10"), ("paid", "0.20")):
        shop.send({"status": status, "euros": euros}, key=status)
    shop.refresh("select status, sum(euros::decimal(18, 2)) as n from T group by all")
    copy(shop, run, postgres_url, "--upsert")
    assert query(postgres_url, f"select sum(n) from {shop.v}") == [(Decimal("0.3"),)]
