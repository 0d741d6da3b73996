"""A query reads only the files that it needs, and no byte that has changed."""

from __future__ import annotations

import io
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.archives import change_a_bit, data_files

from zbroker.cli.root import cli
from zbroker.client.periods import ALWAYS, LATEST, Period
from zbroker.data.archive import seal
from zbroker.data.archive.checked_files import CheckedFiles
from zbroker.data.archive.file_writer import write_file
from zbroker.data.archive.folders import TopicFiles, open_store
from zbroker.data.archive.store import ArchiveError
from zbroker.data.queries.expressions import Expressions
from zbroker.data.queries.scope import Scope
from zbroker.data.queries.session import archive_error_in
from zbroker.data.queries.statement import syntax_nodes

MARCH_3 = 1_772_496_000_000
DAY_MS = 86_400_000


def test_every_byte_of_a_file_is_covered(monkeypatch):
    monkeypatch.setattr(seal, "BLOCK_BYTES", 64)
    table = pa.table({"_timestamp": pa.array([7, 5, 9], pa.timestamp("ms", "UTC")), "_offset": [0, 1, 2]})
    file = io.BytesIO()
    write_file(file, table.schema, b"", [table, table])
    data = file.getvalue()
    assert pq.read_table(io.BytesIO(data)).to_pylist() == table.to_pylist() * 2
    reader = seal.SealedReader(pa.BufferReader(data).read_at, len(data))
    assert reader.times == range(5, 10)
    assert all(reader.read(start, 100) == data[start : start + 100] for start in range(len(data)))
    for at in range(len(data)):
        changed = bytearray(data)
        changed[at] ^= 1 << at % 8
        try:
            reader = seal.SealedReader(pa.BufferReader(changed).read_at, len(data))
            reader.read(0, len(data))
        except seal.Damaged:
            continue
        # Only the seal's magic and the footer's length remain, and then the file is checked as one without a seal.
        assert not reader.is_sealed
        assert at in range(data.index(b"zbseal01"), data.index(b"zbseal01") + 8) or at >= len(data) - 8


def test_threads_that_share_a_handle_each_read_their_own_bytes(tmp_path):
    """DuckDB's threads seek and read on one handle without a lock."""
    table = pa.table({"_timestamp": pa.array(range(1000), pa.timestamp("ms", "UTC")), "_offset": range(1000)})
    (tmp_path / "t").mkdir()
    with (tmp_path / "t/f.parquet").open("wb") as file:
        write_file(file, table.schema, b"", [table])
    data = (tmp_path / "t/f.parquet").read_bytes()
    files = CheckedFiles()
    handle = files.open(files.add(TopicFiles(open_store(str(tmp_path)), "t"), "f.parquet"))
    with ThreadPoolExecutor(1) as other:
        handle.seek(4)
        other.submit(handle.seek, 100).result()
        assert handle.read(50) == data[4:54]
        assert other.submit(handle.read, 50).result() == data[100:150]
    assert handle.tell() == 54


@pytest.mark.parametrize("is_sealed", [True, False])
def test_a_changed_bit_fails_the_queries_that_need_it(is_sealed, archive, topic, servers, capsys):
    for day in (0, 10):
        archive.record(0, 1000, timestamps=[MARCH_3 + day * DAY_MS] * 1000)
        archive.catch_up()
    path = data_files(archive.folder)[0]
    if not is_sealed:
        pq.write_table(pq.read_table(path), path, write_page_checksum=True)
    assert archive.query("select sum(n) from T") == [(999_000,)]
    change_a_bit(path, "n")
    # The search for fractions may read the block before the result is fetched.
    with pytest.raises((ArchiveError, duckdb.Error), match=f"{path.name} is damaged"):
        archive.query("select sum(n) from T")
    with pytest.raises(SystemExit, match="1"):
        cli.main(["query", f'select sum(n) from "{topic}"', "--archive", str(archive.root), "--servers", servers])
    assert capsys.readouterr().err.strip().endswith("restore or remove it")
    later = "select sum(n) from T where _timestamp >= '2026-03-13 00:00:00Z'"
    assert archive.query(later) == [(499_500,)]
    with pytest.raises(ArchiveError, match="checksum"):
        archive.query(later, verify=True)


def test_a_changed_name_in_the_footer_does_not_turn_a_column_into_nulls(archive, topic):
    archive.send({"celsius": 1})
    archive.catch_up("--no-raw")
    (path,) = data_files(archive.folder)
    archive.send({"celsius": 2})
    archive.catch_up("--no-raw")
    path.write_bytes(path.read_bytes().replace(b"celsius", b"belsius", 1))
    with pytest.raises((ArchiveError, duckdb.Error), match="footer does not match"):
        archive.query("select sum(celsius) from T")


