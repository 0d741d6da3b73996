"""An export's cell does not depend on the records with which it shares a block."""

from __future__ import annotations

import itertools
import random
from contextlib import closing

import pyarrow.parquet as pq
import pytest
from support.tools import library

from zbroker import Record, to_pandas
from zbroker.data.queries import frames
from zbroker.formats import csv_output, parquet_output
from zbroker.formats.record_table import kind_of, kinds_in
from zbroker.formats.table_columns import SEPARATOR

WHOLE = [b"%d" % (sign * (2**bits + step)) for bits in (0, 49, 53, 63, 70) for step in (-1, 0, 1) for sign in (1, -1)]
FRACTIONS = [*b"1.0 1.10 1e99 1e308 2E+308 -1.5e0400 1e-400 NaN -Infinity".split(), b"9" * 400 + b".5e-01"]
OTHERS = [*rb'true false "null" "NaN" "" "=1" "a,\"b" "\u0000" "\ud800" [null] {"x":1}'.split(), b'"\xb0C"']
CELLS = WHOLE + FRACTIONS + OTHERS
DAMAGED = [
    None,
    b"",
    b"21.5\n",
    b"\x81\xa1a\x01",
    b"\0\xff",
    b'{"a":"x\0y"}',
    b'{"a":[1,\0 2]}',
    b'{"a":1}\0',
    b'{"a":',
]


def untidy_records(seed):
    rng = random.Random(seed)
    choices = {name: [*rng.sample(CELLS, rng.randint(1, 2)), b"null"] for name in (b"a", b"b", b"c", b"_key")}
    for offset in range(40):
        names = rng.sample(list(choices), rng.randrange(3))
        value = b"{%b}" % b",".join(b'"%b": %b ' % (name, rng.choice(choices[name])) for name in names)
        value = rng.choice(DAMAGED) if rng.random() < 0.2 else value
        headers = (("zmq.frame", b"%d" % offset),) if rng.random() < 0.1 else ()
        yield Record("t", 0, offset, rng.randrange(200_000), rng.choice([None, b"", b"\xff", b"=k"]), value, headers)


def as_csv(blocks):
    fields = ["a", "b", "c", "value._key", "_value"]
    writer = csv_output.CsvWriter(fields, print, with_topic=True, mark=False, terminal=False)
    return b"".join(map(writer, blocks))


def as_parquet(blocks, path):
    with closing(parquet_output.ParquetWriter(path, (), with_topic=True)) as writer:
        for block in blocks:
            writer(block)
        writer.finish()
    table = pq.ParquetFile(path).read()
    return table.schema, repr(table.to_pydict())  # NaN differs from itself


def test_a_column_has_the_kinds_of_its_cells():
    for cells in itertools.combinations(CELLS, 2):
        assert kinds_in(SEPARATOR.join([*cells, b"null"])) == set(map(kind_of, cells)), cells


@pytest.mark.parametrize("size", [1, 3, 17])
def test_blocks_of_any_size_give_the_same_files(size, tmp_path, monkeypatch):
    for seed in range(30):
        records = list(untidy_records(seed))
        expected = as_csv([records]), as_parquet([records], tmp_path / "whole")
        blocks = [records[at : at + size] for at in range(0, len(records), size)]
        with monkeypatch.context() as patch:
            patch.setattr(csv_output, "CELLS_AT_ONCE", 70)
            patch.setattr(parquet_output, "GROUP_CELLS", 70)
            assert (as_csv(blocks), as_parquet(blocks, tmp_path / "blocks")) == expected, seed


def test_times_up_to_the_ends_of_the_calendar():
    times = {
        -62_135_596_800_001: "-62135596800001",
        -62_135_596_800_000: "0001-01-01T00:00:00.000Z",
        -1: "1969-12-31T23:59:59.999Z",
        61_007: "1970-01-01T00:01:01.007Z",
        253_402_300_799_999: "9999-12-31T23:59:59.999Z",
        253_402_300_800_000: "253402300800000",
        2**63 - 1: "9223372036854775807",
    }
    _, *lines = as_csv([[Record("t", 0, 0, time, None, None, ()) for time in times]]).decode().splitlines()
    assert [line.split(",")[2] for line in lines] == list(times.values())


def test_a_frame_has_the_types_that_pandas_would_choose():
    pd = library("pandas")
    large = [[2**63 - 1, -(2**63)], [2**63, 1], [2**63, -1], [2**64, 1]]
    for cells in [*large, *itertools.product([True, 1, 1.0, float("nan"), "1", None], repeat=2)]:
        frame = to_pandas([Record("t", 0, 0, 0, None, {"a": cell}, ()) for cell in cells])
        pd.testing.assert_series_equal(frame["a"], pd.Series(cells, name="a"), check_exact=True)


def test_a_frame_is_the_same_whether_its_values_are_decoded_together_or_one_by_one(monkeypatch):
    pd = library("pandas")
    odd = [b'{"_key":1,"_value":2}', b' {"a":1,"a":2}\n', b"{}", b"[{}]", '{"a":"from a deserializer"}']
    for value in [*(b'{"a":%b}' % cell for cell in CELLS), *DAMAGED, *odd]:
        records = [Record("t", 0, 0, 0, None, one, ()) for one in (b'{"a":1}', value)]
        together = to_pandas(records)
        with monkeypatch.context() as patch:
            patch.setattr(frames, "decode_objects", lambda *_: None)
            pd.testing.assert_frame_equal(together, to_pandas(records), check_exact=True)
