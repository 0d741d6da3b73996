"""The SQL that reads files of columns."""

import duckdb
import pyarrow as pa
import pyarrow.parquet as pq

from zbroker.data.columns.union import read_files


def test_duckdb_plans_with_the_number_of_rows(tmp_path):
    file = tmp_path / "keys.parquet"
    pq.write_table(pa.table({"key": ["oven"] * 54_321}), file)
    with duckdb.connect() as connection:
        source = read_files([str(file)], {"key": pa.string()}, 54_321)
        [(_, plan)] = connection.execute(f"explain from {source}").fetchall()
    assert "~54,321 rows" in plan
