"""Other programs read a topic's folder as it is. Its columns and `_misfits` have each value that a query shows."""

from __future__ import annotations

import duckdb
import pytest
from support.tools import library, need

COLUMNS = ["_offset", "_key", "celsius", "Big", "big_2", "late", "serial", "_misfits"]


@pytest.fixture
def expected(archive, topic):
    """Fills three files with fields that appear late and change type. Returns the stored rows."""
    files = [
        [{"celsius": 10, "Big": 1}, {"celsius": 11}],
        [{"celsius": 10.5, "big": "x"}, {"celsius": "n/a", "late": True}],
        [{"celsius": 9, "late": 3, "serial": 2**60 + 1}, {"Big": [1]}],
    ]
    for values in files:
        archive.send(*values, keys=[b"oven", None], headers=[("site", b"hall")])
        archive.catch_up()
    assert archive.query("select celsius, big, late, serial from T order by _offset") == [
        ("10", "1", None, None),
        ("11", None, None, None),
        ("10.5", "x", None, None),
        ("n/a", None, "true", None),
        ("9", None, "3", 2**60 + 1),
        (None, "[1]", None, None),
    ]
    return [
        (0, "oven", 10, 1, None, None, None, None),
        (1, None, 11, None, None, None, None, None),
        (2, "oven", 10.5, None, "x", None, None, None),
        (3, None, None, None, None, True, None, '{"celsius":"n/a"}'),
        (4, "oven", 9, None, None, None, 2**60 + 1, '{"late":3}'),
        (5, None, None, None, None, None, None, '{"Big":[1]}'),
    ]


def test_duckdb(archive, expected):
    source = f"read_parquet('{archive.folder}/*.parquet', union_by_name = true)"
    with duckdb.connect() as connection:
        assert connection.sql(f"select {', '.join(COLUMNS)} from {source} order by _offset").fetchall() == expected


def test_pandas(archive, expected):
    pandas = library("pandas")
    frame = pandas.read_parquet(archive.folder, dtype_backend="pyarrow").sort_values("_offset")[COLUMNS]
    rows = [tuple(None if cell is pandas.NA else cell for cell in row) for row in frame.itertuples(index=False)]
    assert rows == expected
    assert pandas.read_parquet(archive.folder)["celsius"].max() == 11


def test_polars(archive, expected):
    frame = library("polars").scan_parquet(archive.folder, missing_columns="insert").collect()
    assert frame.sort("_offset").select(COLUMNS).rows() == expected


@pytest.mark.soak
@pytest.mark.timeout(1200)
@pytest.mark.filterwarnings("ignore")
def test_spark(archive, expected, tmp_path, monkeypatch):
    need("java")
    library("pyspark")
    from pyspark.sql import SparkSession

    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("SPARK_LOCAL_IP", "127.0.0.1")
    builder = SparkSession.builder.master("local[1]").config("spark.ui.enabled", "false")
    with builder.config("spark.driver.host", "127.0.0.1").getOrCreate() as spark:
        frame = spark.read.option("mergeSchema", "true").parquet(str(archive.folder)).orderBy("_offset")
        assert [tuple(row) for row in frame.select(COLUMNS).collect()] == expected
        assert frame.first()["_headers"][0]["name"] == "site"
        times = [row[0] for row in frame.selectExpr("unix_millis(_timestamp)").collect()]
        assert times == [time for (time,) in archive.query("select epoch_ms(_timestamp) from T order by _offset")]
