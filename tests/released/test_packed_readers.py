"""Every reader gets the same records from a real packed topic."""

import json
import os
import random
import subprocess
import sys
from types import SimpleNamespace
from unittest.mock import patch

import msgspec
import pytest
from released.releases import OLDEST_PEER
from support.packed_topics import wait_until_packed
from support.patience import PATIENCE

import zbroker
from zbroker import Consumer, Producer
from zbroker.backup import backup, manifest, restore
from zbroker.backup.backup_folder import BackupFolder
from zbroker.backup.partition_copier import BackupReport, PartitionCopier, PartitionEnd
from zbroker.client.admin.batch_client import BatchClient
from zbroker.protocol import runs
from zbroker.protocol.chunks import joined
from zbroker.streams import App
from zbroker.testing.nodes import running_node

COUNT = 1500
TIME = 1_790_000_000_000
PERIOD = range(TIME + 301_000, TIME + 1_203_000)


def time_of(number):
    """Returns a reading's timestamp. One sensor's clock is ten minutes behind."""
    return TIME + 1000 * (number - 600 * (number % 50 == 7))


def fill(node, topic, count=COUNT, **settings):
    node.admin.create_topic(topic, 1, fsync="never", retention="forever", **settings)
    with Producer(node.servers, serializer="json", batch_bytes=1) as producer:
        for number in range(count):
            producer.send(topic, {"n": number}, f"oven-{number % 3}", timestamp=time_of(number))


def seal(node, topic):
    node.admin.alter_topic(topic, segment_age="1ms")


def read(node, topic="sensor", **options):
    with Consumer(node.servers, topic, **{"start": "earliest", "until_end": "until" not in options} | options) as found:
        return list(map(msgspec.structs.astuple, found))


def command(node, *words, options=(), **variables):
    env = os.environ | {"ZBROKER_SERVERS": node.servers} | variables
    line = [sys.executable, *options, "-m", "zbroker", *map(str, words)]
    return subprocess.run(line, env=env, capture_output=True, text=True, timeout=PATIENCE)


def saved(folder):
    return manifest.decode((folder / manifest.NAME).read_bytes(), "")


@pytest.fixture(scope="module")
def packed(tmp_path_factory):
    """A node with packed topics, and what was read and saved before they were packed."""
    folder = tmp_path_factory.mktemp("packed")
    with running_node(folder, kafka={}) as node:
        fill(node, "sensor")
        fill(node, "stamped", 400, timestamp="append")
        records = {topic: read(node, topic) for topic in ("sensor", "stamped")}
        backup(node.servers, folder / "plain", ["sensor"])
        for topic in records:
            seal(node, topic)
        for topic in records:
            wait_until_packed(node, topic)
        yield SimpleNamespace(node=node, plain_backup=folder / "plain", **records)


@pytest.fixture
def expecting_packs():
    with patch.object(runs, "read_columns", side_effect=runs.read_columns) as read_columns:
        yield
    assert read_columns.called


def test_a_consumer_reads_from_any_offset_and_any_period(packed, expecting_packs):
    rng = random.Random(1)
    for start in (0, 1, COUNT - 1, *rng.sample(range(COUNT), 10)):
        assert read(packed.node, start=start, fetch_bytes=rng.choice([9000, 70_000, 1 << 20])) == packed.sensor[start:]
    in_period = read(packed.node, start=("time", PERIOD.start), until=("time", PERIOD.stop))
    assert in_period == [record for record in packed.sensor if record[3] in PERIOD]
    assert read(packed.node, "stamped") == packed.stamped


def test_an_app_reads_packs(packed, expecting_packs, tmp_path):
    packed.node.admin.create_topic("copied", 1)
    app = App("copier", packed.node.servers, state_dir=tmp_path)
    app.stream("sensor").to("copied")
    app.run(until_end=True)
    assert [record[3:6] for record in read(packed.node, "copied")] == [record[3:6] for record in packed.sensor]


def test_a_query_reads_packs(packed, expecting_packs):
    period = f"_timestamp >= to_timestamp({PERIOD.start // 1000}) and _timestamp < to_timestamp({PERIOD.stop // 1000})"
    sql = f"select n, epoch_ms(_arrival) from sensor where {period} order by n"
    rows = zbroker.query(sql, servers=packed.node.servers).fetchall()
    assert rows == [(record[2], record[-1]) for record in packed.sensor if record[3] in PERIOD]


def test_a_view_and_an_archive_have_all_records(packed, tmp_path):
    done = command(packed.node, "view", "run", "total", "select count(*) c, sum(n) s from sensor", "--until-end")
    assert done.returncode == 0, done.stderr
    assert json.loads(read(packed.node, "total")[-1][5]) == {"c": COUNT, "s": sum(range(COUNT))}
    done = command(packed.node, "bridge", "topic:sensor", f"parquet:{tmp_path}", "--group", "files", "--until-end")
    assert done.returncode == 0, done.stderr
    rows = pytest.importorskip("duckdb").sql(f"select n from '{tmp_path}/**/*.parquet' order by n").fetchall()
    assert rows == [(number,) for number in range(COUNT)]


