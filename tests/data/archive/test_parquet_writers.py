"""`produce --parquet` loads what pandas and DuckDB see in the files and folders that real programs write."""

import json
from datetime import UTC, date, datetime
from decimal import Decimal

import duckdb
import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from data.archive.test_produce_parquet import MS, admin, file, load, topic  # noqa: F401
from support.command_line import CommandLine
from support.loading import Topic
from support.patience import PATIENCE
from support.tools import library

import zbroker

# ruff: noqa: F811

pytestmark = pytest.mark.tools

AWKWARD = pa.table(
    {
        "id": [1001, 1002, 1003],
        "site": ["007", "a/b ü=%", None],
        "long": [2**53 + 1, -(2**63), 0],
        "ratio": [0.1 + 0.2, None, -1e300],
        "amount": pa.array([Decimal("1234567.123456789012345678"), Decimal("-1e-18"), None], pa.decimal128(38, 18)),
        "note": ["", 'ü\n"😀"\0', None],
        "open": [True, None, False],
        "day": [date(1969, 12, 31), date(9999, 12, 31), None],
        "moment": pa.array(
            [datetime(2026, 10, 25, hour, 30, 0, 1, UTC) for hour in range(3)], pa.timestamp("us", "Europe/Berlin")
        ),
        "tags": [["a", None], [], None],
        "door": [{"name": "x"}, {"name": None}, None],
    }
)
COMPARED = """select id::bigint, site, long, ratio::double, amount::decimal(38, 18), note, open, day::date,
    epoch_us(moment::timestamptz), tags::json::varchar, door::json::varchar from {} order by id"""


def with_pandas(path, by, **options):
    frame = AWKWARD.to_pandas()
    if not by:
        frame = frame.drop(columns="id").set_axis(library("pandas").RangeIndex(1001, 1004, name="id"))
    frame.to_parquet(path, partition_cols=by, **options)


def with_pandas_for_spark(path, by):
    with_pandas(path, by, use_deprecated_int96_timestamps=True)


def with_polars(path, by):
    library("polars").from_arrow(AWKWARD).write_parquet(path, partition_by=by)


def with_duckdb(path, by):
    with duckdb.connect() as connection:
        connection.from_arrow(AWKWARD).write_parquet(str(path), partition_by=by)


@pytest.mark.parametrize("by", [None, ["site"]], ids=["file", "folder"])
@pytest.mark.parametrize("write", [with_pandas, with_pandas_for_spark, with_polars, with_duckdb])
def test_a_query_equals_duckdb_over_the_file(topic, file, write, by):
    library("pandas")
    write(file, by)
    assert load(topic, file, "--text-field", "amount", "--time-field", "moment", "--key-field", "id") == ""
    source = f"read_parquet('{file}/*/*')" if by else f"read_parquet('{file}')"
    if not by and "id" not in pq.read_schema(file).names:  # only pandas sees its index
        source = f"(select *, 1001 + file_row_number as id from {source})"
    with duckdb.connect() as connection:
        connection.execute("set timezone = 'UTC'")
        expected = connection.sql(COMPARED.format(source)).fetchall()
    sql = COMPARED.format(f'"{topic.name}"')
    found = zbroker.query(sql, servers=topic.admin.address, time_zone="Asia/Tokyo", timeout=PATIENCE).fetchall()
    assert (found, len(found)) == (expected, 3)


def test_an_index_counts_on_over_row_groups_and_needs_a_name_and_its_own_rows(topic, file):
    pandas = library("pandas")
    frame = pandas.DataFrame({"n": [1, 2]})
    frame.to_parquet(file)
    load(topic, file)
    frame.set_axis(pandas.RangeIndex(9, 5, -2, name="id")).to_parquet(file, row_group_size=1)
    load(topic, file)
    pq.write_table(pq.read_table(file)[1:], file)
    assert "the index 'id' was not saved" in load(topic, file)
    assert topic.values() == [{"n": 1}, {"n": 2}, {"n": 1, "id": 9}, {"n": 2, "id": 7}, {"n": 2}]


def add_part(path, **columns):
    path.parent.mkdir(parents=True, exist_ok=True)
    pq.write_table(pa.table(columns), path)


