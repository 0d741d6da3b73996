"""No reader gets an erased record, and none stalls or warns at erased records. A real node serves all entrances."""

from __future__ import annotations

import asyncio
import contextlib
import json
import secrets
import subprocess
import sys
from typing import NamedTuple

import confluent_kafka
import kafka
import pyarrow.parquet as pq
import pytest
import zmq
from gateways.kafka.kafka_clients import RawClient, batches_in, member, pythonic, values_in
from gateways.mqtt.test_nodes import Device
from gateways.plain.callers import Caller as PlainCaller
from gateways.web.callers import Caller
from operations.console.visitors import Visitor
from support.javascript import installed_examples
from support.packed_topics import wait_until_packed
from support.patience import PATIENCE
from support.tree import ROOT

import zbroker
from zbroker import AsyncConsumer, Consumer, KeyValueTable, Producer, QueueWorker
from zbroker.client.admin.partition_history import PartitionHistory, find_topic
from zbroker.client.positions import Position, Verdict, digest_of, verify
from zbroker.testing.console import ConsoleProcess
from zbroker.testing.nodes import running_node, wait_for
from zbroker.testing.web import WebProcess

pytestmark = [pytest.mark.processes, pytest.mark.keyless("the gateways' clients have no logins here")]
START = 1_790_000_000_000


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    options = {"kafka": {}, "plain": True, "mqtt": {}, "topics": {"fsync": "never", "retention": "forever"}}
    with running_node(tmp_path_factory.mktemp("node"), **options) as running:
        yield running.start_mqtt()
        assert "Traceback" not in running.said(), running.said()


@pytest.fixture(scope="module")
def web(node, tmp_path_factory):
    with WebProcess(tmp_path_factory.mktemp("web"), node.servers) as running:
        yield Caller(running.port)
    assert "Traceback" not in running.said(), running.said()


@pytest.fixture(scope="module")
def visitor(node, tmp_path_factory):
    with ConsoleProcess(tmp_path_factory.mktemp("console"), node.servers) as running:
        yield Visitor(running).sign_in()
    assert "Traceback" not in running.said(), running.said()


@pytest.fixture
def plain(node):
    with zmq.Context() as context, context.socket(zmq.REQ) as socket:
        socket.linger, socket.rcvtimeo = 0, int(PATIENCE * 1000)
        socket.connect(f"tcp://{node.plain}")
        yield PlainCaller(socket)


@pytest.fixture
def topic(node):
    return node.admin.create_topic(f"t{secrets.token_hex(4)}").name


def send(node, topic, *keys):
    """Sends a batch for each key. Each value is its record's offset."""
    first = node.admin.offsets(topic)[0]
    with Producer(node.servers) as producer:
        for offset, key in enumerate(keys, first):
            producer.send(topic, b"%d" % offset, key, timestamp=START + offset).result(PATIENCE)


def run(node, *words, **options):
    command = [sys.executable, "-m", "zbroker", *map(str, words), "--servers", node.servers]
    done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE, check=False, **options)
    assert done.returncode == 0, done.stderr
    assert "warning" not in done.stderr.lower(), done.stderr
    return done.stdout


# Long stretches of erased records ---


class Erased(NamedTuple):
    """A topic whose start and end are erased, and one of three keys between them. Each value is its offset."""

    name: str
    left: list[int]
    end: int


