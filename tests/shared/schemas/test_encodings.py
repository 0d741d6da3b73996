"""The byte `5` is 5 in JSON and 53 in MessagePack. No client silently disagrees with the schema about it."""

from __future__ import annotations

import subprocess
import sys

import pytest
from support.bridges import values
from support.patience import PATIENCE

from zbroker import Consumer, Producer, QueueWorker
from zbroker.client.admin import schema_operations
from zbroker.client.serializers import make_serializer
from zbroker.errors import SerializationError
from zbroker.streams import App
from zbroker.testing.nodes import wait_for

pytestmark = pytest.mark.processes

NUMBER = {"type": "number"}


def send(servers, topic, sent, **options):
    with Producer(servers, **options) as producer:
        producer.send_many(topic, sent).result(PATIENCE)


@pytest.mark.parametrize(("encoding", "other", "number"), [("msgpack", "json", 53), ("json", "msgpack", 5)])
def test_a_consumer_needs_the_schemas_encoding(admin, servers, plain, encoding, other, number):
    admin.set_schema(plain, NUMBER, encoding=encoding)
    send(servers, plain, [b"5"])
    with Consumer(servers, plain, start="earliest", until_end=True, deserializer=other) as consumer:
        with pytest.raises(SerializationError, match=f'deserializer="{encoding}"'):
            list(consumer)
        consumer.skip_damaged()
        assert list(consumer) == []
    with Consumer(servers, plain, start="earliest", until_end=True, deserializer=encoding) as consumer:
        assert [record.value for record in consumer] == [number]


@pytest.mark.parametrize(("deserializer", "expected"), [("json", []), ("msgpack", [53])])
def test_a_worker_rejects_what_it_would_misread(admin, servers, plain, deserializer, expected):
    admin.set_schema(plain, NUMBER, encoding="msgpack")
    send(servers, plain, [b"5"])
    found = []
    with QueueWorker(servers, plain, queue=plain, deserializer=deserializer) as worker:
        worker.run(lambda job: found.append(job.value), until_empty=True)
    assert found == expected
    assert admin.describe_queue(plain).dead == 1 - len(expected)


def test_a_producer_warns_of_another_encoding(admin, servers, plain, caplog):
    admin.set_schema(plain, NUMBER, encoding="msgpack")
    send(servers, plain, [5], serializer="msgpack")
    send(servers, plain, [5], serializer="json")
    wait_for(lambda: 'has serializer="json"' in caplog.text, PATIENCE, "the warning")
    assert caplog.text.count("has serializer=") == 1


@pytest.mark.slow
def test_produce_warns_that_lines_are_read_as_messagepack(admin, servers, plain):
    admin.set_schema(plain, NUMBER, encoding="msgpack")
    command = [sys.executable, "-m", "zbroker", "produce", plain, "--servers", servers]
    assert b"5 means 53" in subprocess.run(command, input=b"5\n", capture_output=True, check=True).stderr
    assert not subprocess.run([*command, "--json"], input=b'{"value": 5}', capture_output=True, check=True).stderr
    assert values(servers, plain) == [b"5", b"\x05"]


def test_an_app_sets_aside_what_it_would_misread_or_miswrite(admin, servers, plain):
    for name in ("right", "wrong", "unread", "unwritten"):
        admin.create_topic(name)
    for name in (plain, "wrong"):
        admin.set_schema(name, NUMBER, encoding="msgpack")
    send(servers, plain, [53, 10, 32, 5], serializer="msgpack")
    app = App("encodings", servers=servers)
    app.stream(plain).to("wrong", name="reads", on_error="unread")
    numbers = app.stream(plain, deserializer="msgpack")
    numbers.to("wrong", name="writes", on_error="unwritten")
    numbers.to("right")
    app.run(until_end=True)
    assert values(servers, "right") == [b"53", b"10", b"32", b"5"]
    assert values(servers, "wrong") == []
    assert values(servers, "unread") == values(servers, "unwritten") == [b"5", b"\n", b" ", b"\x05"]


def test_a_schema_that_changes_stored_digits_causes_a_warning(admin, servers, plain, monkeypatch):
    warnings = []
    monkeypatch.setattr(schema_operations.log, "warning", lambda text, *parts: warnings.append(text % parts))
    admin.set_schema(plain, NUMBER, encoding="msgpack")
    admin.remove_schema(plain)
    send(servers, plain, [b"5"])
    admin.set_schema(plain, NUMBER)
    admin.set_schema(plain, {"type": "object"}, encoding="msgpack", force=True)
    assert warnings == []
    admin.set_schema(plain, NUMBER, encoding="msgpack", force=True)
    admin.set_schema(plain, {"type": "integer"}, encoding="msgpack")
    admin.remove_schema(plain)
    was_set, was_removed = warnings
    assert "now read as 48 to 57" in was_set
    assert "now read as 0 to 9" in was_removed


def test_a_time_in_a_structured_array_stays_a_time():
    numpy = pytest.importorskip("numpy")
    rows = numpy.array([("2026-01-01", 1), ("NaT", 2)], [("time", "M8[ns]"), ("count", "i4")])
    serialize = make_serializer("json", "value")
    assert serialize(rows) == b'[["2026-01-01T00:00:00",1],[null,2]]'
    assert serialize(rows[0]) == b'["2026-01-01T00:00:00",1]'
