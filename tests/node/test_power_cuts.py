"""A real node on a real file system that drops everything that is not flushed."""

import contextlib
import json
import os
import random
import shutil
import time
from collections import defaultdict

import pytest
from click.testing import CliRunner
from support.loop_disk import LoopDisk

from zbroker import Admin, Consumer, Producer, ZBrokerError
from zbroker.cli.commands.log import show, verify
from zbroker.core.log.journal import frames
from zbroker.node.reactor import TICK_MAX_MS
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.slow
PARTITIONS = 24
INTERVAL_MS = 300
FLUSH_MS = 200
"""What a flush may take on a machine that runs nothing else."""
SKIP_THE_SHARED_FLUSH = """
from zbroker.core.log.journal.requests import PATH, WriteFrame
WriteFrame.run = lambda self, files: files.write(PATH, self.position, [self.frame])
"""


@pytest.fixture
def disk(tmp_path):
    with LoopDisk(tmp_path, 1 << 30, "commit=300") as disk:
        (disk.folder / "data").mkdir()
        (tmp_path / "data").symlink_to(disk.folder / "data")
        yield disk


def stored(node, topic):
    """Returns the values of each partition."""
    values = defaultdict(list)
    with Consumer(node.servers, topic, start="earliest", until_end=True) as consumer:
        for record in consumer:
            values[record.partition].append(record.value)
    return values


def losses(node):
    with Admin(node.servers) as admin:
        return [finding for finding in admin.cluster().findings if finding.code.startswith("records_")]


def write_until_the_power_goes(node, disk, topic, rng):
    """Cuts the power right after a random acknowledgement. Returns the values that were sent, with their deliveries."""
    sent = []
    producer = Producer(node.servers, linger_ms=0)
    size = rng.choice((30, 3000, 17_000))
    for number in range(PARTITIONS + rng.randint(1, rng.choice((PARTITIONS, 300, 3000)))):
        if number >= PARTITIONS:
            sent[-PARTITIONS][1].result(60)
        value = rng.randbytes(rng.randint(8, size))
        sent.append((value, producer.send(topic, value, partition=number % PARTITIONS)))
    disk.cut_power()
    node.kill()
    with contextlib.suppress(ZBrokerError):
        producer.close(timeout=0)
    return sent


@pytest.mark.parametrize("cuts", [2, pytest.param(40, marks=[pytest.mark.long, pytest.mark.timeout(900)])])
def test_each_acknowledged_record_is_there_after_a_power_cut(tmp_path, disk, cuts):
    rng = random.Random(cuts)
    with running_node(tmp_path) as node:
        for cut in range(cuts):
            topic = f"cut-{cut}"
            with Admin(node.servers) as admin:
                admin.create_topic(topic, partitions=PARTITIONS, segment_size=rng.choice(("64KiB", "16MiB")))
            sent = write_until_the_power_goes(node, disk, topic, rng)
            disk.switch_on()
            values = stored(node.start(), topic)
            for partition in range(PARTITIONS):
                own = sent[partition::PARTITIONS]
                acknowledged = sum(delivery.exception() is None for _, delivery in own)
                count = max(acknowledged, len(values[partition]))
                assert values[partition] == [value for value, _ in own[:count]], (cut, partition)
            assert losses(node) == []
            with Admin(node.servers) as admin:
                admin.delete_topic(topic)


def write_until_flushes_are_shared(node, producer, topic):
    """Writes rounds of records until most logs have two flushes in the journal. Returns when each round was stored."""
    stored_at = []
    journal = node.data / frames.PATH
    with Admin(node.servers) as admin:
        admin.create_topic(topic, partitions=PARTITIONS, fsync="interval", fsync_interval=f"{INTERVAL_MS}ms")
        folder = admin.describe_topic(topic).id.encode()
    while not journal.exists() or journal.read_bytes().count(folder) < 2 * PARTITIONS:
        write_round(producer, topic, stored_at)
    return stored_at


def write_round(producer, topic, stored_at):
    for partition in range(PARTITIONS):
        producer.send(topic, b"%d" % len(stored_at), partition=partition)
    producer.flush()
    stored_at.append(time.monotonic())


