"""One table of awkward values goes through every reader, as JSON and as Protobuf.

Each reader gives each value with its type. A reader that can sort gives the values in their true order.
"""

import csv
import io
import json
from datetime import datetime
from decimal import Decimal
from urllib.request import urlopen

import pyarrow.parquet as pq
import pytest
from google.protobuf.json_format import ParseDict
from records.commands import Command
from support.bridges import Postgres, fill, query, stored
from support.patience import PATIENCE
from support.protobuf import descriptor_set, message_class
from support.tools import library

import zbroker
from zbroker import Admin, Consumer
from zbroker.streams import App
from zbroker.testing.nodes import running_node
from zbroker.testing.web import WebProcess

TABLE = {
    "zone": [-1, 0, 9, 10, 74, 100],
    "pulses": [-(2**63), -(2**53) - 1, 0, 2**53, 2**53 + 1, 2**63 - 1],
    "eui": [9, 2**63 - 1, 2**63, 2**63 + 1, 10**19, 2**64 - 1],
    "celsius": [-1e300, 0.0, 5e-324, 0.1 + 0.2, 1.0, 74.0],
    "code": ["", "007", "1.0", "NaN", "null", "süd"],
    "lit": [False, False, False, True, True, True],
    "seen": [
        "0001-01-01T00:00:00Z",
        "1969-12-31T23:59:59.999999Z",
        "2026-03-03T06:00:00Z",  # as text, it would sort behind the next two
        "2026-03-03T06:00:00.250Z",
        "2026-03-03T06:00:00.250001Z",
        "9999-12-30T23:59:59Z",
    ],
    "train": [1, 2, 10, 715, 2**31, 2**32 - 1],
}
"""Each field's values in ascending order. `train` is an extension in Protobuf."""
SENT_ORDER = [3, 0, 5, 2, 4, 1]
ROWS = [*({name: values[at] for name, values in TABLE.items()} for at in SENT_ORDER), {"zone": 1000}]
"""The last row lacks most fields, which tempts a reader to make floats of integers."""

READINGS = descriptor_set("""
    name: "reading.proto" dependency: "google/protobuf/timestamp.proto"
    message_type {
        name: "Reading"
        field { name: "zone" number: 1 type: TYPE_SINT32 }
        field { name: "pulses" number: 2 type: TYPE_INT64 }
        field { name: "eui" number: 3 type: TYPE_FIXED64 }
        field { name: "celsius" number: 4 type: TYPE_DOUBLE }
        field { name: "code" number: 5 type: TYPE_STRING }
        field { name: "lit" number: 6 type: TYPE_BOOL }
        field { name: "seen" number: 7 type: TYPE_MESSAGE type_name: ".google.protobuf.Timestamp" }
        extension_range { start: 1000 end: 2000 }
    }
    extension { name: "train" number: 1001 type: TYPE_UINT32 extendee: ".Reading" }
""")
Reading = message_class(READINGS, "Reading")


def as_protobuf(row):
    fields = {"[train]" if name == "train" else name: value for name, value in row.items()}
    return ParseDict(fields, Reading()).SerializeToString()


def add_topic(servers, topic):
    """Creates a topic with the rows: in Protobuf if its name begins with `proto`, and else in JSON."""
    is_protobuf = topic.startswith("proto")
    with Admin(servers, PATIENCE) as admin:
        admin.create_topic(topic, partitions=1)
        if is_protobuf:
            admin.set_schema(topic, READINGS, encoding="protobuf")
    values = [as_protobuf(row) if is_protobuf else json.dumps(row).encode() for row in ROWS]
    fill(servers, topic, values, [b"device"] * len(ROWS))


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with running_node(tmp_path_factory.mktemp("node"), topics={"fsync": "never"}) as node:
        add_topic(node.servers, "plain")
        add_topic(node.servers, "proto")
        yield node.servers


@pytest.fixture(scope="module")
def web(servers, tmp_path_factory):
    with WebProcess(tmp_path_factory.mktemp("web"), servers, "--timeout", PATIENCE) as process:
        yield f"http://127.0.0.1:{process.port}"


@pytest.fixture(scope="module")
def postgres():
    with Postgres() as server:
        yield server


@pytest.fixture(params=["plain", "proto"])
def topic(request):
    return request.param


@pytest.fixture
def read(servers, tmp_path):
    """Runs a command over a whole topic, and returns its output."""

    def run(*words):
        command = Command(tmp_path, [*words, "--from=earliest", "--until-end", "--servers", servers])
        assert command.wait() == 0, command.said
        assert "warning" not in command.said
        return command.output

    return run


def times(topic):
    """Returns the form of `seen` in a reader that has times. In JSON without a schema, the field is only text."""
    return datetime.fromisoformat if topic.startswith("proto") else str


def typed(cell):
    return type(cell), cell


def check_cells(rows, **forms):
    """Compares values and types. `forms` converts the fields for which the reader has another type than JSON has."""
    rows = list(rows)
    for name in TABLE:
        form = forms.get(name, lambda value: value)
        wanted = [form(row[name]) if name in row else None for row in ROWS]
        assert [typed(row.get(name)) for row in rows] == list(map(typed, wanted)), name


