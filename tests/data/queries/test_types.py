"""Numbers in queries: `_number`, corrected types, notes about pitfalls, and the names of views."""

from __future__ import annotations

import json
from decimal import Decimal

import duckdb
import pytest
from hypothesis import given
from hypothesis import strategies as st

from zbroker.cli import terminal
from zbroker.cli.query_results import query_output
from zbroker.client.periods import ALWAYS
from zbroker.data.archive.columns import Layout
from zbroker.data.queries.catalog import Catalog
from zbroker.data.queries.column_types.binding import Binder
from zbroker.data.queries.column_types.topic_fields import Input
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.statement import syntax_nodes
from zbroker.data.queries.topic_table import TopicTable
from zbroker.formats.record_table import text_of
from zbroker.formats.values import escaped_text, repaired_json

PLAIN = {"_value": "text"}


def bound(connection, sql, **sources):
    """Returns the rows and notes of a query. Each source is a topic's path, rows, stored types and declared types."""
    inputs = {
        topic: Input(TopicTable(Layout(topic).extended(types), declared=declared), rows, ALWAYS)
        for topic, (_, rows, types, declared) in sources.items()
    }
    catalog, expressions, nodes = Catalog(connection), Expressions(connection), syntax_nodes(connection, sql)
    binder = Binder(catalog, expressions, {path: topic for topic, (path, *_) in sources.items()}, inputs)
    binder.bind(sql, nodes, None)
    scopes = {topic: Scope(nodes, topic, expressions, is_fetched_now=True) for topic in sources}
    notes = [*catalog.notes(sql, None, scopes), *binder.notes_on_other_values(scopes)]
    return binder.typed_result().to_arrow_table().to_pylist(), notes


def rows_of(values, types):
    """Returns the query for some stored rows. Each of the values ends with `_misfits`."""
    own = "'1' as _key, to_timestamp(0) as _timestamp, 0 as _partition, 0 as _generation, 0 as _offset"
    columns = ", ".join([*types, "_misfits"])
    return f"select * replace (_misfits::varchar as _misfits), {own} from (values {values}) v({columns})"


@pytest.fixture(scope="module")
def ask():
    def ask(sql, values, types, declared=None, path=("t",)):
        rows, notes = bound(connection, sql, t=(path, rows_of(values, types), types, declared or {}))
        return rows, " ".join(notes)

    with duckdb.connect() as connection:
        connection.execute("set TimeZone = 'Europe/London'")
        yield ask


def test_plain_numbers_have_a_column_only_in_a_query_that_needs_it(ask):
    values = "('9.5', null), ('100.25\n', null), ('1_000', null)"
    rows, notes = ask("select max(t._number) as _number from t", values, PLAIN)
    assert rows == [{"_number": 100.25}]
    assert "in place of 1 value" in notes
    assert ask("select max(_number) as _number from t", values, PLAIN)[0] == rows
    assert ask("select max(_number) from t where _timestamp > '1970-01-01 05:00'", values, PLAIN)[1] == ""
    assert "_number" not in ask("from t", values, PLAIN)[0][0]
    assert len(ask("select 1 as _number from t where _number = 1", values, PLAIN)[0]) == 3
    assert ask("select _number from t", "('1', 'a', null)", PLAIN | {"_number": "text"})[0] == [{"_number": "a"}]
    assert ask("select avg(_value) as mean from t", "('9.5', null), ('100.5', null)", PLAIN) == ([{"mean": 55}], "")


NUMBERS = """('9.5', 61::double, '{"c": 20, "unit": "C"}', null), ('100', 90, '{"c": 100, "unit": "C"}', null)"""
NUMBERS_TYPES = PLAIN | {"n": "double", "oven": "json"}


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select max(_value) as x from t", "100"),
        ("select arg_max(n, r._value) as x from t r", 90),
        ("select _value as x from t order by 1", "9.5"),
        ("select n as x from t where _value > '50'", 90),
        ("select rank() over (order by _value) as x from t order by n", 1),
        ("with a as (select _value as v from t) select median(v) as x from a", 54.75),
        ("select max as x from (summarize select * from t) where column_name = '_value'", "100"),
        ("select max as x from (summarize t) where column_name = '_value'", "100"),
        ("select _value as x from t union select '20' order by 1", "9.5"),
        ("select max(columns('_value')) as x from t", "100"),
        ("select min(oven->>'c') as x from t", "20"),
        ("select max(n) // 40 as x from t", 2),
        ("select sum(n * _value::decimal(18, 2)) as x from t", Decimal("9579.50")),
        ("select _value::numeric(9, 2) as price, n * n * price as x from t", Decimal("35349.50")),
        ("select 'oven-' || n as x from t where n::text = '61'", "oven-61"),
    ],
)
def test_numbers_are_neither_compared_as_text_nor_turned_into_doubles(sql, expected, ask):
    rows, notes = ask(sql, NUMBERS, NUMBERS_TYPES)
    assert (rows[0]["x"], type(rows[0]["x"]), notes) == (expected, type(expected), "")


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("select n::bigint * _value::decimal(18, 2), n * 0.5, (n + 0.5) * _value::decimal(18, 2) from t", ""),
        ("select time_bucket(interval 1 day, _timestamp) from t", "UTC"),
        ("select time_bucket('6 hours', _timestamp) from t", "UTC"),
        ("select time_bucket(interval 1 hour, _timestamp), time_bucket('1 day', _timestamp::timestamp) from t", ""),
        ("select _value::double as _value, n::bigint // 60, floor(n // 60) from t order by _value, _key", ""),
        ("select max(oven->>'unit'), max(_number) from t where _value = '9.5'", ""),
    ],
)
def test_only_pitfalls_get_a_note(sql, expected, ask):
    _, notes = ask(sql, NUMBERS, NUMBERS_TYPES)
    assert expected in notes
    assert bool(notes) == bool(expected)


