"""The same records go into one topic as JSON and into another as Protobuf, and every reader gives the same fields."""

import contextlib
import csv
import http.client
import io
import json
import re
import sqlite3
import sys
from dataclasses import dataclass
from datetime import UTC, datetime
from operator import itemgetter
from pathlib import Path
from typing import Any
from urllib.parse import urlencode

import msgspec
import pyarrow.parquet as pq
import pytest
from operations.console.visitors import Visitor
from records.commands import Command
from support.bridges import stored
from support.patience import PATIENCE
from support.protobuf import descriptor_set, encoded
from support.tools import missing

import zbroker
from zbroker import Admin, Consumer, Producer, Record
from zbroker.errors import AppFailed
from zbroker.operations.notify.messages import as_readable
from zbroker.shared.schemas.protobuf import decoder_of
from zbroker.streams import App
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

KILNS = descriptor_set("""
    name: "kiln.proto" package: "plant" syntax: "proto3" dependency: "google/protobuf/timestamp.proto"
    enum_type { name: "State" value { name: "OFF" number: 0 } value { name: "HEATING" number: 1 } }
    message_type { name: "Door" field { name: "open" number: 1 type: TYPE_BOOL } }
    message_type {
        name: "Kiln"
        field { name: "celsius" number: 1 type: TYPE_DOUBLE }
        field { name: "pulses" number: 2 type: TYPE_INT64 }
        field { name: "state" number: 3 type: TYPE_ENUM type_name: ".plant.State" }
        field { name: "at" number: 4 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        field { name: "door" number: 5 type: TYPE_MESSAGE type_name: ".plant.Door" }
        field { name: "zones" number: 6 type: TYPE_INT32 label: LABEL_REPEATED }
        field { name: "shelf" number: 7 type: TYPE_INT32 }
        field { name: "tags" number: 8 type: TYPE_MESSAGE type_name: ".plant.Kiln.TagsEntry" label: LABEL_REPEATED }
        field { name: "batch" number: 16 type: TYPE_INT32 }
        nested_type {
            name: "TagsEntry" options { map_entry: true }
            field { name: "key" number: 1 type: TYPE_STRING } field { name: "value" number: 2 type: TYPE_STRING }
        }
    }
""")
JSON_SCHEMA = {
    "type": "object",
    "properties": {
        "celsius": {"type": "number"},
        "pulses": {"type": "integer"},
        "state": {"type": "string"},
        "at": {"type": "string", "format": "date-time"},
        "door": {"type": "object", "properties": {"open": {"type": "boolean"}}},
        "zones": {"type": "array"},
        "shelf": {"type": "integer"},
        "tags": {"type": "object"},
        "batch": {"type": "integer"},
    },
}
LONG = 2**62 + 1
AT = datetime(2026, 3, 3, 8, 0, 0, 250_000, UTC)
ZEROS = {"celsius": 0.0, "pulses": 0, "state": "OFF", "zones": [], "shelf": 0, "tags": {}, "batch": 0}
FULL = {
    "celsius": 21.5, "pulses": LONG, "state": "HEATING", "at": "2026-03-03T08:00:00.250Z", "door": {"open": False},
    "zones": [1, 0], "shelf": 0, "tags": {"line": "Süd"}, "batch": 0,
}  # fmt: skip


def kiln(text):
    return encoded(KILNS, "plant.Kiln", text)


READINGS = {
    "full": (
        FULL,
        kiln(f"""
            celsius: 21.5 pulses: {LONG} state: HEATING at {{ seconds: {int(AT.timestamp())} nanos: 250000000 }}
            door {{}} zones: [1, 0] tags {{ key: "line" value: "Süd" }}
        """),
    ),
    "zeros": (ZEROS, b""),
    "like JSON": (ZEROS | {"shelf": 49}, b"81"),
    "like MessagePack": (ZEROS | {"batch": 3}, b"\x80\x01\x03"),
    "newer": (ZEROS | {"celsius": -4.5}, kiln("celsius: -4.5") + b"\xa0\x06\x07"),
    "from before the schema": (ZEROS | {"pulses": 7}, None),
}
FIELDS = [fields for fields, _ in READINGS.values()]
CUT_OFF = READINGS["full"][1][:5]
CAUSE = "the value is no Protobuf message plant.Kiln"


