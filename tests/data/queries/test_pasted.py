"""SQL as people paste it."""

import duckdb
import pytest

from zbroker.data.queries.names import check_syntax
from zbroker.data.queries.pasted import quote_notes, without_semicolon
from zbroker.errors import InvalidRequest


@pytest.fixture(scope="module")
def connection():
    with duckdb.connect() as connection:
        yield connection


def curly(sql):
    return sql.translate(str.maketrans("<>[]", "\u2018\u2019\u201c\u201d"))


@pytest.mark.parametrize("end", ["", " -- a; b", "; -- it's all", ";\n/* a /* ; */ b */\n", "; ;\u00a0-- c\n;"])
def test_a_query_can_be_nested_whatever_follows_it(connection, end):
    sql = without_semicolon(f"select\u00a0'ä; -- b' as \"c;\", $$;$$ as d{end}")
    assert connection.sql(sql).project('"c;", d').fetchall() == [("ä; -- b", ";")]


@pytest.mark.parametrize(
    ("sql", "cause"),
    [
        ("from t where shop = <north>", "curly quotes at"),
        ("from t where shop = <far north>", "curly quotes"),
        ("from t where shop = 'north>", "curly quotes"),
        ("from t where day = <2026-01-01>", "curly quotes"),
        ("select 'ä', [euros] from t", "curly quotes at"),
        ("from [shop-sales]", "curly quotes"),
        ("select 1 as [all euros]", "curly quotes"),
        ("/* it's */ select\u00a01 as a", "no-break space"),
        ("CREATE VIEW v AS SELECT 1;", "leave out `CREATE VIEW ... AS`"),
        ("-- totals\ncreate materialized\n view v as select 1", "leave out `CREATE MATERIALIZED VIEW ... AS`"),
        ("create or replace view v as select 1", "zbroker view run NAME SQL"),
    ],
)
def test_a_refusal_names_its_cause(connection, sql, cause):
    with pytest.raises(InvalidRequest, match=cause):
        check_syntax(connection, curly(sql))


@pytest.mark.parametrize(
    "sql",
    [
        "select '<a>', $$[b]$$, \"[c]\", men>s /* <d> */ from t -- [e]",
        "select\u00a0'create view v as' from t",
        "-- create view v as\nselect 1",
    ],
)
def test_texts_comments_and_apostrophes_raise_no_alarm(connection, sql):
    check_syntax(connection, curly(sql))
    assert list(quote_notes(curly(sql))) == []


@pytest.mark.parametrize("sql", ["select 1 as [n] order by [n]", "select 1 [n]", "with [n] as (select 1) from [n]"])
def test_a_name_that_the_query_defines_stays_valid_and_gets_a_note(connection, sql):
    check_syntax(connection, curly(sql))
    (note,) = quote_notes(curly(sql))
    assert curly("the curly quotes of [n]") in note