@pytest.mark.parametrize(
    ("cast", "time", "is_noted"),
    [
        ("seen::date", "2026-07-01T23:30:00.000000Z", True),
        ("date(seen)", "2026-07-01T12:00:00Z", True),
        ("try_cast(seen as timestamp)", "2026-01-01T23:30:00+01:00", True),
        ("seen::timestamptz::date", "2026-07-01T23:30:00Z", False),
        ("seen::date", "2026-07-01T23:30:00+01:00", False),
        ("seen::date", "2026-07-01 23:30:00", False),
        ("seen::date", "2026-07-01", False),
    ],
)
def test_a_cast_that_ignores_another_zone_gets_a_note(cast, time, is_noted, ask):
    _, notes = ask(f"select {cast} from t", f"('{time}', null)", {"seen": "text"})
    assert ("write seen::timestamptz::" in notes, bool(notes)) == (is_noted, is_noted)


@pytest.mark.parametrize(
    ("stored", "declared", "values", "expected"),
    [
        ("integer", "double", """(0, null), (null, '{"v":2.5,"w":NaN}')""", [(0, None), (2.5, '{"w":NaN}')]),
        ("integer", "double", "(9007199254740993, null)", [(None, '{"v":9007199254740993}')]),
        ("text", "double", "('n/a', null), ('7', null)", [(None, '{"v":"n/a"}'), (7, None)]),
        ("text", "integer", """('7', null), (null, '{"v":2.5}')""", [(7, None), (None, '{"v":2.5}')]),
        ("double", "text", """(7::double, null), (null, '{"v":"7a"}')""", [("7", None), ("7a", None)]),
        ("double", "boolean", """(null::double, '{"v":true}'), (null, null)""", [(True, None), (None, None)]),
        ("double", "integer", "(2.5::double, null)", [(2.5, None)]),
    ],
)
def test_a_schema_corrects_a_type_and_loses_no_value(stored, declared, values, expected, ask):
    rows, _ = ask("select v, _misfits from t", values, {"v": stored}, {"v": declared})
    assert [tuple(row.values()) for row in rows] == expected


def test_a_byte_that_is_not_utf8_leaves_nested_json_valid(ask):
    assert json.loads(text_of(b'{"u": "\xb0C"}')) == {"u": r"\xb0C"}
    rows, _ = ask("select o->>'u' as u from t", r"""('{"u": "\xb0\xb1 \\x \\\xb0"}', null)""", {"o": "json"})
    assert rows == [{"u": r"\xb0\xb1 \x \\xb0"}]


@given(st.lists(st.binary(max_size=4) | st.sampled_from([b"\\", b"udc", b"\\udc", b"\xff", "é".encode()])))
def test_bytes_are_escaped_as_python_escapes_them(parts):
    data = b"".join(parts)
    assert escaped_text(data) == data.decode(errors="backslashreplace")


@pytest.mark.parametrize("topic", ["temp.hall1", "System.cpu.hall1", "memory.hall1", "pg_catalog.hall1"])
def test_a_topic_may_begin_with_a_name_of_duckdb(topic, ask):
    sql = f"select hall1.n + {topic}.n as n -- it's twice\n, '{topic}' as name from {topic} where '' = ''"
    assert ask(sql, "(1, null)", {"n": "integer"}, path=tuple(topic.split(".")))[0] == [{"n": 2, "name": topic}]


@pytest.mark.parametrize("value", [b"{\x01\xff}", b"[\xff\xff", b'"\xf0\0\xf0'])
def test_binary_data_is_not_repaired_as_json(value):
    with pytest.raises(ValueError, match="expected JSON"):
        repaired_json(value)


def test_padded_numbers_in_older_files_are_numbers_but_binary_integers_are_not(ask):
    texts = ("'21.5' || chr(0)", "chr(65279) || '3'", "'7' || chr(0)", "'12' || chr(0) || chr(0)")
    rows, _ = ask("select list(_number) as n from t", ", ".join(f"({text}, null)" for text in texts), PLAIN)
    assert rows == [{"n": [21.5, 3, None, None]}]


