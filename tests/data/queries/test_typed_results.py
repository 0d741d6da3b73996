"""Nested and mixed fields on their way from a node to a result's reader."""

from __future__ import annotations

import pyarrow.parquet as pq
import pytest
from support.command_line import CommandLine
from support.protobuf import descriptor_set, encoded

import zbroker

ORDERS = descriptor_set("""
    name: "order.proto" syntax: "proto3"
    message_type {
        name: "Item"
        field { name: "qty" number: 1 type: TYPE_INT64 }
        field { name: "price" number: 2 type: TYPE_DOUBLE }
    }
    message_type {
        name: "Order"
        field { name: "items" number: 1 type: TYPE_MESSAGE type_name: ".Item" label: LABEL_REPEATED }
        field { name: "tags" number: 2 type: TYPE_STRING label: LABEL_REPEATED }
        field { name: "postage" number: 3 type: TYPE_MESSAGE type_name: ".Item" }
    }
""")

pytestmark = pytest.mark.usefixtures("topic")


@pytest.mark.parametrize("is_archived", [False, True])
def test_protobufs_messages_and_repeated_fields(is_archived, archive, topic, admin, tmp_path):
    (tmp_path / "order.desc").write_bytes(ORDERS)
    admin.set_schema(topic, tmp_path / "order.desc", encoding="protobuf", message="Order")
    orders = ['items { qty: 2 price: 1.5 } items { price: 9 } tags: "dark-red" postage { price: 4 }', 'tags: "red"']
    archive.send(*(encoded(ORDERS, "Order", order) for order in orders))
    if is_archived:
        archive.catch_up("--no-raw")
    sql = (
        "select list_sum([one.qty * one.price for one in items]), 'red' in tags, postage.price from T order by _offset"
    )
    rows = archive.query(sql, archive=archive.root if is_archived else "")
    assert rows == [(3, False, 4), (None, True, None)]


def test_a_schema_with_several_types_loses_no_value_and_one_type_wins(archive, topic, admin):
    archive.send({"a": 17, "b": 17}, {"a": 17, "b": 17}, {"a": "A-17", "b": "A-17"})
    properties = {"a": {"type": ["integer", "string"]}, "b": {"type": "integer"}}
    admin.set_schema(topic, {"properties": properties}, mode="warn")
    assert archive.query("select count(distinct a), count(distinct b) from T", archive="") == [(2, 1)]


def test_a_mixed_column_is_text_everywhere_but_in_json(archive, topic, servers, tmp_path):
    archive.send({"id": 17}, {"id": 9}, {"id": "A-17"})
    sql = f'select id from "{topic}" group by id order by id'
    texts = ["9", "17", "A-17"]
    assert zbroker.query(sql, servers=servers, archive="").to_arrow_table()["id"].to_pylist() == texts

    def output(*options):
        return CommandLine()("query", sql, "--servers", servers, *options)

    output("--parquet", str(tmp_path / "ids.parquet"))
    assert pq.read_table(tmp_path / "ids.parquet")["id"].to_pylist() == texts
    assert output("--csv").split() == ["id", *texts]
    assert output("--json").split() == ['{"id":9}', '{"id":17}', '{"id":"A-17"}']


def test_a_field_inside_an_object_is_not_taken_for_an_outer_field_of_its_name(archive, caplog):
    archive.send({"Power": 1, "ENERGY": {"Power": 9}}, {"Power": 1}, {"Power": "ON", "ENERGY": {"Power": 100}})
    assert (archive.query("select max(energy.power) from T", archive=""), caplog.text) == ([(100,)], "")


def test_a_period_without_records_is_no_error(archive):
    archive.send({"air": {"c": 9}, "items": [{"qty": 1}]})
    sql = "select max(air.c), sum(item.qty) from T, unnest(items) u(item)"
    assert archive.query(sql, archive="", until="2001-01-01") == [(None, None)]
    assert archive.query(f"{sql} where _timestamp < '2001-01-01'", archive="") == [(None, None)]