def rounds_after_a_power_cut(node, disk, topic):
    """Returns how many rounds each partition has kept."""
    disk.cut_power()
    node.kill()
    disk.switch_on()
    values = stored(node.start(), topic)
    for own in values.values():
        assert own == [b"%d" % number for number in range(len(own))]
    return [len(values[partition]) for partition in range(PARTITIONS)]


@pytest.mark.parametrize("skips_flush", [False, pytest.param(True, marks=pytest.mark.long)])
def test_what_a_shared_flush_has_covered_is_there_after_a_power_cut(tmp_path, disk, monkeypatch, skips_flush):
    if skips_flush:
        (tmp_path / "sitecustomize.py").write_text(SKIP_THE_SHARED_FLUSH)
        monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    with running_node(tmp_path) as node, Producer(node.servers) as producer:
        write_until_flushes_are_shared(node, producer, "t")
        flushed = [partition.flushed_offset for partition in node.admin.describe_topic("t").partitions]
        kept = rounds_after_a_power_cut(node, disk, "t")
    assert all(map(int.__ge__, kept, flushed)) != skips_flush, (kept, flushed)


@pytest.mark.long
@pytest.mark.timed
def test_a_power_cut_loses_nothing_that_is_older_than_the_interval_and_a_flush(tmp_path, disk):
    rng = random.Random(0)
    with running_node(tmp_path) as node:
        for topic in (f"cut-{number}" for number in range(12)):
            with Producer(node.servers) as producer:
                stored_at = write_until_flushes_are_shared(node, producer, topic)
                for _ in range(rng.randrange(100)):
                    write_round(producer, topic, stored_at)
            safe_until = time.monotonic() - (INTERVAL_MS + TICK_MAX_MS + FLUSH_MS) / 1000
            due = sum(at <= safe_until for at in stored_at)
            assert min(rounds_after_a_power_cut(node, disk, topic)) >= due > 0
            node.admin.delete_topic(topic)


def shown_values(path):
    lines = CliRunner().invoke(show, [str(path), "--records", "--json"]).stdout.splitlines()
    return {record["value"] for line in lines for record in json.loads(line).get("records") or ()}


def test_records_that_are_only_in_the_journal_are_shown_and_its_damage_is_a_finding(tmp_path, disk):
    with running_node(tmp_path) as node:
        with Admin(node.servers) as admin:
            admin.create_topic("t", partitions=PARTITIONS)
        journal = node.data / frames.PATH
        sent = set()
        with Producer(node.servers) as producer:
            while not journal.exists() or journal.read_bytes().count(b"ZBJF") < 5:
                for partition in range(PARTITIONS):
                    sent.add(value := f"record {len(sent)}")
                    producer.send("t", value.encode(), partition=partition)
                producer.flush()
        disk.cut_power()
        node.kill()
        disk.switch_on()
        segments = b"".join(path.read_bytes() for path in node.data.glob("topics/*/*/*.log"))
        assert not all(value.encode() in segments for value in sent)
        verified = CliRunner().invoke(verify, [str(node.data)])
        assert verified.exception is None, verified.output
        (node.data / "topics" / frames.NAME).mkdir()  # only a file of this name is a journal
        assert shown_values(node.data / "topics") == sent
        (node.data / "topics" / frames.NAME).rmdir()
        (topic,) = node.data.glob("topics/*")
        (tmp_path / "link").symlink_to(topic)
        assert shown_values(tmp_path / "link") == sent
        assert shown_values(topic / "0" / "..") == sent
        (node.data / "node.json").rename(node.data / "moved")
        assert shown_values(topic) == sent
        (node.data / "moved").rename(node.data / "node.json")
        with journal.open("r+b") as file:
            file.write(b"?")
        assert "is damaged or lost" in str(CliRunner().invoke(show, [str(node.data)]).exception)
        (topic / "0").rename(disk.folder / "lost")
        assert "is damaged or lost" in CliRunner().invoke(verify, [str(node.data)]).output
        (disk.folder / "lost").rename(topic / "0")
        intact = shown_values(journal.parent)
        node.start()
        wait_for(lambda: any("the damaged journal" in one.sentence for one in losses(node)), 30, "the finding")
        assert shown_values(node.data / "set-aside") == intact
        shutil.rmtree(node.data / "set-aside")
        wait_for(lambda: all(one.code != "records_set_aside" for one in losses(node)), 30, "the end of the finding")