@pytest.mark.real_starts
def test_the_query_command_loads_neither_pandas_nor_numpy(packed):
    done = command(packed.node, "query", "select count(n) as c from sensor", "--json", options=["-X", "importtime"])
    assert json.loads(done.stdout) == {"c": COUNT}
    assert [name for name in ("pyarrow", "pandas", "numpy") if f" {name}." in done.stderr] == ["pyarrow"]


@pytest.mark.keyless("the Kafka client does not log in")
@pytest.mark.parametrize(
    ("topic", "start", "limit"), [("sensor", 0, 70_000), ("sensor", 1234, 2000), ("stamped", 5, 1 << 20)]
)
def test_a_kafka_client_reads_through_the_gateway(packed, topic, start, limit):
    kafka = pytest.importorskip("confluent_kafka")
    expected = [record[2:6] for record in getattr(packed, topic)[start:]]
    settings = {"bootstrap.servers": packed.node.kafka, "group.id": "g", "enable.auto.commit": False}
    consumer = kafka.Consumer(settings | {"max.partition.fetch.bytes": limit, "fetch.wait.max.ms": 10})
    consumer.assign([kafka.TopicPartition(topic, 0, start)])
    found = consumer.consume(len(expected), PATIENCE)
    consumer.close()
    assert [(one.offset(), one.timestamp()[1], one.key(), one.value()) for one in found] == expected


@pytest.mark.tools
def test_the_last_release_reads_and_saves_packs(packed, install, tmp_path):
    program = (
        "import msgspec, sys, zbroker, zbroker.backup\n"
        "zbroker.backup.backup(sys.argv[1], sys.argv[2], ['sensor'])\n"
        "with zbroker.Consumer(sys.argv[1], 'sensor', start=77, until_end=True) as consumer:\n"
        "    print(list(map(msgspec.structs.astuple, consumer)))"
    )
    assert install(OLDEST_PEER).python("-c", program, packed.node.servers, tmp_path).stdout == f"{packed.sensor[77:]}\n"
    (before,), (after,) = (saved(folder).topics[0].partitions[0].files for folder in (packed.plain_backup, tmp_path))
    assert after.size < after.plain_size == before.size


def test_a_backup_keeps_packs_and_is_restored_whole(packed, tmp_path):
    folder = tmp_path / "saved"
    assert backup(packed.node.servers, folder, ["sensor"]).records == COUNT
    (plain,), (file,) = (saved(each).topics[0].partitions[0].files for each in (packed.plain_backup, folder))
    assert 5 * file.size < file.plain_size == plain.size
    assert command(packed.node, "log", "show", next(folder.rglob("*.log")), "--records").stdout.count("oven") == COUNT
    with running_node(tmp_path / "new") as new:
        assert restore(new.servers, folder).records == COUNT
        assert read(new) == packed.sensor


def test_a_backup_that_is_pruned_inside_a_pack_is_restored_and_packed_again(packed, tmp_path):
    node = packed.node
    fill(node, "pruned", 600)
    expected = read(node, "pruned")[433:]
    seal(node, "pruned")
    wait_until_packed(node, "pruned")
    backup(node.servers, tmp_path, ["pruned"])
    node.admin.delete_records("pruned", 0, 433)
    backup(node.servers, tmp_path, ["pruned"], prune=True)
    with running_node(tmp_path / "new") as new:
        assert restore(new.servers, tmp_path).records == len(expected)
        wait_until_packed(new, "pruned")
        assert read(new, "pruned") == expected


def test_a_copy_ends_at_a_cut_inside_a_pack_and_goes_on_from_there(packed, tmp_path):
    copy = manifest.SavedPartition(0, "topics/sensor-0/0")
    with BatchClient(packed.node.servers) as client, BackupFolder(tmp_path, create=True) as folder:
        topic = next(topic for topic in client.metadata().topics if topic.name == "sensor")
        copier = PartitionCopier(client, folder, manifest.Manifest("", ""), BackupReport(), lambda *_: None)
        assert copier.extend(topic, copy, PartitionEnd(433, -1, {})) == []
        copier.update(topic, manifest.SavedTopic("sensor", topic.topic_id, {}, [copy]), 0)
        folder.make_readable()
        rebuilt = b"".join(piece for piece, _ in folder.batches(copy, 0, 5000))
        assert copy.files[0].saved_by_packs
        assert rebuilt == joined(client.read(topic, 0, 0, size=1 << 20)[1])