@pytest.mark.parametrize("zone", ["+14:00", "-12:00"])
def test_leaving_out_files_changes_no_result(zone, archive, topic):
    for times in ([-30], [-14, -15], [35, 36], [2000, 5], [900]):
        archive.record(0, len(times), timestamps=[MARCH_3 + hour * 3_600_000 for hour in times])
        archive.catch_up()
    for where in ("_timestamp::date = '2026-03-03'", "'2026-03-04' < _timestamp", "_timestamp < '2020-01-01'"):
        sql = f"select _offset from T where {where} order by 1"
        assert archive.query(sql, time_zone=zone) == archive.query(sql, time_zone=zone, archive="")
        joined = f"select _offset, range from T, range(2) where {where} order by all"
        assert archive.query(joined, time_zone=zone) == archive.query(joined, time_zone=zone, archive="")


def period(sql):
    with duckdb.connect() as connection:
        connection.execute("set TimeZone = 'UTC'")
        return Scope(syntax_nodes(connection, sql), "t", Expressions(connection), is_fetched_now=True).file_period


def test_only_conditions_that_limit_all_of_a_topics_rows_give_a_period():
    day = "_timestamp::date = '2026-03-03'"
    days = Period(MARCH_3 - 2 * DAY_MS, MARCH_3 + 3 * DAY_MS)
    for sql in (
        f"select avg(v) from t where v > 0 and {day}",
        "from t where _timestamp between date '2026-03-03' and '2026-03-04 00:59:59.999+01'",
        f"from t asof join u using (_timestamp) where {day}",
        f"from u join t x on true where x.{day}",
        f"from u union all from t where {day}",
    ):
        assert period(sql) == days, sql
    assert period("from t where _timestamp >= '2026-03-03'::date - 100") == Period(MARCH_3 - 102 * DAY_MS, LATEST)
    assert period("from t where _timestamp > '2026-03-03 (BC)'").since < 0
    for sql in (
        f"from u asof join t using (_timestamp) where {day}",
        f"from u left join t on true where t.{day}",
        f"from t, u where u.{day}",
        f"from t, u join v using (_timestamp) where {day}",
        f"from t, main.t u where t.{day}",
        f"from u where {day} union all from t",
        "from t, u x(current_date) where t._timestamp > current_date",
        f"from t where v > 0 or {day}",
        f"from t where not {day}",
        f"from t where {day} and v > (select avg(v) from t)",
        f"from t where {day} and v in (from query_table('t'))",
        f"from t x(_timestamp) where {day}",
        f"from (select lag(_timestamp) over () as _timestamp from t) where {day}",
        f"from t where {day} using sample 5",
        "from t where _timestamp::varchar > '2026-03-03'",
    ):
        assert period(sql) == ALWAYS, sql


def test_parameters_and_the_clock_give_a_period():
    with duckdb.connect() as connection:
        connection.execute("set TimeZone = 'UTC'; begin")  # a transaction stops the clock

        def computed(where, parameters=None, *, is_fetched_now=False):
            nodes = syntax_nodes(connection, f"from t where {where}")
            return Scope(nodes, "t", Expressions(connection, parameters), is_fetched_now=is_fetched_now).file_period

        march_3 = computed("_timestamp::date = '2026-03-03'")
        assert computed("v > ? and _timestamp::date = ?", [1, "2026-03-03"]) == march_3
        assert computed("_timestamp::date = $Day::date - $n", {"day": "2026-03-05", "n": 2}) == march_3
        ((day,),) = connection.execute("select current_date - 6").fetchall()
        expected = computed(f"_timestamp::date = '{day}'")
        assert computed("_timestamp::date = ?", [day]) == expected
        for limit in ("current_date - 6", "now() - interval 6 day", "date_trunc('day', today()) - interval '6 days'"):
            assert computed(f"_timestamp::date = {limit}", is_fetched_now=True) == expected
            assert computed(f"_timestamp::date = {limit}") == Period(expected.since, LATEST)
        connection.execute("commit")  # an expression that fails would abort the transaction
        for limit in ("current_date - v", "to_timestamp(random() * 1e9)", "null", "'-infinity'", "?"):
            assert computed(f"_timestamp > {limit}") == ALWAYS


def test_a_replay_checks_the_headers_of_pages(archive, topic, run, servers):
    archive.record(0, 20)
    archive.catch_up()
    (path,) = data_files(archive.folder)
    data = bytearray(path.read_bytes())
    data[5] ^= 1
    path.write_bytes(data)
    status, said = run(f"parquet:{archive.folder}", f"topic:{topic}", "--servers", servers)
    assert status == 1
    assert "does not match its checksum" in said


@pytest.mark.parametrize("method", ["execute", "sql"])
def test_an_archives_error_passes_through_duckdb_in_any_wording(method):
    source = Mock(size=1000, read_at=Mock(side_effect=ArchiveError("in any\nwording")))
    files = CheckedFiles()
    with duckdb.connect() as connection:
        connection.register_filesystem(files)
        with pytest.raises(duckdb.Error) as raised:
            getattr(connection, method)(f"from read_parquet('{files.show('any.parquet', source)}')")
    assert str(archive_error_in(raised.value)) == "in any\nwording"