def test_a_plain_nan_is_no_number_and_rounded_integers_get_a_note(ask):
    values = f"('nan', null), ('{2**53 + 1}', null), ('{2**60}', null), ('9.9e37', null)"
    rows, notes = ask("select count(*) as n from t where _number > 100", values, PLAIN)
    assert rows == [{"n": 3}]
    assert "null in place of 1 value" in notes
    assert "rounds 1 large integer" in notes
    assert ask("select _value from t where isnan(_number)", values, PLAIN)[0] == [{"_value": "nan"}]
    assert len(ask("select _number, isnan(_number) from t group by _number", values, PLAIN)[0]) == 4


@pytest.mark.parametrize(("selected", "count"), [("sum(x.n)", 0), ("sum(b.n)", 1), ("x.n + b.n", 1)])
def test_notes_tell_the_topics_of_a_join_apart(selected, count):
    numbers = ("a",), rows_of("(1::double, null)", ["n"]), {"n": "double"}, {}
    texts = ("b",), rows_of("('n/a', null)", ["n"]), {"n": "text"}, {}
    with duckdb.connect() as connection:
        assert len(bound(connection, f"select {selected} from a x, b", a=numbers, b=texts)[1]) == count


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("from t where (o->>'c')::double > 100", ""),
        ("select max(o->>'x')::double as m from t order by m", ""),
        ("select unnest([o->>'x'])::double as m from t order by m", ""),
        ("from t where c > 100", "leaves out 1 value"),
        ("select max(columns('id')) from t", ""),
        ("select time_bucket('8 hours', _timestamp, interval 6 hour) from t", "UTC"),
        ("select time_bucket('8 hours', _timestamp, 'Europe/London') from t", ""),
        ("from t where seen between '2026-03-03 08:00' and '2026-03-03 12:00'", "seen::timestamptz"),
        ("from t where seen::timestamptz < '2026-03-03 12:00' or seen < '2026-03-03T12' or seen > '2026-03-03'", ""),
        ("from t where _key = id::text or _key = 'oven-' || id", ""),
        ("select id::text from t where _key = id::bigint::text", ""),
        ("select avg(_number) from t", "in place of 1 object"),
        ("select avg(coalesce(_number, id)) from t", ""),
    ],
)
def test_untidy_values_get_a_note_unless_the_query_handles_them(sql, expected, ask):
    values = """(null, 'nan'::double, 7::double, '{"c": NaN}', '2026-03-03T09:00:00Z', null)"""
    values += ", ('9', 1, 8, '{}', null, null)"
    _, notes = ask(sql, values, PLAIN | {"c": "double", "id": "double", "o": "json", "seen": "text"})
    assert expected in notes
    assert bool(notes) == bool(expected)


def test_nested_nan_is_written_as_valid_json(monkeypatch):
    written = bytearray()
    monkeypatch.setattr(terminal, "write", lambda data, _sizes: written.extend(data))
    with duckdb.connect() as connection:
        query_output.write_json(connection.sql("select ['nan', '-inf']::double[] as a, 'NaN' as b"), lambda: None)
    assert json.loads(written) == {"a": ["nan", "-inf"], "b": "NaN"}


@pytest.mark.parametrize(
    ("write", "sql", "expected"),
    [
        (query_output.write_json, "select 1 as a, 2 as a, 3 as a_2", b'{"a":1,"a_3":2,"a_2":3}\n'),
        (query_output.write_csv, "select unnest([1, null, 2]) as a", b'a\n1\n""\n2\n'),
    ],
)
def test_output_keeps_each_name_and_each_row(monkeypatch, write, sql, expected):
    written = bytearray()
    monkeypatch.setattr(terminal, "write", lambda data, _sizes: written.extend(data))
    monkeypatch.setattr(terminal, "is_output_a_new_file", lambda: False)
    with duckdb.connect() as connection:
        write(connection.sql(sql), lambda: None)
    assert written == expected


def test_a_result_goes_to_the_file_that_a_link_names(tmp_path):
    target = tmp_path / "shared.parquet"
    target.write_bytes(b"old")
    (tmp_path / "link.parquet").symlink_to(target)
    with duckdb.connect() as connection:
        query_output.write_parquet(connection.sql("select 1"), tmp_path / "link.parquet", [])
    assert target.read_bytes().startswith(b"PAR1")


@pytest.mark.parametrize(
    ("cell", "condition", "expected"),
    [
        ("2010/01/31 08:00", "day >= '2010-03-01'", '"day"::timestamptz'),
        ("2010/01/31", "day = '2010-01-31'", '"day"::timestamptz'),
        ("31.01.2010", "day between '01.03.2010' and '31.03.2010'", "strptime"),
        ("31.01.2010", "day = '31.01.2010'", ""),
        ("2010/01/31 08:00", "day >= '2010/03/01' and day::timestamptz >= '2010-03-01'", ""),
        ("2010-01-31 08:00", "day >= '2010-03-01'", ""),
    ],
)
def test_dates_that_do_not_compare_as_text_get_a_note(cell, condition, expected, ask):
    _, notes = ask(f"from t where {condition}", f"('{cell}', null)", {"day": "text"})
    assert expected in notes
    assert bool(notes) == bool(expected)