def test_a_folder_is_loaded_once_while_it_grows_at_its_end(topic, tmp_path):
    add_part(tmp_path / "week=9/part-10", n=[2])
    add_part(tmp_path / "week=9/part-2", n=[1])
    for name in ("_SUCCESS", "week=9/.part-2.crc"):
        (tmp_path / name).touch()
    for week in (10, "last"):
        assert load(topic, tmp_path, "--once", "weeks") == ""
        add_part(tmp_path / f"week={week}/part-0", m=[3])
    load(topic, tmp_path, "--once", "weeks")
    add_part(tmp_path / "week=8/part-0", n=[1])
    assert "has changed" in load(topic, tmp_path, "--once", "weeks", status=1)
    assert topic.values() == [{"n": 1, "week": 9}, {"n": 2, "week": 9}, {"m": 3, "week": 10}, {"m": 3, "week": "last"}]


@pytest.mark.parametrize(
    ("writer", "other", "lines"),
    [
        ("DuckDB version v1.4.5 (build 0123456789)", "1", [1, None]),
        ("DuckDB version v1.4.5 (build 0123456789)", "north", ["north", None]),
        ("DuckDB", "2026-01-31", ["2026-01-31", None]),
        ("DuckDB version v1.40.0 (build 0123456789)", "north", ["north", "NULL"]),
        ("Polars", "north", ["north", "NULL"]),
        ("Polars", "1", [1, None]),
    ],
)
def test_a_folder_called_null_is_null_among_numbers_or_from_an_old_duckdb(topic, tmp_path, writer, other, lines):
    for number, line in enumerate((other, "NULL")):
        add_part(part := tmp_path / f"line={line}/data_0.parquet", n=[number])
        rename_writer(part, writer)
    load(topic, tmp_path)
    assert [value["line"] for value in sorted(topic.values(), key=lambda value: value["n"])] == lines


def rename_writer(path, writer):
    """Replaces `created_by` in the footer, where a string follows one byte with its length."""
    old, new = (bytes([len(name)]) + name.encode() for name in (pq.read_metadata(path).created_by, writer))
    content = path.read_bytes().replace(old, new)
    footer_size = int.from_bytes(content[-8:-4], "little") + len(new) - len(old)
    path.write_bytes(content[:-8] + footer_size.to_bytes(4, "little") + b"PAR1")


def test_a_bad_file_or_row_of_a_folder_is_named_before_anything_is_sent(topic, tmp_path):
    add_part(tmp_path / "a", t=[MS])
    add_part(tmp_path / "b", t=[MS, None])
    assert f"row 2 of {tmp_path / 'b'}: 't' is empty" in load(topic, tmp_path, "--time-field", "t", status=1)
    (tmp_path / "c").write_text("notes")
    assert f"{tmp_path / 'c'}: it is not a Parquet file" in load(topic, tmp_path, status=1)
    assert topic.values() == []


def test_a_single_part_names_only_the_fields_that_it_lacks(topic, tmp_path):
    add_part(part := tmp_path / "site=north/n=1/a", n=[1])
    assert f"lack 'site' from the names of the file's folders; for that, load {tmp_path}\n" in load(topic, part)
    assert "lack 'site' from" in load(topic, tmp_path / "site=north")


def test_decimals_are_numbers_with_a_note_or_text_at_any_depth(topic, file):
    add_part(file, prices=[[Decimal("12.50"), None]])
    assert "--text-field prices keeps them exact" in load(topic, file, "--once", "a")
    add_part(file, prices=[[Decimal("12.50"), None]] * 2)
    assert "exact" not in load(topic, file, "--once", "a", "--text-field", "Prices")
    assert topic.values() == [{"prices": [12.5, None]}, {"prices": ["12.50", None]}]


@pytest.mark.parametrize(("cell", "kind"), [("42::variant", "VARIANT"), ("time '24:00:00'", "time64")])
def test_a_column_that_cannot_be_read_is_named_and_not_called_damaged(topic, file, cell, kind):
    with duckdb.connect() as connection:
        connection.sql(f"select 1 as n, {cell} as odd").write_parquet(str(file))
        said = load(topic, file, "--once", "a", status=1)
        assert "the column 'odd'" in said
        assert f"the type {kind}" in said
        assert "damaged" not in said
        connection.sql(f"select {cell}::json as odd").write_parquet(str(file))
    load(topic, file, "--once", "a")
    assert topic.values() in ([{"odd": 42}], [{"odd": "24:00:00"}])


