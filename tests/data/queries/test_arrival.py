"""The time of arrival, for consumers and queries and in archives."""

from __future__ import annotations

import copy
import json
import pickle

import msgspec
import pyarrow as pa
import pyarrow.parquet as pq
from data.queries.test_row_versions import consume
from support.archives import data_files
from support.bridges import stored

from zbroker import Record
from zbroker.data.archive.columns import Layout
from zbroker.formats.record_format import parse_json
from zbroker.formats.times import now_ms

OLD = 1_700_000_000_000
ARRIVALS = "select epoch_ms(_arrival) from T order by _offset"


def test_a_record_has_its_arrival_and_is_the_same_value_as_before(servers, archive, topic):
    before = now_ms()
    archive.send(b"1", timestamps=[OLD])
    [record] = stored(servers, topic)
    assert before <= record.arrival <= now_ms()
    built = Record(topic, 0, 0, OLD, None, b"1", ())
    assert built.arrival is None
    for view in (lambda one: one, hash, repr):
        assert view(record) == view(built)
    assert (record != built, record != msgspec.structs.replace(built, offset=1)) == (False, True)
    [decoded] = stored(servers, topic, deserializer="json")
    copies = [decoded, pickle.loads(pickle.dumps(record)), copy.copy(record), copy.deepcopy(record)]
    assert [one.arrival for one in copies] == [record.arrival] * 4


def test_consume_writes_the_arrival_on_request_and_produce_ignores_it(servers, archive, topic):
    archive.send(b"1", timestamps=[OLD])
    plain = json.loads(consume(servers, topic, "--until-end", "--json"))
    line = consume(servers, topic, "--until-end", "--json", "--arrival")
    assert "arrival" not in plain
    assert json.loads(line) == plain | {"arrival": stored(servers, topic)[0].arrival}
    assert parse_json(line.encode()).timestamp == OLD


def test_a_query_gets_the_column_by_its_name_and_it_is_null_in_older_files(servers, archive, topic, monkeypatch):
    archive.record(0, 1, timestamps=[OLD])
    columns = archive.query("describe T", archive="")
    assert archive.query(ARRIVALS, archive="") == [(stored(servers, topic)[0].arrival,)]
    extended = Layout.extended
    with monkeypatch.context() as older:
        older.setattr(Layout, "extended", lambda self, types, raw=False, **_: extended(self, types, raw=raw))
        archive.catch_up()
    archive.record(1, 2, timestamps=[OLD])
    archive.catch_up()
    archive.record(2, 3, timestamps=[OLD])
    _, archived, live = (record.arrival for record in stored(servers, topic))
    assert archive.query(ARRIVALS) == [(None,), (archived,), (live,)]
    assert pq.read_table(archive.folder)["_arrival"].cast(pa.int64()).to_pylist() == [None, archived]
    assert archive.query("describe T") == columns
    assert [name for name, *_ in columns if "arrival" in name] == []


def test_a_field_with_the_columns_name_keeps_its_column(servers, archive, topic):
    archive.send({"_arrival": "gate 4"})
    sql = "select _arrival, epoch_ms(__arrival) from T"
    wanted = [("gate 4", stored(servers, topic)[0].arrival)]
    assert archive.query(sql, archive="") == wanted
    archive.catch_up()
    assert archive.query(sql) == wanted
    assert pq.read_table(data_files(archive.folder)[0])["_arrival"].to_pylist() == ["gate 4"]
