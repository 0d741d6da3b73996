"""A producer with an outbox and a real node: what users combine it with, keys, restores, and real disks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import random
import shutil
import subprocess
import sys
import time

import pytest
from client.outbox.devices import logged, numbers
from support.bridges import stored
from support.loop_disk import LoopDisk
from support.patience import PATIENCE

from zbroker import Admin, AsyncProducer, BufferFull, ClientClosed, Producer, WaitTimedOut
from zbroker.backup import backup, restore
from zbroker.client.outbox.clock_check import ClockCheck
from zbroker.shared.security.keys import cluster_key
from zbroker.testing.nodes import ClusterProcesses, free_ports, running_node, wait_for


@pytest.fixture(scope="module")
def plant(tmp_path_factory):
    """A node with keys."""
    folder = tmp_path_factory.mktemp("plant")
    cluster_key(folder / "cluster.key").write()
    with running_node(folder, key=folder / "cluster.key", topics={"fsync": "never"}) as node:
        node._admin = Admin(node.servers, PATIENCE, key=node.key)
        yield node


@pytest.fixture
def nowhere():
    return f"127.0.0.1:{free_ports(1)}"


def values(plant, topic):
    return [record.value for record in stored(plant.servers, topic, key=plant.key)]


def wait_for_trouble(producer, words):
    def says():
        with pytest.raises(WaitTimedOut) as raised:
            producer.drain(0)
        return words in str(raised.value)

    producer.flush(PATIENCE)
    wait_for(says, PATIENCE, words)


def test_records_arrive_as_from_a_producer_without_an_outbox(plant, nowhere, tmp_path):
    def send_all(producer, topic):
        producer.send(topic, {"a": 1}, key="k", headers={"unit": b"m"}, timestamp=1)
        producer.send(topic, None, key=["k", 2], timestamp=2)
        producer.send(topic, 3, key="k", partition=1, timestamp=3)
        producer.send_many(topic, range(50), keys=range(50), timestamps=range(10, 60), headers=[("many", None)])
        producer.send_many(topic, ["x", "y"], partition=2, timestamp=70)

    options = {"key": plant.key, "serializer": "json", "key_serializer": "msgpack", "compression": "zstd"}
    plant.admin.create_topics(["direct", "saved"], 3)
    with Producer(plant.servers, **options) as producer:
        send_all(producer, "direct")
        producer.drain(PATIENCE)
    producer = Producer(nowhere, outbox=tmp_path / "outbox.db", **options)
    send_all(producer, "saved")
    producer.close(0)
    with Producer(plant.servers, outbox=tmp_path / "outbox.db", **options) as producer:
        producer.drain(PATIENCE)

    def contents(topic):
        records = sorted(stored(plant.servers, topic, key=plant.key), key=lambda each: (each.partition, each.offset))
        return [(each.partition, each.timestamp, each.key, each.value, each.headers) for each in records]

    assert len(contents("saved")) == 55
    assert contents("saved") == contents("direct")


def test_asyncio_waits_at_a_full_outbox_until_its_topic_exists(plant, tmp_path):
    sent = [value.ljust(1000) for value in numbers(0, 300)]

    async def main():
        options = {"key": plant.key, "outbox": tmp_path / "outbox.db", "outbox_bytes": 100_000}
        async with AsyncProducer(plant.servers, **options) as producer:
            sending = asyncio.create_task(producer.send_many("tasks", sent))
            await asyncio.to_thread(wait_for, lambda: producer._producer._accumulator.full_reason, PATIENCE)
            assert not sending.done()
            await asyncio.to_thread(plant.admin.create_topic, "tasks")
            assert {each.durability for each in await (await sending)} == {"outbox"}
            await producer.drain(PATIENCE)

    asyncio.run(main())
    assert values(plant, "tasks") == sent


def test_records_wait_for_a_valid_key_and_a_right(plant, tmp_path):
    plant.admin.create_topic("guarded")
    key = tmp_path / "robot.key"
    plant.admin.add_user("removed", key, write="guarded")
    plant.admin.remove_user("removed")
    wait_for(lambda: is_refused(plant, key), PATIENCE, "the node to forget the key")
    with Producer(plant.servers, key=key, outbox=tmp_path / "outbox.db") as producer:
        producer.send("guarded", b"1")
        wait_for_trouble(producer, "does not know the key")
        producer.send("guarded", b"2").result(PATIENCE)
        user = plant.admin.add_user("robot", tmp_path / "new.key", write="other")
        os.replace(tmp_path / "new.key", key)
        wait_for_trouble(producer, "may not write")
        plant.admin.apply_users([type(user)(name="robot", write=("guarded",))])
        producer.drain(PATIENCE)
    assert values(plant, "guarded") == [b"1", b"2"]


def is_refused(plant, key):
    with Producer(plant.servers, key=key) as producer:
        return getattr(producer.send("missing", b"").exception(), "code", "") == "key_refused"


@pytest.mark.long
def test_a_restore_that_lacks_acknowledged_records_is_reported(plant, tmp_path, caplog, monkeypatch):
    monkeypatch.setenv("ZBROKER_KEY", plant.key)
    plant.admin.create_topic("restored")
    with Producer(plant.servers, key=plant.key, outbox=tmp_path / "outbox.db") as producer:
        producer.send("restored", b"in the backup")
        producer.drain(PATIENCE)
        backup(plant.servers, tmp_path / "backup", topics=["restored"])
        producer.send("restored", b"lost")
        producer.drain(PATIENCE)
        plant.admin.delete_topic("restored")
        producer.send("restored", b"meanwhile")
        restore(plant.servers, tmp_path / "backup")
        producer.drain(PATIENCE)
    assert values(plant, "restored") == [b"in the backup", b"meanwhile"]
    assert any("restored/0 has lost acknowledged records" in line for line in logged(caplog))


# Real disks ---


def fill_up(folder):
    """Takes all room that is left on a disk, as another program's log would."""
    with contextlib.suppress(OSError), (folder / "filler").open("ab", buffering=0) as filler:
        while True:
            filler.write(bytes(4096))
            os.posix_fallocate(filler.fileno(), 0, filler.tell() + shutil.disk_usage(folder).free // 2)
            filler.seek(0, os.SEEK_END)


@pytest.mark.slow
@pytest.mark.parametrize("filled_by", ["another program", pytest.param("the outbox", marks=pytest.mark.long)])
def test_an_outbox_on_a_full_disk_blocks_and_still_drains_after_a_restart(plant, nowhere, tmp_path, filled_by):
    topic = filled_by.replace(" ", "-")
    plant.admin.create_topic(topic)
    saved = []
    with LoopDisk(tmp_path, 40 << 20, "rw") as disk:
        options = {"key": plant.key, "outbox": disk.folder / "outbox.db"}
        producer = Producer(nowhere, block_on_full=False, **options)
        with pytest.raises(BufferFull, match="cannot be written"):  # noqa: PT012
            for number, value in enumerate(numbers(0, 1000)):
                if number == 30 and filled_by == "another program":
                    fill_up(disk.folder)
                delivery = producer.send(topic, value.ljust(100_000))
                saved.append((delivery, value))
                producer._accumulator.expedite_all()
                wait_for(lambda last=delivery: last.done() or producer._accumulator.full_reason, PATIENCE)
        with contextlib.suppress(ClientClosed):  # if a record has found no room
            producer.close(0)
        expected = [value for delivery, value in saved if delivery.exception(0) is None]
        assert len(expected) >= 30
        if filled_by == "another program":
            fill_up(disk.folder)
        with Producer(plant.servers, **options) as producer:
            producer.drain(PATIENCE)
            (disk.folder / "filler").unlink(missing_ok=True)
            producer.send(topic, b"room again")
            producer.drain(PATIENCE)
    assert [value.rstrip() for value in values(plant, topic)] == [*expected, b"room again"]


LOGGER = """
import itertools, os, random, sys, time
import contextlib
from zbroker import ClientClosed
from zbroker import Producer
from zbroker.client.network.network_client import NetworkClient
from zbroker.protocol.messages import ProduceReply

servers, file, run = sys.argv[1:]
rng, on_reply = random.Random(run), NetworkClient.on_reply

def lose_some(self, address, reply, body, now):
    if not isinstance(reply, ProduceReply) or rng.random() > 0.03:
        on_reply(self, address, reply, body, now)

def report(value):
    return lambda _metadata, error: error or os.write(1, value + b"\\n")

NetworkClient.on_reply = lose_some
producer = Producer(servers, outbox=file, request_timeout=0.5)
for number in itertools.count():
    value = b"%06d.%06d" % (int(run), number)
    producer.send("t", value, key=b"%d" % (number % 8), on_delivery=report(value))
    time.sleep(0.001)
"""


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("cuts", "nodes"), [(3, 1), pytest.param(48, 3, marks=pytest.mark.long)])
def test_power_cuts_on_a_real_file_system_lose_and_double_nothing(tmp_path, cuts, nodes):
    """The logger also throws replies away. Nodes are killed, and partitions are added."""
    rng = random.Random(cuts)
    report = tmp_path / "saved"
    line_bytes = 14
    with LoopDisk(tmp_path, 128 << 20, "commit=300") as disk, ClusterProcesses(tmp_path, nodes) as cluster:
        file = disk.folder / "outbox.db"
        cluster.admin.create_topic("t", 2, timestamp="append")
        for run in range(cuts):
            with report.open("ab") as output:
                enough = output.tell() + line_bytes * rng.randrange(100, 500)
                logger = subprocess.Popen(
                    [sys.executable, "-c", LOGGER, cluster.servers, file, str(run)], stdout=output
                )
            try:
                wait_for(lambda least=enough: report.stat().st_size > least, PATIENCE, "saved records")
                if run % 8 == 1:
                    cluster.admin.alter_topic("t", partitions=3 + run // 8)
                if run % 8 == 4:
                    cluster.kill(cluster.leader_of("t"))
                time.sleep(rng.uniform(0, 0.05))
                reported = report.stat().st_size
                disk.cut_power()
            finally:
                logger.kill()
                logger.wait()
            # A real cut also stops the logger. Here it runs on, and ext4 may confirm the flush that it has dropped.
            os.truncate(report, reported - reported % line_bytes)
            disk.switch_on()
            if run % 8 == 7:
                cluster.start(PATIENCE).wait_until_healed(PATIENCE)
        with Producer(cluster.servers, outbox=file) as producer:
            producer.drain(PATIENCE)
        records = sorted(stored(cluster.servers, "t"), key=lambda each: (each.timestamp, each.partition, each.offset))
        assert not list(disk.folder.glob("*.damaged*"))
    arrived = [record.value for record in records]
    saved = report.read_bytes().split()
    print(f"{cuts} power cuts: {len(saved)} saved, {len(arrived)} arrived")
    assert len(arrived) == len(set(arrived))
    assert set(saved) <= set(arrived)
    for key in numbers(0, 8):
        of_key = [record.value for record in records if record.key == key]
        assert of_key == sorted(of_key)


def finding_after_one_upload(node, admin, folder, monkeypatch, **options):
    """Returns the finding about a program with a fast clock that sends one record, and ends at once."""

    def findings():
        return [finding for finding in admin.cluster().findings if finding.code == "outbox_clock_differs"]

    monkeypatch.setattr(ClockCheck, "_wall", lambda _check: int((time.time() + 3 * 3600) * 1000))
    admin.create_topic("fast")
    with Producer(node.servers, outbox=folder / "outbox.db", **options) as producer:
        producer.send("fast", b"1")
        producer.drain(PATIENCE)
    wait_for(findings, PATIENCE)
    (finding,) = findings()
    return finding


def test_the_finding_of_a_wrong_clock_names_the_user(plant, tmp_path, monkeypatch):
    plant._admin.add_user("van8", tmp_path / "van8.key", write="fast")
    finding = finding_after_one_upload(plant, plant._admin, tmp_path, monkeypatch, key=tmp_path / "van8.key")
    assert finding.subject == "van8"
    assert "user van8 at 127.0.0.1" in finding.sentence


@pytest.mark.keyless("it is about a cluster without users")
def test_without_keys_the_finding_of_a_wrong_clock_names_the_address(tmp_path, monkeypatch):
    with running_node(tmp_path / "node") as node, Admin(node.servers, PATIENCE) as admin:
        assert finding_after_one_upload(node, admin, tmp_path, monkeypatch).subject == "127.0.0.1"