@pytest.fixture(scope="module", params=["runs", "packs", "append times", "large batches", "nothing left"])
def erased(node, request):
    shape = request.param
    settings = {"packs": {"segment_size": "64KiB"}, "append times": {"timestamp": "append"}}.get(shape, {})
    name = node.admin.create_topic(shape.replace(" ", "-"), **settings).name
    is_large = shape in ("large batches", "nothing left")
    end = 30_000 if is_large else {"packs": 1200}.get(shape, 400)
    middle = range(0) if shape == "nothing left" else range(end // 2 - 45, end // 2 + 45)
    with Producer(node.servers, linger_ms=5 * is_large) as producer:
        for offset in range(end):
            key = b"stays" if offset in middle and offset % 3 else b"goes"
            sent = producer.send(name, b"%d" % offset, key, timestamp=START + offset)
            if not is_large:
                sent.result(PATIENCE)
    if shape == "packs":
        wait_until_packed(node, name)
    node.admin.erase_records(name, keys=["goes"])
    return Erased(name, [offset for offset in middle if offset % 3], end)


def test_consumers_read_to_the_end_and_have_no_lag(node, erased, caplog):
    options = {"start": "earliest", "until_end": True}
    with Consumer(node.servers, erased.name, group=erased.name, **options) as consumer:
        assert [(one.offset, int(one.value)) for one in consumer] == [(offset, offset) for offset in erased.left]
        assert consumer.lag() == {(erased.name, 0): 0}
    assert [one.lag for one in node.admin.describe_group(erased.name).offsets] == [0]
    with Consumer(node.servers, erased.name, **options) as consumer:
        assert list(zbroker.to_pandas(consumer)["_offset"]) == erased.left

    async def read():
        async with AsyncConsumer(node.servers, erased.name, **options) as consumer:
            return [record.offset async for record in consumer]

    assert asyncio.run(read()) == erased.left
    assert not caplog.records


def test_consume_ends_and_finds_the_last_records(node, erased, tmp_path):
    assert list(map(int, run(node, "consume", erased.name, "--last", 3, "--until-end").split())) == erased.left[-3:]
    run(node, "consume", erased.name, "--from", "earliest", "--until-end", "--parquet", tmp_path / "all.parquet")
    assert pq.read_table(tmp_path / "all.parquet")["_offset"].to_pylist() == erased.left


def test_the_web_gateway_reads_pages_last_records_and_streams(web, erased):
    assert web.values(erased.name, from_="earliest", limit=1000) == erased.left
    assert web.values(erased.name, last=2) == erased.left[-2:]
    assert web.values(erased.name, from_="last-values") == erased.left[-1:]
    if erased.left:
        with web.follow(erased.name, from_="earliest") as stream:
            assert stream.values(len(erased.left)) == erased.left


def test_the_console_shows_pages_and_plots(visitor, erased):
    for seek, expected in ("oldest", erased.left), ("newest", erased.left[::-1]):
        assert [int(row["offset"]) for row in visitor.page(erased.name, seek=seek)["rows"]] == expected
    with visitor.stream("topic", name=erased.name, plot="true", period="all") as events:
        assert bool(events.next("choices")["chosen"]["field"]) == bool(erased.left)
        if erased.left:
            assert events.next("plot", lambda plot: plot["done"])["left"] == 0


def test_a_group_of_the_plain_port_reaches_the_end(node, plain, erased):
    group = f"plain-{erased.name}"
    cursor, values = plain.token("consume", erased.name, f"group={group}", "from=earliest"), []

    def has_no_lag():
        nonlocal cursor
        status, cursor, *records = plain.ask("fetch", cursor)
        assert status == b"ok", records
        values.extend(map(int, records[2::3]))
        return [one.lag for one in node.admin.describe_group(group).offsets] == [0]

    wait_for(has_no_lag, PATIENCE, "the group's end")
    assert values == erased.left


def test_kafkas_clients_reach_the_end(node, erased):
    offsets = []
    with member(node.kafka, "", f"kafka-{erased.name}", erased.name) as consumer:

        def is_at_end():
            offsets.extend(one.offset() for one in consumer.consume(1000, 0.05))
            return consumer.position([confluent_kafka.TopicPartition(erased.name, 0)])[0].offset == erased.end

        wait_for(is_at_end, PATIENCE, "librdkafka's end")
    assert offsets == erased.left
    offsets, place = [], kafka.TopicPartition(erased.name, 0)
    with contextlib.closing(kafka.KafkaConsumer(**pythonic(node.kafka), auto_offset_reset="earliest")) as other:
        other.assign([place])

        def has_ended():
            offsets.extend(one.offset for one in other.poll(50).get(place, ()))
            return other.position(place) == erased.end

        wait_for(has_ended, PATIENCE, "kafka-python's end")
    assert offsets == erased.left


def test_each_small_fetch_of_kafka_moves_on(node, erased):
    found, offset = [], 0
    with RawClient(node.kafka) as client:
        while offset < erased.end:
            batches = batches_in(client.fetch(erased.name, offset, max_bytes=1500).records)
            found += [one.offset for batch in batches if not batch.is_control_batch for one in batch]
            assert batches[-1].next_offset > offset
            offset = batches[-1].next_offset
    assert sorted(set(found)) == erased.left


def test_a_stream_app_counts_what_is_left_and_ends(node, erased, tmp_path):
    (tmp_path / "counting.py").write_text(
        "from zbroker.streams import App, count\n"
        f"app = App('count-{erased.name}')\n"
        f"app.stream('{erased.name}').aggregate(n=count()).to_table('counts-{erased.name}')\n"
    )
    run(node, "app", "run", "counting.py", "--until-end", cwd=tmp_path)
    counts = run(node, "consume", f"counts-{erased.name}", "--from", "earliest", "--until-end").split()
    assert [json.loads(line)["n"] for line in counts[-1:]] == [len(erased.left)] * bool(erased.left)


@pytest.mark.tools
def test_the_javascript_example_ends(node, erased):
    command = ["node", "consumer.js", "--servers", node.servers, "--from", "earliest", "--until-end", erased.name]
    done = subprocess.run(command, cwd=installed_examples(), capture_output=True, timeout=PATIENCE, check=True)
    assert [json.loads(line)["offset"] for line in done.stdout.splitlines()] == erased.left


def test_the_bare_member_ends(node, erased):
    command = [sys.executable, ROOT / "examples/bare_member.py", node.servers, erased.name, f"bare-{erased.name}"]
    done = subprocess.run(command, capture_output=True, timeout=PATIENCE, check=True)
    assert list(map(int, done.stdout.split())) == erased.left


# Records that a reader holds already ---


def test_a_consumer_drops_the_records_that_it_has_fetched_ahead(node, topic):
    with Consumer(node.servers, topic, start="earliest") as consumer:
        send(node, topic, "a")
        assert [record.offset for record in consumer.poll(PATIENCE)] == [0]
        send(node, topic, "b", "a", "b")
        fetcher = consumer._fetcher
        wait_for(lambda: any(fetch.position == 4 for fetch in fetcher.ready.copy()), PATIENCE, "the prefetch")
        node.admin.erase_records(topic, keys=["b"])
        wait_for(lambda: fetcher.ready[-1].erased, PATIENCE, "the metadata")
        send(node, topic, "b")
        found = []
        wait_for(lambda: found.extend(one.offset for one in consumer.poll(0.1)) or 4 in found, PATIENCE, "the last")
    assert found == [2, 4]


def test_the_web_gateway_forgets_last_values_and_its_streams_recent_records(node, web, topic):
    with web.follow(topic) as live:
        send(node, topic, "a", "b", "a", "c")
        assert live.values(4) == [0, 1, 2, 3]
        assert web.values(topic, from_="last-values") == [1, 2, 3]
        node.admin.erase_records(topic, keys=["a", "b"], since=START + 1)
        assert web.values(topic, from_="last-values") == [0, 3]
        with web.follow(topic, from_="earliest") as stream:
            assert stream.values(2) == [0, 3]


def test_the_plain_port_forgets_what_it_has_read_ahead(node, plain, topic):
    send(node, topic, "a", "b", "a")
    cursor, values = plain.read(plain.token("consume", topic, "from=earliest", "max=1"), 1)
    node.admin.erase_records(topic, keys=["b"])
    plain.token("consume", node.admin.create_topic(f"{topic}.later").name)  # it has heard of the erasure then
    assert values + plain.read(cursor, 1)[1] == [b"0", b"2"]


def test_the_kafka_gateway_forgets_pushed_batches(node, topic):
    with RawClient(node.kafka) as client:
        waits = {"max_wait_ms": 100, "min_bytes": 1}
        client.fetch(topic, 0, **waits)
        send(node, topic, "a", "b")
        # The gateway answers with what has been pushed so far, and a push may come after the acknowledgement.
        wait_for(lambda: values_in(client.fetch(topic, 0, **waits)) == [b"0", b"1"], PATIENCE, "both batches")
        node.admin.erase_records(topic, keys=["a"])
        client.fetch(node.admin.create_topic(f"{topic}.later").name)  # it has heard of the erasure then
        assert values_in(client.fetch(topic, 0, **waits)) == [b"1"]


def test_a_table_loses_the_key(node, web):
    node.admin.create_topic("customers", cleanup="compact")
    with KeyValueTable(node.servers, "customers") as table:
        table.put("jones", b"1")
        table.put("smith", b"2")
        assert (table.get("smith").value, web.get("/tables/customers/smith").status) == (b"2", 200)
        node.admin.erase_records("customers", keys=["smith"])
        assert (table.get("smith"), web.get("/tables/customers/smith").status) == (None, 404)
        assert table.get("jones").value == b"1"


def test_a_new_mqtt_subscriber_gets_no_erased_retained_message(node):
    with Device(node.mqtt, "meter") as meter:
        for name in "jones", "smith", "young":
            meter.publish(f"meters/{name}", b"1", retain=True)
    with Device(node.mqtt, "panel") as panel:
        node.admin.erase_records("mqtt", keys=["meters/smith"])
        wait_for(lambda: find_topic(node.admin, "_mqtt").erasures, PATIENCE, "the request to compact the table")
        panel.subscribe("meters/#")
        panel.wait_for("meters/young", b"1")
    assert [name for name, _ in panel.messages] == ["meters/jones", "meters/young"]


def test_a_queue_drops_its_cached_and_dead_jobs(node, topic):
    node.admin.declare_queue(topic, topic)
    send(node, topic, "b", "a", "b", "a")
    with QueueWorker(node.servers, queue=topic) as worker:
        worker.take(PATIENCE)[0].reject("smith is unknown")
    node.admin.erase_records(topic, keys=["b"])
    queue = node.admin.describe_queue(topic)
    assert (queue.waiting, queue.dead, queue.lost, node.admin.jobs(topic, "dead")) == (2, 0, 0, [])
    done = []
    with QueueWorker(node.servers, queue=topic) as worker:
        worker.run(lambda job: done.append(job.offset), until_empty=True)
    assert done == [1, 3]


# Positions behind an erased record ---


@pytest.mark.parametrize("timestamp", [START, 0], ids=["right clock", "no clock"])
def test_a_saved_position_behind_an_erased_record_is_no_sign_of_a_lost_log(node, topic, timestamp):
    send(node, topic, "a")
    with Producer(node.servers) as producer:
        producer.send(topic, b"1", "b", timestamp=timestamp)
    last = PartitionHistory(node.admin, found := find_topic(node.admin, topic), 0).record_at(1)
    position = Position(found.topic_id, 2, digest_of(last), last.timestamp)
    assert verify(position, PartitionHistory(node.admin, found, 0)) is Verdict.SAME
    node.admin.erase_records(topic, keys=["b"])
    history = PartitionHistory(node.admin, found, 0)
    assert (history.record_at(1), verify(position, history)) == ("erased", Verdict.UNCHECKED)
    assert [record.offset for record in history.records_before(2)] == [0]


def test_bookmarks_and_cursors_behind_an_erased_record_go_on(node, web, plain, topic):
    send(node, topic, "a", "b")
    with web.follow(topic, from_="earliest") as stream:
        assert stream.values(2) == [0, 1]
    cursor, _ = plain.read(plain.token("consume", topic, "from=earliest"), 2)
    node.admin.erase_records(topic, keys=["b"])
    send(node, topic, "b")
    with web.follow(topic, stream.last_id) as stream:
        assert stream.values(1) == [2]
    assert plain.read(cursor, 1)[1] == [b"2"]


def test_a_stream_app_goes_on_behind_an_erased_record(node, topic, tmp_path):
    (tmp_path / "copying.py").write_text(
        f"from zbroker.streams import App\napp = App('copy-{topic}')\napp.stream('{topic}').to('copy-{topic}')\n"
    )
    node.admin.create_topic(f"copy-{topic}")
    send(node, topic, "a", "b")
    run(node, "app", "run", "copying.py", "--until-end", cwd=tmp_path)
    send(node, topic, "b")
    node.admin.erase_records(topic, keys=["b"])
    send(node, topic, "a")
    run(node, "app", "run", "copying.py", "--until-end", cwd=tmp_path)
    assert run(node, "consume", f"copy-{topic}", "--from", "earliest", "--until-end").split() == ["0", "3"]
