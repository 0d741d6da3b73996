"""Keys and values as programs really have them."""

from __future__ import annotations

import importlib.util
import json
import re
import subprocess
import sys
from collections import deque
from datetime import UTC, datetime, timedelta, timezone
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, ip_interface, ip_network
from pathlib import Path, PureWindowsPath

import msgpack
import msgspec
import pytest
from streams.apps import values
from support.tools import missing

from zbroker.base.units import Address
from zbroker.streams import App, AppFailed, InvalidApp, codec, count, least, mean, tumbling


@pytest.mark.slow
@pytest.mark.parametrize("library", ["numpy", "pydantic", "polars", "pyarrow"])
def test_the_values_of_a_library(library):
    if importlib.util.find_spec(library) is None:
        missing(f"{library} is not installed")
    program = Path(__file__).with_name("library_values.py")
    done = subprocess.run([sys.executable, "-P", program, library], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr


@pytest.mark.parametrize(
    "key", [lambda x: x, lambda x: ("a", x), lambda x: {"at": [x]}], ids=["alone", "tuple", "nested"]
)
@pytest.mark.parametrize("number", [1, 0, 10**17])
def test_equal_numbers_are_one_key(key, number):
    app = App("app")
    app.stream("in").key(key).aggregate(n=count()).to("out")
    test = app.simulate(partitions=3)
    test.send("in", number)
    test.send("in", float(number))
    assert values(test)[-1] == test.state("out")[key(float(number))] == {"n": 2}


class Reading(msgspec.Struct):
    celsius: float


def test_json_as_python_writes_it_is_read_and_still_checked():
    app = App("app", on_error="bad")
    app.stream("in", Reading).map(lambda one: repr(one.celsius)).to("out")
    test = app.simulate()
    for text in (json.dumps({"celsius": float("nan")}), '{"celsius": -Infinity}', '{"other": NaN}', '{"celsius": NaN'):
        test.send("in", text)
    assert (values(test), len(values(test, "bad"))) == (["nan", "-inf"], 2)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
@pytest.mark.parametrize(
    ("declared", "text", "expected"),
    [(Reading, '{"celsius": 1.5}', Reading(1.5)), (dict, '{"at": "Küche"}\r\n', {"at": "Küche"}), (str, "é", "é")],
)
def test_a_byte_order_mark_is_ignored(encoding, declared, text, expected):
    app = App("app")
    seen = []
    app.stream("in", declared).key(lambda _: "k").map(seen.append).to("out")
    test = app.simulate()
    test.send("in", text, run=False)
    test.send("in", f"\ufeff{text}".encode(encoding))
    assert seen == [expected, expected]


def test_a_blank_line_with_a_byte_order_mark_is_skipped():
    app = App("app")
    app.stream("in").to("out")
    test = app.simulate()
    test.send("in", "\ufeff\r\n")
    test.send("in", 1)
    assert values(test) == [1]


def test_a_number_as_text_is_named_with_its_field():
    app = App("app")
    app.stream("in").key("sensor").window(tumbling("1m")).aggregate(celsius=mean("celsius")).to("out")
    test = app.simulate()
    test.send("in", {"sensor": "oven", "celsius": "81,5"})
    assert ["mean(celsius) leaves out texts that are no numbers" in line for line in test.warnings] == [True]


@pytest.mark.slow
def test_field_types_of_the_standard_library_come_back_from_the_state():
    addresses = [IPv4Address("192.0.2.1"), ip_interface("2001:db8::1/64"), ip_network("192.0.2.0/24")]
    kept = [*addresses, Path("a/b.jpg"), PureWindowsPath("C:/a"), Fraction(1, 3), 1 + 2j, re.compile("a+", re.I)]
    packed = codec.pack(kept)
    codec.forget_classes()
    assert repr(codec.unpack(packed)) == repr(kept)


class Camera(msgspec.Struct):
    address: IPv4Address
    picture: Path


def test_addresses_and_paths_are_read_checked_and_written():
    app = App("app", on_error="bad")
    app.stream("in", Camera).map(lambda one: one).key("address").to("out")
    test = app.simulate()
    sent = {"address": "192.0.2.1", "picture": "1.jpg"}
    test.send("in", sent)
    test.send("in", sent | {"address": "192.0.2.256"})
    assert [(one.key, one.value) for one in test.read("out")] == [("192.0.2.1", sent)]
    assert b"$.address" in dict(test.read("bad")[0].headers)["zbroker.error"]


def test_a_missing_field_is_named_with_its_value():
    app = App("app")
    app.stream("in").key("sensor").to("out")
    with pytest.raises(AppFailed, match=r"no field 'sensor': \{'Sensor': 1\}"):
        app.simulate().send("in", {"Sensor": 1})


CELL = """
import dataclasses
from zbroker.streams import App, State

@dataclasses.dataclass
class Kept:
    {fields}

app = App("app")

@app.each(app.stream("in"), to="out")
def show(_value, kept: State[Kept]):
    kept.value = kept.value or Kept()
    return [isinstance(kept.value, Kept), dataclasses.asdict(kept.value)]
"""


def test_state_comes_back_as_the_class_of_a_cell_that_ran_again():
    notebook = {"__name__": "__main__"}
    exec(CELL.format(fields="a: int = 1"), notebook)
    test = notebook["app"].simulate()
    test.send("in", 0, "k")
    exec(CELL.format(fields="a: int = 2; b: int = 3"), notebook)
    test.pipelines = notebook["app"].pipelines()
    test.crash()
    test.send("in", 0, "k")
    assert values(test) == [[True, {"a": 1}], [True, {"a": 1, "b": 3}]]


def test_equal_values_have_the_same_identity():
    noon = datetime(2026, 1, 1, 12, tzinfo=UTC)
    items = [
        *(1, 1.0, True, Decimal("1.0"), "1", b"1", 0.5, Decimal("0.50"), 0.1, Decimal("0.1"), Decimal("0.10")),
        *((1, "a"), (1.0, "a"), frozenset((1, 2)), frozenset((2.0, 1)), "x" * 40, "x" * 41, 1 << 70, float(1 << 70)),
        *(noon, noon.astimezone(timezone(timedelta(hours=1))), float("inf"), -0.0, 0),
    ]
    for one in items:
        assert [codec.identity(one) == codec.identity(other) for other in items] == [one == other for other in items]


def test_a_deque_and_a_pattern_from_the_state_can_be_written():
    app = App("app")
    app.stream("in").map(lambda value: [deque([value], 3), re.compile("a+")]).to("out")
    test = app.simulate()
    test.send("in", 1)
    assert values(test) == [[[1], "a+"]]


def test_a_union_that_only_pydantic_reads_is_refused_with_the_way_out():
    with pytest.raises(InvalidApp, match="declare it as a pydantic model"):
        App("app").stream("in", msgspec.defstruct("Host", [("address", IPv4Address | Path)]))


@pytest.mark.tools
def test_aggregates_take_the_times_and_missing_values_of_pandas():
    if importlib.util.find_spec("pandas") is None:
        missing("pandas is not installed")
    import pandas

    numbers = [pandas.NA, 3]
    times = [pandas.NaT, pandas.Timestamp("2026-03-03 12:00Z")]
    app = App("app")
    app.stream("in").aggregate(mean=mean(lambda row: numbers[row]), since=least(lambda row: times[row])).to("out")
    with app.simulate() as test:
        for row in range(2):
            test.send("in", row, key="oven")
        assert values(test, "out")[-1] == {"mean": 3.0, "since": "2026-03-03T12:00:00Z"}


@pytest.mark.parametrize(
    ("given", "utc"),
    [
        ("2025-07-01 12:00:00", "2025-07-01T10:00Z"),
        ("2025-01-01T12:00", "2025-01-01T11:00Z"),
        ("2025-10-26 02:30", "2025-10-26T00:30Z"),
        ("2025-03-30 02:30", "2025-03-30T01:30Z"),
        ("2025-07-01T12:00Z", "2025-07-01T12:00Z"),
        (1_751_371_200_000, "2025-07-01T12:00Z"),
    ],
)
def test_time_zone_applies_to_times_without_a_zone(given, utc):
    app = App("app")
    app.stream("in", time="at", time_zone="Europe/Berlin").to("out")
    test = app.simulate()
    test.send("in", {"at": given})
    assert test.read("out")[0].timestamp == datetime.fromisoformat(utc).timestamp() * 1000


@pytest.mark.parametrize(
    ("time", "zone", "message"),
    [(None, "UTC", "that time= names"), ("at", "local", "name the zone"), ("at", "Ulm", "Ulm")],
)
def test_an_unusable_time_zone_is_refused(time, zone, message):
    with pytest.raises(InvalidApp, match=message):
        App("app").stream("in", time=time, time_zone=zone)


def test_a_stored_class_of_zbroker_is_found_in_its_new_module_beside_a_namesake():
    namesake = type("Address", (Address,), {"__module__": "__main__"})
    stored = msgpack.unpackb(codec.pack(Address("oven", 7)))
    _, content = msgpack.unpackb(stored.data)
    released = msgpack.ExtType(stored.code, msgpack.packb(["zbroker.units:Address", content]))
    assert type(codec.unpack(msgpack.packb(released))) is Address is not namesake
