"""An untidy plant's records go in through every way, and come out of every way as plain Python says that they should.

A part that writes or reads records adds a function to `ways_in` or `ways_out`.
"""

from __future__ import annotations

import importlib.util
import json
import re
import time
from operator import attrgetter, itemgetter
from random import Random

import pytest
from operations.console.visitors import Visitor
from records.mqtt_server import MqttServer
from records.readings import HOUR, WITHOUT_NUMBER, generate
from records.setting import Setting
from records.ways_in import WAYS_IN, WITH_ARRIVAL_TIME, WITHOUT_TOMBSTONES, send
from records.ways_out import PERIOD, WHOLE_TOPIC, archive_query, live_query, mqtt_session, stream_app
from support.bridges import Mosquitto
from support.fences import store_fence
from support.patience import PATIENCE
from support.tools import missing
from support.unreadable import store_undecodable

from zbroker import Admin, Consumer, InvalidRecord
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import running_node
from zbroker.testing.web import WebProcess

SEEDS = [
    *range(2),
    *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 24)),
    *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(24, 200)),
]
LOSS = re.compile("malformed|damaged|cannot be read(?! as an object)|missing|skipp")


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    if importlib.util.find_spec("pandas") is None:
        missing("one way in needs pandas")
    folder = tmp_path_factory.mktemp("servers")
    with (
        Mosquitto(folder) as mosquitto,
        running_node(folder / "node", topics={"fsync": "never"}, kafka={}, plain=True) as node,
        Admin(node.servers, PATIENCE) as admin,
        WebProcess(folder, node.servers, "--timeout", PATIENCE) as web,
        ConsoleProcess(folder, node.servers, "--timeout", str(PATIENCE)) as console,
    ):
        yield node, admin, web, Visitor(console).sign_in(), mosquitto


@pytest.fixture
def setting(servers, tmp_path, monkeypatch, number):
    monkeypatch.chdir(tmp_path)
    setting = Setting(*servers, tmp_path, generate(number))
    setting.admin.create_topic(setting.topic, partitions=setting.plant.partitions)
    if setting.plant.msgpack_schema:
        setting.admin.set_schema(setting.topic, setting.plant.msgpack_schema, encoding="msgpack")
    with MqttServer(setting.node, setting.topic, tmp_path) as setting.mqtt_server:
        setting.mqtt_server.start()
        yield setting
    for topic in setting.admin.topics():
        setting.admin.delete_topic(topic.name)


@pytest.mark.parametrize("number", SEEDS)
@pytest.mark.long_cases("1")
def test_each_answer_is_right_or_says_what_is_missing(setting, number):
    plant = setting.plant
    unreadable = write(setting, Random(number))
    in_period = [each for each in plant.readings if isinstance(each.timestamp, int) and each.timestamp in plant.period]
    for way in (*WHOLE_TOPIC, *PERIOD):
        rows, said = way(setting)
        check_warnings(way.__name__, said, unreadable)
        if way in (live_query, archive_query) and plant.field != "_value":
            check_note_on_fields(said, in_period)
        if rows is None:
            assert unreadable, f"{way.__name__} is refused: {said}"
        elif way is mqtt_session:
            check_rows(way.__name__, rows, [each for each in plant.readings if not each.is_history])
        elif way is stream_app:  # which takes an empty value for a blank line
            check_rows(way.__name__, rows, [each for each in plant.readings if each.value != b""])
        else:
            check_rows(way.__name__, rows, in_period if way in PERIOD else plant.readings)
    check_plot(setting, in_period, unreadable)
    check_consumer_until(setting, in_period)


def write(setting, random):
    """Gives each way in a share of the readings, between fences. Returns the offsets of the bad batch."""
    readings = setting.plant.readings
    ways = random.sample(WAYS_IN, len(WAYS_IN))
    way_before_bad_batch = random.choice(ways) if setting.plant.has_bad_batch else None
    unreadable = range(0)
    for index, way in enumerate(ways):
        store_fence(setting.servers, setting.topic, index % setting.plant.partitions)
        share = readings[index * len(readings) // len(ways) : (index + 1) * len(readings) // len(ways)]
        if way in WITHOUT_TOMBSTONES:
            send(setting, [each for each in share if each.value is None])
            share = [each for each in share if each.value is not None]
        way(setting, share)
        if way in WITH_ARRIVAL_TIME:
            for each in share:
                each.timestamp = pytest.approx(time.time() * 1000, abs=HOUR)
        if way is way_before_bad_batch:
            unreadable = store_bad_batch(setting)
    store_fence(setting.servers, setting.topic)
    return unreadable


def store_bad_batch(setting):
    schema = setting.plant.msgpack_schema
    if schema:
        setting.admin.remove_schema(setting.topic)
    offsets = store_undecodable(setting.servers, setting.topic, count=2, timestamp=setting.plant.period.start)
    if schema:
        setting.admin.set_schema(setting.topic, schema, encoding="msgpack", force=True)
    return offsets


def check_rows(name, rows, readings):
    rows = sorted(rows, key=itemgetter("key"))
    readings = sorted(readings, key=attrgetter("key"))
    assert [row["key"] for row in rows] == [reading.key for reading in readings], name
    for row, reading in zip(rows, readings, strict=True):
        assert row == {attribute: getattr(reading, attribute) for attribute in row}, (name, reading)


def check_warnings(name, said, unreadable):
    if unreadable:
        first, last = unreadable
        named = rf"offsets {first} to {last}\b|offset ({first}|{last}) is|2 offsets .* first at {first}\b"
        assert re.search(named, said), (name, unreadable, said)
    else:
        assert not LOSS.search(said), (name, said)


def check_note_on_fields(said, readings):
    count = sum(each.value is not None and each.value in WITHOUT_NUMBER for each in readings)
    assert re.findall(r"all fields are null in (\d+) record", said) == ([str(count)] if count else []), said


def check_plot(setting, readings, unreadable):
    plant = setting.plant
    period = f"{plant.period.start}-{plant.period.stop}"
    with setting.visitor.stream(
        "topic", name=plant.topic, plot="true", field=plant.field, by="none", period=period
    ) as events:
        plot = events.next("plot", itemgetter("done"))
    numbers = [each.number for each in readings if each.number is not None]
    assert plot["counts"]["plotted"] == len(numbers)
    assert plot["counts"].get("without_number", 0) == len(readings) - len(numbers)
    means = [sum(numbers) / len(numbers)] if numbers else []
    assert [line["mean"] for line in plot["lines"]] == pytest.approx(means)
    notes = re.findall(r"event: note\n(?:id: .*\n)?data: (.*)", events.text)
    check_warnings("plot", "".join(map(json.loads, notes)), unreadable)


def check_consumer_until(setting, readings):
    period = setting.plant.period
    unread = {each.key.encode() for each in readings}
    limits = {"start": ("time", period.start), "until": ("time", period.stop)}
    with setting.warnings() as warnings, Consumer(setting.servers, setting.topic, **limits) as consumer:
        while not consumer.ended:
            try:
                unread -= {record.key for record in consumer.poll(PATIENCE)}
            except InvalidRecord:
                consumer.skip_damaged()
    assert not unread
    assert not any("records of the period" in line for line in warnings)