@dataclass
class Plant:
    servers: str
    admin: Admin
    web: WebProcess
    visitor: Visitor
    folder: Path

    def add_topic(self, name, values, **settings):
        """Creates a topic with the Protobuf schema, and a record for each key."""
        self.admin.create_topic(name, partitions=1, **settings)
        self.set_schema(name)
        self.send(name, values)

    def set_schema(self, topic):
        self.admin.set_schema(topic, KILNS, encoding="protobuf", message="plant.Kiln", force=True)

    def send(self, topic, values):
        with Producer(self.servers) as producer:
            for key, value in values.items():
                producer.send(topic, value, key=key)

    def start(self, *words, data=b""):
        return Command(self.folder, [*words, "--servers", self.servers], data)

    def run(self, *words, status=0, data=b""):
        command = self.start(*words, data=data)
        assert command.wait() == status, command.said
        return command

    def consume(self, topic, *options):
        return self.run("consume", topic, "--from=earliest", "--until-end", *options)

    def bridge(self, topic, sink, *options, status=0):
        words = ["bridge", f"topic:{topic}", sink, "--group", f"{topic}-{sink[:3]}", "--from=earliest", "--until-end"]
        return self.run(*words, *options, status=status)

    def ask(self, path, body=None, **parameters):
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", self.web.port, PATIENCE)) as connection:
            connection.request("GET" if body is None else "POST", f"{path}?{urlencode(parameters)}", body)
            return connection.getresponse().read()

    def page(self, topic, **parameters):
        return json.loads(self.ask(f"/topics/{topic}/records", **{"from": "earliest"}, **parameters))


@pytest.fixture(scope="module")
def plant(tmp_path_factory):
    folder = tmp_path_factory.mktemp("servers")
    with (
        running_node(folder / "node", topics={"fsync": "never"}) as node,
        Admin(node.servers, PATIENCE) as admin,
        WebProcess(folder, node.servers, "--timeout", PATIENCE) as web,
        ConsoleProcess(folder, node.servers, "--timeout", str(PATIENCE)) as console,
    ):
        plant = Plant(node.servers, admin, web, Visitor(console).sign_in(), folder)
        as_json = {key: msgspec.json.encode(fields) for key, (fields, _) in READINGS.items()}
        admin.create_topic("json", partitions=1)
        admin.set_schema("json", JSON_SCHEMA)
        plant.send("json", as_json)
        plant.add_topic("proto", {key: as_json[key] if data is None else data for key, (_, data) in READINGS.items()})
        plant.add_topic("misfits", {"good": READINGS["full"][1], "cut": CUT_OFF, "blank": b"\n"})
        yield plant


# Each reader returns the fields of all records ---


def from_cells(rows):
    """Returns the fields in a table's rows, of which some are text."""

    def field(name, cell):
        if name == "at":
            is_same = datetime.fromisoformat(str(cell)).replace(tzinfo=UTC) == AT
            return FULL["at"] if is_same else cell
        return json.loads(cell) if isinstance(cell, str) and name not in ("state", "_value") else cell

    own = re.compile("_(?!value|misfits)")
    return [
        {name: field(name, cell) for name, cell in row.items() if cell not in (None, "") and not own.match(name)}
        for row in rows
    ]


def from_csv(data):
    return from_cells(csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline="")))


def consume_decoded(plant, topic):
    return list(map(json.loads, plant.consume(topic, "--decode").output.splitlines()))


def consume_last_as_json(plant, topic):
    output = plant.run("consume", topic, "--last=9", "--until-end", "--decode", "--json").output
    return [json.loads(json.loads(line)["value"]) for line in output.splitlines()]


