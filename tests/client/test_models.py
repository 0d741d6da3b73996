"""pydantic's models in the clients, and records as a DataFrame."""

from __future__ import annotations

import dataclasses
from datetime import UTC, datetime
from decimal import Decimal

import msgspec
import pytest
from support.patience import PATIENCE
from support.tools import library

import zbroker
from zbroker import Consumer, InvalidRequest, Producer, QueueWorker, Record, SerializationError
from zbroker.client.serializers import deserializer, make_serializer
from zbroker.streams import App
from zbroker.testing.nodes import running_node

NOON = datetime(2026, 3, 3, 12, tzinfo=UTC)
OWN = ["_key", "_timestamp", "_partition", "_offset"]


@pytest.fixture
def sale():
    pydantic = library("pydantic")
    model = pydantic.create_model("Sale", price=(Decimal, pydantic.Field(alias="unitPrice", gt=0)), at=(datetime, ...))
    return model(unitPrice="2.50", at=NOON)


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        yield node


def record(value, topic="t", key=None):
    return Record(topic, 0, 0, int(NOON.timestamp() * 1000), key, value, ())


@pytest.mark.parametrize("encoding", ["json", "msgpack"])
def test_a_model_is_written_as_it_reads_itself(encoding, sale):
    written = deserializer(encoding)(make_serializer(encoding, "value")({"sales": [sale]}))
    assert written == {"sales": [{"unitPrice": "2.50", "at": "2026-03-03T12:00:00Z"}]}


def test_a_model_that_takes_bytes_is_still_called():
    assert deserializer(library("pydantic").RootModel[bytes])(b"\xff").root == b"\xff"


def test_a_model_passes_a_schema_a_consumer_and_a_queue(node, sale):
    library("pandas")
    model = type(sale)
    node.admin.create_topic("sales", 1)
    node.admin.set_schema("sales", model)
    with Producer(node.servers, serializer="json") as producer:
        producer.send("sales", sale).result(PATIENCE)
        with Consumer(node.servers, "sales", start="earliest", until_end=True, deserializer=model) as consumer:
            assert zbroker.to_pandas(consumer)[["unitPrice", "at"]].values.tolist() == [[Decimal("2.50"), NOON]]
        producer.send("sales", {"unitPrice": "-1", "at": NOON}).result(PATIENCE)
    with Consumer(node.servers, "sales", start=1, deserializer=model) as consumer:
        with pytest.raises(InvalidRequest, match="until_end"):
            zbroker.to_pandas(consumer)
        with pytest.raises(SerializationError, match="greater than 0"):
            consumer.poll(PATIENCE)
    handled = []
    with QueueWorker(node.servers, "sales", queue="books", deserializer=model) as worker:
        worker.run(lambda job: handled.append(job.value), until_empty=True)
    assert handled == [sale]


def test_a_frame_reads_numbers_in_the_schemas_encoding(node):
    library("pandas")
    node.admin.create_topic("levels", 1)
    node.admin.set_schema("levels", {"type": "number"}, encoding="msgpack")
    with Producer(node.servers, serializer="msgpack") as producer:
        producer.send("levels", 53).result(PATIENCE)
    with Consumer(node.servers, "levels", start="earliest", until_end=True) as consumer:
        assert list(zbroker.to_pandas(consumer)["_value"]) == [53]


def test_a_frame_has_a_column_for_each_field():
    library("pandas")
    values = [b'{"celsius": 20.5, "_key": 1, "ns": 1775217600000000001}', b"21.5", None]
    frame = zbroker.to_pandas(record(value, key=b"oven") for value in values)
    assert list(frame.columns) == [*OWN, "celsius", "value._key", "ns", "_value"]
    assert frame.iloc[0].tolist()[:7] == ["oven", NOON, 0, 0, 20.5, 1, 1775217600000000001]
    assert (frame["celsius"].sum(), frame["_value"].sum(), len(frame)) == (20.5, 21.5, 3)
    assert list(zbroker.to_pandas([]).columns) == OWN


def test_a_frame_takes_what_deserializers_return():
    library("pandas")
    values = [{"n": 1}, dataclasses.make_dataclass("A", ["n"])(2), msgspec.defstruct("B", ["n"])(3)]
    frame = zbroker.to_pandas([record(value, topic) for value, topic in zip(values, "abc", strict=True)])
    assert frame[["_topic", "n"]].values.tolist() == [["a", 1], ["b", 2], ["c", 3]]


def test_a_model_is_a_stream_apps_deserializer_too(sale):
    app = App("app")
    app.stream("in", deserializer=type(sale)).map(lambda one: one.price * 2).to("out")
    with app.simulate() as test:
        test.send("in", sale)
        assert [record.value for record in test.read("out")] == ["5.00"]


def test_a_frame_has_the_further_parts_of_messages():
    library("pandas")
    headers = [(("unit", b"C"),), (("zmq.frame", b"\xff"), ("unit", b"C"), ("zmq.frame", b""))]
    records = [Record("t", 0, 0, 0, b"cam", b'{"n": 1}', one) for one in headers]
    assert zbroker.to_pandas(records)["_frames"].tolist() == [None, [b"\xff", b""]]
    assert list(zbroker.to_pandas(records[:1]).columns) == [*OWN, "n"]
    frame = zbroker.to_pandas([Record("t", 0, 0, 0, b"cam", b'{"_frames": 7}', headers[1])])
    assert frame[["_frames", "__frames"]].values.tolist() == [[7, [b"\xff", b""]]]


@pytest.mark.parametrize(
    ("values", "cells"),
    [
        ([b"\xff\xd8", bytes(8), b"\1\0\0\0", b"AAAA", b"1234"], None),
        ([b"on", b"off\0", b"\2ok\3", b"21.5", b"\xff"], ["on", "off\0", "\2ok\3", 21.5, b"\xff"]),
    ],
)
def test_binary_values_stay_bytes_in_a_frame(values, cells):
    library("pandas")
    assert zbroker.to_pandas(map(record, values))["_value"].tolist() == (cells or values)


def test_a_binary_field_of_messagepack_stays_bytes_in_a_frame():
    library("pandas")
    frame = zbroker.to_pandas([record(msgspec.msgpack.encode({"name": "a", "pixels": b"\xff\0"}))])
    assert frame[["name", "pixels"]].values.tolist() == [["a", b"\xff\0"]]