def check_order(offsets_by, seen):
    """Compares the order in which a reader sorts by each field and then by offset, with missing values last."""
    for name in TABLE:
        values = {at: seen(row[name]) if name == "seen" else row[name] for at, row in enumerate(ROWS) if name in row}
        wanted = sorted(values, key=values.get) + [at for at in range(len(ROWS)) if at not in values]
        assert list(offsets_by(name)) == wanted, name


def check_sql(ask, topic, **forms):
    rows = ask(f"select {', '.join(TABLE)} from {topic} order by _offset")
    check_cells((dict(zip(TABLE, row, strict=True)) for row in rows), **{"seen": times(topic)} | forms)
    by_field = f"select _offset from {topic} order by {{}} nulls last, _offset"
    check_order(lambda name: [offset for (offset,) in ask(by_field.format(name))], times(topic))


def check_csv(data):
    rows = list(csv.DictReader(io.StringIO(data.decode("utf-8-sig"), newline="")))
    for row in rows:
        row.update({name: json.loads(row[name] or "null") for name in TABLE.keys() - {"code", "seen"}})
    assert rows[-1].pop("code") == rows[-1].pop("seen") == ""
    check_cells(rows)


def check_query(topic, **source):
    def ask(sql):
        sql = sql.replace("order by code", "order by code::varchar")  # without a schema, "007" sorts as a number
        rows = zbroker.query(sql, time_zone="UTC", **source).to_arrow_reader().read_all().to_pylist()
        return [tuple(row.values()) for row in rows]

    check_sql(ask, topic)


def test_consumer(servers):
    with Consumer(servers, "plain", start="earliest", until_end=True, deserializer="json") as consumer:
        check_cells(record.value for record in consumer)
    with Consumer(servers, "proto", start="earliest", until_end=True, deserializer=Reading.FromString) as consumer:
        assert [record.value.SerializeToString() for record in consumer] == list(map(as_protobuf, ROWS))


def test_consume_as_lines(read, topic):
    check_cells(map(json.loads, read("consume", topic, "--decode").splitlines()))


def test_consume_as_json(read, topic):
    records = map(json.loads, read("consume", topic, "--decode", "--json").splitlines())
    check_cells(json.loads(record["value"]) for record in records)


def test_consume_as_csv(read, topic):
    check_csv(read("consume", topic, "--csv"))


def test_consume_as_parquet(read, topic, tmp_path):
    read("consume", topic, "--parquet", tmp_path / "t.parquet")
    table = pq.read_table(tmp_path / "t.parquet")
    check_cells(table.to_pylist(), seen=times(topic))
    check_order(lambda name: table.sort_by(name)["_offset"].to_pylist(), times(topic))


def test_to_pandas(servers, topic):
    pandas = library("pandas")
    with Consumer(servers, topic, start="earliest", until_end=True) as consumer:
        frame = zbroker.to_pandas(consumer)
    # Beside a missing value, integers are floats as is usual in pandas, unless that would round them.
    check_cells(frame.astype(object).where(pandas.notna(frame), None).to_dict("records"), train=float)
    check_order(lambda name: frame.sort_values(name, kind="stable")["_offset"], str)


def test_live_query(servers, topic):
    check_query(topic, servers=servers, archive="")


def test_archived_query(servers, read, topic, tmp_path):
    name = f"{topic}_archived"
    archive = tmp_path / "archive"
    add_topic(servers, name)
    read("bridge", f"topic:{name}", f"parquet:{archive}", "--group", name)
    check_query(name, servers=servers, archive=archive)
    with Admin(servers, PATIENCE) as admin:
        admin.delete_topic(name)
    check_query(name, servers=servers, archive=archive)


def test_sqlite(read, topic, tmp_path):
    def unsigned(number):
        return number if number < 2**63 else str(number).rjust(20).encode()

    def time(text):
        return datetime.fromisoformat(text).replace(tzinfo=None).isoformat(" ", "microseconds")

    url = f"sqlite:///{tmp_path / 'plant.db'}"
    read("bridge", f"topic:{topic}", f"sql:{url}", "--table", topic, "--group", f"{topic}-sqlite")
    check_sql(lambda sql: query(url, sql), topic, eui=unsigned, lit=int, seen=time if topic == "proto" else str)


@pytest.mark.tools
def test_postgresql(read, topic, postgres):
    read("bridge", f"topic:{topic}", f"sql:{postgres.url}", "--table", topic, "--group", f"{topic}-postgres")
    numeric = ["eui"] if topic == "proto" else ["eui", "zone", "pulses", "train"]
    in_utc = f"{postgres.url}?options=-ctimezone%3DUTC"
    check_sql(lambda sql: query(in_utc, sql), topic, **dict.fromkeys(numeric, Decimal))


def test_stream_app(servers, topic):
    with Admin(servers, PATIENCE) as admin:
        admin.create_topic(f"{topic}-copy", partitions=1)
    app = App(f"copy-{topic}", tasks=1)
    app.stream(topic).map(dict).to(f"{topic}-copy")
    app.run(servers, until_end=True)
    check_cells(json.loads(record.value) for record in stored(servers, f"{topic}-copy"))


def test_web(web, topic):
    url = f"{web}/topics/{topic}/records?from=earliest"
    with urlopen(url, timeout=PATIENCE) as page:
        check_cells(record["value"] for record in json.load(page)["records"])
    with urlopen(f"{url}&format=csv", timeout=PATIENCE) as page:
        check_csv(page.read())
