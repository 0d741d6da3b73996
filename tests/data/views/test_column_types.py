"""Whoever reads a view finds the SQL types of its dates, times, intervals and decimals."""

from __future__ import annotations

import json
import random
from decimal import Decimal

import pytest
from gateways.sql.ports import connect, running_port
from support.archives import Archive
from support.patience import PATIENCE
from support.views import TODAY

import zbroker
from zbroker.data.views import basis, result
from zbroker.formats.view_types import DIGITS_HEADER, TYPES_HEADER
from zbroker.shared.topics import DAY

JUNE = 1_780_272_000_000
BERLIN = "Europe/Berlin"
ALL_KINDS = """
    select n, _timestamp::date as day, date_trunc('day', _timestamp) as midnight, _timestamp::timestamp as local,
        _timestamp::timestamp::timestamp_ns as fine, _timestamp::timestamp::time as clock,
        timetz '10:00:00+05:30' as zoned, to_minutes(n) - interval 1 month as span, (n / 8)::decimal(9, 3) as "a/b",
        n * 1234567890123456.01::decimal(30, 2) as long, null::date as never
    from T"""
DAILY = "select _timestamp::date as day, {} as euros from T group by all"


@pytest.fixture(autouse=True)
def topic(site):
    site.create(retention="forever")


def table(site, sql, **options):
    """Returns the types of a result, and its values with all their digits."""
    found = zbroker.query(site.named(sql), servers=site.servers, time_zone=BERLIN, timeout=PATIENCE, **options)
    return list(map(str, found.types)), found.project("columns(*)::varchar").fetchall()


def send_days(site, days):
    for day in days:
        site.send({"n": day}, at=JUNE + day * DAY)


def without_headers(patch):
    """Has views write their rows as version 0.25.1 does."""
    patch.setattr(result, "encode_types", lambda _columns: b"")
    patch.setattr(basis, "__version__", "0.25.1")


def test_a_query_of_a_view_equals_its_subquery(site):
    send_days(site, range(4))
    site.refresh(ALL_KINDS, time_zone=BERLIN, key_fields=("n",))
    columns = 'day, midnight, local, fine, clock, zoned, span, "a/b", long, never'
    assert table(site, f"select {columns} from V order by n") == table(site, f"select {columns} from ({ALL_KINDS})")
    assert site.rows() == site.query(ALL_KINDS, time_zone=BERLIN)

    written = len(site.records())
    site.refresh(ALL_KINDS, time_zone=BERLIN, key_fields=("n",))
    assert len(site.records()) == written


def test_june_has_thirty_days_for_a_query_a_view_and_the_port(site, tmp_path):
    send_days(site, range(-1, 32))
    site.refresh("select date_trunc('day', _timestamp) as day, sum(n)::decimal(9, 2) as n from T group by all")
    june = "select count(*) as days, sum(n) filter (day = '2026-06-15') as n from V where day between '2026-06-01' and '2026-06-30'"  # noqa: E501
    assert site.query(june) == [{"days": 30, "n": 14}]
    site.start_all({site.u: site.definition(june)}).settle()
    assert site.rows("U") == [{"days": 30, "n": 14}]
    with running_port(tmp_path, site.servers) as port, connect(port) as db:
        listed = (
            "select data_type from information_schema.columns where table_name = %s and column_name in ('day', 'n')"
        )
        assert sorted(db.execute(listed, [site.v])) == [("numeric",), ("timestamp with time zone",)]
        assert db.execute(site.named(june)).fetchall() == [(30, Decimal("14.00"))]


def test_an_archive_of_a_view_has_its_types(site, run, tmp_path):
    send_days(site, range(2))
    site.refresh(ALL_KINDS, time_zone=BERLIN, key_fields=("n",))
    Archive(site.servers, run, site.v, tmp_path / "archive").catch_up("--no-raw")
    site.admin.delete_topic(site.v)
    sql = "select day, midnight, span, long from {} order by n"
    assert table(site, sql.format("V"), archive=tmp_path / "archive") == table(site, sql.format(f"({ALL_KINDS})"))


@pytest.mark.parametrize("scale", [0, 2, 9, 15, 20])
def test_decimals_keep_every_digit(site, scale):
    chance = random.Random(scale)
    numbers = [sign * chance.randrange(10**digits) for digits in range(1, 39) for sign in (1, -1) for _ in range(5)]
    numbers += [10**15 - 1, 10**15, 10**15 + 1, 2**53 + 1]
    site.send(*({"id": at, "x": f"{Decimal(f'{number}e-{scale}'):f} €"} for at, number in enumerate(numbers)))
    sql = f"select id, rtrim(x, ' €')::decimal(38, {scale}) as x from T"
    site.refresh(sql, key_fields=("id",))
    assert table(site, "select x from V order by id") == table(site, f"select x from ({sql}) order by id")