def consume_as_csv(plant, topic):
    return from_csv(plant.consume(topic, "--csv").output)


def consume_as_parquet(plant, topic):
    plant.consume(topic, "--parquet", file := plant.folder / f"{topic}.parquet")
    return from_cells(pq.read_table(file).to_pylist())


def data_frame(plant, topic):
    try:
        import pandas
    except ImportError:
        missing("to_pandas needs pandas")
    with Consumer(plant.servers, topic, start="earliest", until_end=True) as consumer:
        frame = zbroker.to_pandas(consumer)
    return from_cells(frame.astype(object).where(pandas.notna(frame), None).to_dict("records"))


def console_rows(plant, topic):
    rows = []
    for row in reversed(plant.visitor.page(topic)["rows"]):
        rows.append({})
        for name, kind, text, _ in row["cells"]:
            outer, _, inner = name.partition(".")
            value = text if kind == "text" else json.loads(text)
            rows[-1][outer] = {inner: value} if inner else value
    return rows


def console_details(plant, topic):
    details = [plant.visitor.get("record", name=topic, partition=0, offset=at).json for at in range(len(READINGS))]
    return [json.loads(detail["value"][0]["text"]) for detail in details]


def http_page(plant, topic):
    return [record["value"] for record in plant.page(topic)["records"]]


def http_csv(plant, topic):
    return from_csv(plant.ask(f"/topics/{topic}/records", format="csv", **{"from": "earliest"}))


def live_query(plant, topic):
    result = zbroker.query(f'select * from "{topic}" order by _offset', servers=plant.servers, archive="")
    return from_cells(result.to_arrow_reader().read_all().to_pylist())


def archive_without_cluster(plant, topic):
    plant.bridge(topic, f"parquet:{plant.folder / 'archive'}")
    rows = pq.read_table(plant.folder / "archive" / topic).to_pylist()
    assert [row["_raw"] for row in rows] == [record.value for record in stored(plant.servers, topic)]
    return from_cells(rows)


def sql_sink(plant, topic, *options):
    file = plant.folder / f"{topic}.db"
    plant.bridge(topic, f"sql:sqlite:///{file}", "--table", "kilns", *options)
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.row_factory = sqlite3.Row
        return from_cells(map(dict, database.execute("select * from kilns order by _offset")))


def results_of(plant, app, stream):
    results = plant.admin.create_topic(f"{app.name}-results", partitions=1).name
    stream.to(results)
    app.run(plant.servers, until_end=True)
    return [json.loads(record.value) for record in sorted(stored(plant.servers, results), key=lambda one: one.key)]


def in_order_of_readings(results):
    by_key = dict(zip(sorted(READINGS), results, strict=True))
    return [by_key[key] for key in READINGS]


def stream_app(plant, topic):
    app = App(f"copy-{topic}", tasks=1)
    return in_order_of_readings(results_of(plant, app, app.stream(topic)))


def table_join(plant, topic):
    app = App(f"join-{topic}", tasks=2)
    pairs = results_of(plant, app, app.stream(topic).join(app.table(topic)).map(lambda pair: [pair.left, pair.right]))
    assert [left for left, _ in pairs] == [right for _, right in pairs]
    return in_order_of_readings([left for left, _ in pairs])


def behind_a_repartition(plant, topic):
    app = App(f"rekey-{topic}", tasks=2)
    pairs = app.stream(topic).key(lambda _fields: "full").join(app.table(topic))
    return results_of(plant, app, pairs.map(lambda pair: pair.left))


def notification(plant, topic):
    schema = plant.admin.describe_topic(topic).schema
    return [json.loads(as_readable(record, schema).value) for record in stored(plant.servers, topic)]


READERS = (
    consume_decoded, consume_last_as_json, consume_as_csv, consume_as_parquet, data_frame, console_rows,
    console_details, http_page, http_csv, live_query, archive_without_cluster, sql_sink, stream_app,
    table_join, behind_a_repartition, notification,
)  # fmt: skip


