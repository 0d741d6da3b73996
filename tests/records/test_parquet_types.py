"""The types of times and unsigned numbers in an exported Parquet file."""

import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from support.protobuf import OVEN_SCHEMA, oven

from zbroker import Record
from zbroker.formats import parquet_output

YEAR_1 = -62135596800


@pytest.fixture
def exported(tmp_path):
    def export(values, schema=None):
        file = tmp_path / "t.parquet"
        writer = parquet_output.ParquetWriter(file, (), with_topic=False, schema_of=lambda _: schema)
        writer.declare(schema)
        for offset, value in enumerate(values):
            writer([Record("t", 0, offset, 0, None, value, ())])
        writer.finish()
        writer.close()
        return pq.read_table(file)

    return export


@pytest.mark.parametrize(
    ("values", "unit", "counts"),
    [
        ([], "us", []),
        ([oven(), oven("at { seconds: -1 nanos: 1000 }")], "us", [None, -999_999]),
        ([oven("at {}"), oven("at { nanos: 1001 }")], "ns", [0, 1001]),
        ([oven("at { nanos: 1001 }"), oven(f"at {{ seconds: {YEAR_1} }}")], "us", [1, YEAR_1 * 10**6]),
        ([b'{"at": "1970-01-01T01:00:00.5+01:00"}'], "us", [500_000]),
    ],
)
def test_a_timestamp_is_a_time(exported, values, unit, counts):
    column = exported(values, OVEN_SCHEMA)["at"]
    assert column.type == pa.timestamp(unit, "UTC")
    assert column.cast(pa.int64()).to_pylist() == counts


@pytest.mark.parametrize("older", ["noon", "2026-03-03T06:00:00", "2026-02-30T06:00:00Z", 5])
def test_an_older_value_that_is_no_instant_makes_the_column_text(exported, older):
    column = exported([oven("at {}"), json.dumps({"at": older}).encode()], OVEN_SCHEMA)["at"]
    assert column.to_pylist() == ["1970-01-01T00:00:00Z", str(older)]


@pytest.mark.parametrize(("other", "kind"), [(0, int), (2**64 - 1, int), (2**64, str), (-1, str), (0.5, str)])
def test_a_column_is_unsigned_only_if_all_its_numbers_are(exported, other, kind):
    column = exported([json.dumps({"n": number}).encode() for number in (2**63, other)])["n"]
    assert column.to_pylist() == [kind(2**63), kind(other)]


def test_only_a_column_of_objects_and_lists_is_marked_as_json(exported):
    schema = exported([b'{"a": [1], "b": [1]}', b'{"a": {}, "b": "[1]"}']).schema
    assert [schema.field(name).metadata for name in "ab"] == [{b"zbroker.content": b"json"}, None]