def test_a_change_of_a_last_digit_is_written_and_only_long_decimals_have_digits(site):
    sql = "select _key as k, sum(n)::int * 0.01 + if(_key = 'a', 12345678901234567.00, 0) as x from T group by 1"
    site.send({"n": 1})
    site.send({"n": 1}, key="b")
    site.refresh(sql)
    site.send({"n": 1})
    site.refresh(sql)
    digits = [dict(record.headers).get(DIGITS_HEADER) for record in site.records()]
    assert digits == [b'{"x":"12345678901234567.01"}', None, b'{"x":"12345678901234567.02"}']


@pytest.mark.parametrize("options", [{}, {"each": "day"}])
def test_rows_without_the_header_get_their_types_from_one_repeated_row(site, monkeypatch, options):
    sql = DAILY.format("sum(n)::decimal(9, 2)")
    send_days(site, range(5))
    with monkeypatch.context() as patch:
        without_headers(patch)
        site.refresh(sql, **options)
    second = site.start_all({site.u: site.definition("select distinct typeof(day) as type from V")})
    second.settle()
    assert site.rows("U") == [{"type": "VARCHAR"}]
    for _ in range(2):
        site.refresh(sql, **options)
        assert len(site.records()) == 6
    assert table(site, "select day, euros from V order by 1") == table(site, f"{sql} order by 1")
    second.until(lambda: site.rows("U") == [{"type": "DATE"}])


def test_the_types_outlast_the_only_row_that_had_them(site, monkeypatch):
    sql = "select _key as k, max(_timestamp) as seen from T group by all"
    site.send({}, key="a")
    site.send({}, key="b")
    with monkeypatch.context() as patch:
        without_headers(patch)
        site.refresh(sql)
    running = site.start(sql)
    running.settle()
    site.admin.delete_records(site.t, 0, 1)
    running.until(lambda: len(site.rows()) == 1)
    newest = {record.key: record for record in site.records()}
    assert TYPES_HEADER in dict(newest[b"b"].headers)


def test_a_view_without_rows_keeps_its_types(site):
    sql = "select _key as k, max(_timestamp) as since from T group by all having count(*) = 1"
    for _ in range(2):
        site.send({})
        site.refresh(sql)
    assert site.rows() == []
    waits = "select count(now() - since) as n from V"
    site.start_all({site.u: site.definition(waits)}).settle()
    assert site.query(waits) == site.rows("U") == [{"n": 0}]


@pytest.mark.parametrize(
    ("before", "after", "kind", "values"),
    [
        ("1.125", "2.5", "DECIMAL(4,3)", ["1.125", "2.500"]),
        (
            "timestamp '2026-01-01 10:00'",
            "date '2026-01-02'",
            "TIMESTAMP",
            ["2026-01-01 10:00:00", "2026-01-02 00:00:00"],
        ),
        ("1.125::double", "2.5", "DOUBLE", ["1.125", "2.5"]),
        ("'soon'", "date '2026-01-02'", "VARCHAR", ["soon", "2026-01-02"]),
        ("interval 1 day", "date '2026-01-02'", "VARCHAR", ["1 day", "2026-01-02"]),
        ("null", "2.5", "DECIMAL(2,1)", [None, "2.5"]),
    ],
)
def test_final_rows_from_before_an_edit_lose_nothing(site, before, after, kind, values):
    site.send({}, at=TODAY - 3 * DAY)
    site.refresh(DAILY.format(f"max({before})"), each="day")
    site.send({}, at=TODAY - DAY)
    site.admin.delete_records(site.t, 0, 1)
    site.refresh(DAILY.format(f"max({after})"), each="day")
    assert table(site, "select euros from V order by day") == ([kind], [(value,) for value in values])


def test_a_replaced_row_from_before_an_edit_does_not_count(site):
    site.send({})
    site.refresh(DAILY.format("max('soon')"))
    site.refresh(DAILY.format("max(2.5)"))
    assert table(site, "select euros from V") == (["DECIMAL(2,1)"], [("2.5",)])
    site.refresh("select 'today' as day, count(*) as n from T")
    assert site.query("select day from V") == [{"day": "today"}]


@pytest.mark.parametrize("header", [b"\xff", b"[]", json.dumps({"day": "DATE) as day, (1"}).encode(), None])
def test_a_header_that_no_view_wrote_is_ignored(site, header):
    site.create("U", cleanup="compact")
    headers = [("zbroker.row", b"a"), ("zbroker.replaces", b""), ("zbroker.table", b"keys"), (TYPES_HEADER, header)]
    site.send({"day": "soon"}, to="U", headers=headers)
    assert site.query("select day from U") == [{"day": "soon"}]