@pytest.mark.parametrize("reader", READERS)
def test_a_reader_gives_the_same_fields_for_json_and_protobuf(plant, reader):
    assert reader(plant, "proto") == reader(plant, "json") == FIELDS


@pytest.mark.parametrize("topic", ["json", "proto"])
def test_filters_and_plots_see_the_same_fields(plant, topic):
    wanted = {
        "celsius = 0 and pulses = 0": ["zeros", "like JSON", "like MessagePack"],
        f"pulses = {LONG} and state = 'HEATING' and door.open = false and tags.line = 'Süd'": ["full"],
        f"pulses = {LONG - 1}": [],
        "at > '2026-03-03T08:00:00Z'": ["full"],
    }
    for where, keys in wanted.items():
        assert [record["key"] for record in plant.page(topic, filter=where)["records"]] == keys
        assert [row["key"]["text"] for row in plant.visitor.page(topic, where=where)["rows"]] == keys[::-1]
    assert [row["key"]["text"] for row in plant.visitor.page(topic, contains="HEATING")["rows"]] == ["full"]
    with plant.visitor.stream("topic", name=topic, plot="true", field="celsius", by="none", period="all") as events:
        plot = events.next("plot", itemgetter("done"))
    assert plot["counts"]["plotted"] == len(FIELDS)
    assert [line["mean"] for line in plot["lines"]] == pytest.approx([17 / len(FIELDS)])


class Kiln(msgspec.Struct):
    pulses: int
    state: str
    at: datetime | None = None


def test_a_typed_app_gets_a_timestamp_as_a_time(plant):
    app = App("typed", tasks=1)
    heating = app.stream("proto", Kiln).filter(lambda one: one.state == "HEATING")
    assert results_of(plant, app, heating.map(lambda one: [one.at == AT, one.pulses])) == [[True, LONG]]


def test_an_apps_own_deserializer_gets_the_stored_bytes(plant):
    app = App("own", tasks=1)
    sizes = results_of(plant, app, app.stream("misfits", Any, deserializer=len))
    assert sizes == [1, len(CUT_OFF), len(READINGS["full"][1])]


def test_an_archives_first_small_integers_leave_room_for_large_ones(plant):
    plant.add_topic("counter", {"a": kiln("pulses: 1")})
    archive_without_cluster(plant, "counter")
    plant.send("counter", {"a": kiln(f"pulses: {LONG}")})
    assert [row["pulses"] for row in archive_without_cluster(plant, "counter")] == [1, LONG]
    plant.admin.create_topic("replayed", partitions=1)
    replay = plant.run("bridge", f"parquet:{plant.folder / 'archive' / 'counter'}", "topic:replayed")
    assert "gives them no fields" in replay.said


def test_a_posted_page_stores_the_same_bytes_and_other_json_is_refused(plant):
    plant.add_topic("posted", {})
    plant.ask("/topics/posted/records", json.dumps(plant.page("proto", limit=5)))
    assert b"plant.Kiln" in plant.ask("/topics/posted/records", b'{"value": {"celsius": 1}}')
    assert "plant.Kiln" in plant.run("produce", "posted", "--csv", data=b"celsius,shelf\n1,2\n", status=1).said
    assert [record.value for record in stored(plant.servers, "posted")] == [data for _, data in READINGS.values()][:5]


def test_a_tables_value_over_http(plant):
    plant.add_topic("latest", {"json": b"81", "zeros": b""}, cleanup="compact")
    values = [json.loads(plant.ask(f"/tables/latest/{key}"))["value"] for key in ("zeros", "json")]
    assert values == [ZEROS, ZEROS | {"shelf": 49}]


def test_consume_follows_a_schema_that_is_set_while_it_runs(plant):
    plant.admin.create_topic("later", partitions=1)
    command = plant.start("consume", "later", "--from=earliest", "--decode")

    def shows_fields():
        plant.send("later", {"a": b"81"})
        return b'"shelf":49' in command.output

    try:
        plant.send("later", {"a": b"81"})
        wait_for(lambda: command.output == b"81\n", PATIENCE)
        plant.set_schema("later")
        wait_for(shows_fields, PATIENCE)
    finally:
        command.process.terminate()
        command.wait()