VALUES = [
    b'{"n":20,"door":{"open":[1.50]},"s":"[1]","_raw":"x"}',
    b'{"n":20.5,"door":null}',
    b'{"n":"ERR"}',
    b"\xff\0",
    b"21.5\0",
    msgspec.msgpack.encode({"n": 1, "s": "[2]", "blob": b"\xff", "gap": float("nan")}),
]


@pytest.fixture
def copy_by(topic, file):
    """Loads a query's result, and returns the records."""
    source = Topic(topic.admin)
    with zbroker.Producer(topic.admin.address) as producer:
        for value in VALUES:
            headers = [("unit", b"C"), ("zbroker-once", b"a:1")]
            producer.send(source.name, value, b"\xfe", timestamp=MS, headers=headers)

    def copy_by(sql):
        CommandLine()(
            "query", sql.format(t=f'"{source.name}"'), "--parquet", str(file), "--servers", topic.admin.address
        )
        assert load(topic, file) == ""
        return topic.records()

    return copy_by


def test_all_columns_of_a_query_give_the_records_again(copy_by):
    records = copy_by("select * from {t} order by _arrival, _offset")
    assert [record.value for record in records] == VALUES
    assert {(one.key, one.timestamp, tuple(one.headers)) for one in records} == {(b"\xfe", MS, (("unit", b"C"),))}


@pytest.mark.parametrize(
    ("columns", "changed"),
    [
        ("* exclude (s) replace (n + 1 as n), 7 as m", {"n": 21, "m": 7}),
        ("* exclude (s) replace (n::varchar as n)", {"n": "20"}),
        ("* exclude (_raw, _offset, s)", {}),
    ],
)
def test_a_querys_changes_count(copy_by, columns, changed):
    (record,) = copy_by(f"select {columns} from {{t}} where _offset = 0")
    assert json.loads(record.value) == {"n": 20, "door": {"open": [1.5]}, "_raw": "x"} | changed


@pytest.mark.parametrize(
    ("sql", "value"),
    [
        ("* from {t} where _number > 1", VALUES[4]),
        ("*, 2 * _number as m from {t} where _offset = 4", b'{"_value":21.5,"m":43.0}'),
        ("* from {t} a, {t} b where a._offset = 4 and b._offset = 4", b'{"_value":21.5,"_value_1":21.5}'),
        (
            "* exclude (s) replace (2 as n), 7 as m from {t} where _offset = 5",
            msgspec.msgpack.encode({"n": 2, "blob": b"\xff", "gap": float("nan"), "m": 7}),
        ),
    ],
    ids=["filtered", "added", "joined", "messagepack"],
)
def test_a_querys_changes_count_beside_a_whole_value(copy_by, sql, value):
    assert [record.value for record in copy_by(f"select {sql}")] == [value]


@pytest.mark.parametrize(
    ("sql", "names", "rows"),
    [
        ('select n as "it\'s ""ü"" \\x" from {t}', ['it\'s "ü" \\x'], 6),
        ("select n, n from {t} where false", ["n", "n_1"], 0),
        ("show tables", ["name"], None),
    ],
)
def test_any_result_is_written_under_any_name(topic, tmp_path, sql, names, rows):
    path = tmp_path / "it's ü {a} [1]*.csv.gz"
    with zbroker.Producer(topic.admin.address) as producer:
        producer.send_many(topic.name, VALUES)
    sql = sql.format(t=f'"{topic.name}"')
    CommandLine()("query", sql, "--parquet", str(path), "--servers", topic.admin.address)
    with path.open("rb") as file:
        written = pq.read_table(file)
    assert (written.column_names, len(written)) == (names, len(written) if rows is None else rows)


def test_a_tombstones_row_gets_a_note_also_with_an_added_column(topic, file):
    add_part(file, _tombstone=[True], _raw_key=[b"k"], m=[7])
    assert "tombstones become objects" in load(topic, file)


def test_a_join_has_the_fields_of_both_sides(copy_by):
    (record,) = copy_by("select * from {t} a, {t} b where a._offset = 1 and b._offset = 1")
    assert json.loads(record.value) == {"n": 20.5, "door": None, "n_1": 20.5}
