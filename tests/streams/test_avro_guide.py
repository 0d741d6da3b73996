"""The guide to Avro, as written but for a port. A small server answers as a schema registry does."""

import contextlib
import http.server
import importlib.util
import json
import re
import shlex
import struct
import threading

import pytest
from data.bridge.test_docs import ROOT, Reader, session
from docs.pages import examples
from support.bridges import fill, query
from support.tools import missing

from zbroker.streams import App
from zbroker.testing.nodes import running_node

PAGE = "docs/guides/avro.md"
TEXT = (ROOT / PAGE).read_text("utf-8")
FIELDS = [
    {"name": "customer", "type": "string"},
    {"name": "amount", "type": {"type": "bytes", "logicalType": "decimal", "precision": 10, "scale": 2}},
]
SHIPPED = {"name": "shipped", "type": ["null", {"type": "long", "logicalType": "timestamp-millis"}], "default": None}
SCHEMAS = {"/schemas/ids/1": FIELDS, "/schemas/ids/300": [*FIELDS, SHIPPED]}
ORDERS = [
    ("1", b"\0\0\0\0\1" + b"\6Ann" + b"\4\x06\xd6"),
    ("3", b"\0\0\0\0\1" + b"\6Eve" + b"\2\x01"),
    ("2", b"\0\0\0\1\x2c" + b"\6Bob" + b"\4\x03\x20" + b"\2\xd0\x0f"),
    ("3", None),
]
"""Avro's lengths and numbers are doubled. Bob's order has the newer schema, and was shipped at 1,000 ms."""


class Registry(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        if self.server.is_down:
            self.send_error(503)
            return
        self.server.asked.append(self.path)
        self.send_response(200)
        self.end_headers()
        schema = {"type": "record", "name": "Order", "fields": SCHEMAS[self.path]}
        self.wfile.write(json.dumps({"schema": json.dumps(schema)}).encode())

    def log_message(self, *_):
        pass


@pytest.fixture
def registry():
    with http.server.HTTPServer(("127.0.0.1", 0), Registry) as server:
        server.asked, server.is_down = [], False
        threading.Thread(target=server.serve_forever).start()
        yield server
        server.shutdown()


@pytest.mark.keyless("a reader has no key")
def test_avro_records_become_rows_after_an_outage_of_the_registry(registry, tmp_path):
    if importlib.util.find_spec("fastavro") is None:
        missing("fastavro is not installed")
    (program,) = [example.text for example in examples(TEXT) if example.kind == "python"]
    (tmp_path / "orders.py").write_text(program.replace("localhost:8081", f"127.0.0.1:{registry.server_port}"))
    (create_topic, run_app, run_bridge, select), shown = session(PAGE, "orders-json")
    with (
        running_node(tmp_path / "node") as node,
        contextlib.closing(Reader(tmp_path, node.servers, {"8081": registry.server_port}, no_proxy="*")) as reader,
    ):
        node.admin.create_topic("orders")
        keys, values = zip(*ORDERS, strict=True)
        fill(node.servers, "orders", values, keys)
        reader.type(create_topic)
        registry.is_down = True
        with pytest.raises(AssertionError, match="HTTPError at topic orders, partition 0, offset 0") as stopped:
            reader.type(run_app)
        assert "docs/guides" not in str(stopped.value), "this app needs no advice on formats"
        registry.is_down = False
        reader.type(run_app)
        reader.type(run_bridge)
    url = f"sqlite:///{tmp_path}/shop.db"
    assert ["|".join(row) for row in query(url, shlex.split(select)[-1])] == shown.splitlines()
    assert query(url, "select shipped from orders order by _key") == [(None,), ("1970-01-01T00:00:01Z",)]
    assert registry.asked == list(SCHEMAS)


def test_the_deserializers_for_other_formats():
    cases = [(b'\0\0\0\0\7{"celsius": 21.5}', {"celsius": 21.5}), (struct.pack("<f", 21.5), 21.5)]
    for function, (value, expected) in zip(re.findall(r"`(lambda .*)`", TEXT), cases, strict=True):
        app = App("other")
        app.stream("in", deserializer=eval(function, {"json": json, "struct": struct})).to("out")
        with app.simulate() as simulation:
            simulation.send("in", value)
            assert [record.value for record in simulation.read("out")] == [expected]