# Misfits ---


def test_a_misfit_is_shown_as_it_is_stored(plant):
    command = plant.consume("misfits", "--decode")
    assert command.output.endswith(b"}\n%b\n\n\n" % CUT_OFF)
    assert re.findall(rf"offset (\d): {CAUSE}", command.said) == ["1"]
    assert [record.get("value") for record in plant.page("misfits")["records"]] == [FULL, CUT_OFF.decode(), "\n"]
    assert [bool(row["cells"]) for row in plant.visitor.page("misfits")["rows"]] == [False, False, True]
    rows = zbroker.query("from misfits select pulses, _raw", servers=plant.servers, archive="").fetchall()
    assert rows[1:] == [(None, CUT_OFF), (None, b"\n")]


def test_the_sql_sink_stops_at_a_misfit_or_sets_it_aside(plant):
    sink = f"sql:sqlite:///{plant.folder / 'misfits.db'}"
    assert CAUSE in plant.bridge("misfits", sink, "--table", "kilns", status=1).said
    plant.admin.create_topic("sql-errors", partitions=1)
    assert sql_sink(plant, "misfits", "--errors-to", "sql-errors") == [FULL]
    assert [record.value for record in stored(plant.servers, "sql-errors")] == [CUT_OFF, b"\n"]


def test_readers_go_on_behind_a_value_that_would_become_too_large(plant):
    empty_tags = b"\x42\0" * 500_000
    plant.add_topic("swollen", {"first": b"", "faulty": empty_tags, "last": READINGS["full"][1]})
    assert "offset 1: the value would take more than" in plant.consume("swollen", "--decode").said
    for reader in (consume_as_parquet, data_frame, live_query, archive_without_cluster):
        assert [row.get("state") for row in reader(plant, "swollen")] == ["OFF", None, "HEATING"]
    errors = plant.admin.create_topic("swollen-errors", partitions=1).name
    assert sql_sink(plant, "swollen", "--errors-to", errors) == [ZEROS, FULL]
    app = App("swollen", on_error=errors, tasks=1)
    assert results_of(plant, app, app.stream("swollen")) == [ZEROS, FULL]
    assert [record.value for record in stored(plant.servers, errors)] == [empty_tags] * 2


def test_an_app_stops_at_a_misfit_or_sets_it_aside(plant):
    app = App("strict", tasks=1)
    with pytest.raises(AppFailed, match=f"offset 1: {CAUSE}"):
        results_of(plant, app, app.stream("misfits"))
    app = App("lenient", on_error=plant.admin.create_topic("app-errors", partitions=1).name, tasks=1)
    assert results_of(plant, app, app.stream("misfits").map(lambda fields: fields["humidity"])) == []
    failed = {record.key: record.value for record in stored(plant.servers, "app-errors")}
    assert failed == {b"good": READINGS["full"][1], b"cut": CUT_OFF, b"blank": b"\n"}


def test_a_missing_extra_stops_an_app_but_no_notification(plant, monkeypatch):
    schema = plant.admin.describe_topic("proto").schema
    monkeypatch.setitem(sys.modules, "google.protobuf.descriptor", None)
    decoder_of.cache_clear()
    app = App("bare", on_error=plant.admin.create_topic("bare-errors", partitions=1).name, tasks=1)
    with pytest.raises(AppFailed, match=r"topic proto cannot be decoded.*extra `protobuf`"):
        results_of(plant, app, app.stream("proto"))
    assert stored(plant.servers, "bare-errors") == []
    shown = as_readable(Record("proto", 0, 0, 0, None, b"81", ()), schema).value
    assert re.fullmatch(rb"\(not decoded: .*extra `protobuf`.*\) 81", shown)
