"""The sink and the source `parquet:` on a real node."""

from __future__ import annotations

import errno
import gc
import random
import re
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from types import SimpleNamespace
from unittest.mock import Mock

import pyarrow.parquet as pq
import pytest
from support.archives import Archive, archived, data_files
from support.bridges import fill, numbers, stored, values, wait_for_position
from support.metrics import metrics_of
from support.patience import PATIENCE

from zbroker import Forbidden, Producer
from zbroker.client.admin.batch_client import BatchClient
from zbroker.client.admin.partition_history import find_topic
from zbroker.client.network.routed_request import RoutedRequest
from zbroker.data.archive.file_writer import Spool
from zbroker.data.bridge.endpoint import BridgeRun
from zbroker.data.bridge.parquet import present_records
from zbroker.data.bridge.parquet import schedule as parquet_schedule
from zbroker.data.bridge.parquet.source import ParquetSource
from zbroker.data.bridge.run import run_bridge
from zbroker.data.bridge.settings import BridgeSettings, parse_sink, parse_source
from zbroker.testing.nodes import wait_for

MARCH_3 = 1_772_496_000_000
DAY = 86_400_000


def test_an_archive_that_stops_at_a_time_warns_of_a_late_upload(archive, topic, servers):
    with Producer(servers) as producer:
        for day in 0, *[2] * 9, 0:
            producer.send(topic, bytes(100_000), partition=0, timestamp=MARCH_3 + day * DAY).result()
    assert "the first at offset 10;" in archive.catch_up("--until", "2026-03-04T00:00Z")


def test_a_period_is_replayed_byte_for_byte(archive, admin, servers, name, run):
    admin.create_topic(name, 2)
    admin.create_topic(f"{name}.replay", 2)
    contents = [(b"\xff", b'{"a":  1.50}'), (None, b""), (b"", None), (b"k", b"\x00\xfe"), (b"k", b"21.5")]
    with Producer(servers) as producer:
        for day in (1, 0, 2, 1):
            for number, (key, value) in enumerate(contents):
                headers = [("h", b"\xff"), ("h", None)][:number]
                producer.send(name, value, key, number % 2, MARCH_3 + day * DAY + number, headers)
    assert archive.catch_up() == ""
    assert [path.name for path in data_files(archive.folder)] == [
        "2026-03-04_p0_000001_g1_0-11.parquet",
        "2026-03-04_p1_000001_g1_0-7.parquet",
    ]
    assert [one.offset for one in admin.describe_group(name).offsets] == [12, 8]

    period = ("--from", "2026-03-04T00:00Z", "--until", "2026-03-05T00:00Z")
    status, said = run(f"parquet:{archive.folder}", f"topic:{name}.replay", *period)
    assert (status, "10 messages, 0 dropped" in said) == (0, True), said

    def contents_of(topic):
        records = sorted(stored(servers, topic), key=lambda one: one.partition)
        return [(one.partition, one.key, one.value, one.headers, one.timestamp) for one in records]

    assert contents_of(f"{name}.replay") == [one for one in contents_of(name) if (one[-1] - MARCH_3) // DAY == 1]
    assert "add the folder of one of its topics" in run(f"parquet:{archive.root}", f"topic:{name}.replay")[1]


def fetch(run, archive, target, *options):
    """Runs a bridge from the archive. Returns how many records it has skipped, and whether it warns of their order."""
    status, said = run(f"parquet:{archive.folder}", f"topic:{target}", *options)
    assert status == 0, said
    skipped = re.search(r"skipped (\d+) record", said)
    return int(skipped[1]) if skipped else 0, "earlier records behind later records" in said


def test_a_period_that_is_replayed_again_is_stored_once(archive, admin, servers, topic, run):
    target = admin.create_topic(f"{topic}.replay").name
    archive.send(*numbers(0, 3), timestamps=[MARCH_3 + day * DAY for day in range(3)])
    archive.catch_up()
    assert fetch(run, archive, target, "--from", "2026-03-04T00:00Z", "--until", "2026-03-05T00:00Z") == (0, False)
    assert fetch(run, archive, target, "--from", "2026-03-04T00:00Z") == (1, False)
    assert fetch(run, archive, target) == (2, True)
    assert fetch(run, archive, target) == (3, False)
    assert values(servers, target) == [b"1", b"2", b"0"]
    admin.delete_records(target, 0, 1)
    assert fetch(run, archive, target) == (2, True)
    assert values(servers, target) == [b"2", b"0", b"1"]
    admin.delete_topic(target)
    admin.create_topic(target)
    assert fetch(run, archive, target) == (0, False)
    assert values(servers, target) == numbers(0, 3)
    said = run(f"parquet:{archive.folder}", f"topic:{topic}")[1]
    assert ("count twice" in said, "create that topic anew" in said) == (True, False)
    assert values(servers, topic) == numbers(0, 3)


def test_only_a_record_that_is_really_there_is_skipped(archive, admin, servers, topic, run):
    target = admin.create_topic(f"{topic}.replay", 2).name
    record = {"key": b"", "value": b"", "partition": 0, "timestamp": MARCH_3, "headers": [("h", b"1")]}
    differences = [{}, {"key": None}, {"value": None}, {"partition": 1}, {"timestamp": MARCH_3 + 1}, {"headers": []}]
    with Producer(servers) as producer:
        for difference in differences:
            producer.send(topic, **record)
            producer.send(target, **record | difference)
    archive.catch_up()
    assert fetch(run, archive, target) == (1, False)
    assert fetch(run, archive, target, "--partition", "key") == (6, False)
    assert len(stored(servers, target)) == 11


def test_a_table_gets_its_records_again_and_ends_with_the_archived_value(archive, admin, servers, topic, run):
    target = admin.create_topic(f"{topic}.table", cleanup="compact").name
    archive.send(b"old", b"new", keys=[b"k", b"k"], timestamp=MARCH_3)
    archive.catch_up()
    fill(servers, target, [b"new"], [b"k"], timestamp=MARCH_3)
    assert fetch(run, archive, target) == (0, False)
    assert values(servers, target)[-1] == b"new"


def test_a_user_who_may_not_read_the_topic_is_warned(archive, admin, servers, topic, run, monkeypatch):
    target = admin.create_topic(f"{topic}.replay").name
    archive.send(b"1")
    archive.catch_up()
    monkeypatch.setattr(present_records, "poll_skipping", Mock(side_effect=Forbidden("no right")))
    status, said = run(f"parquet:{archive.folder}", f"topic:{target}")
    assert (status, "stored again, since it cannot be read" in said) == (0, True), said
    assert values(servers, target) == [b"1"]


@pytest.mark.skipif(sys.platform != "linux", reason="the claim is an abstract socket")
def test_a_replay_waits_for_a_running_replay_into_its_topic(archive, admin, servers, topic, monkeypatch):
    target = admin.create_topic(f"{topic}.replay").name
    archive.send(b"1")
    archive.catch_up()
    settings = BridgeSettings(parse_source(f"parquet:{archive.folder}"), parse_sink(f"topic:{target}"), servers)
    said = []
    may_step = threading.Event()
    step = ParquetSource.step
    monkeypatch.setattr(ParquetSource, "step", lambda source: may_step.wait() and step(source))
    monkeypatch.setattr("zbroker.data.bridge.endpoint.RETRY_S", 0.01)
    with ThreadPoolExecutor() as pool:
        runs = [pool.submit(run_bridge, BridgeRun(settings, said.append, said.append)) for _ in range(2)]
        try:
            wait_for(lambda: any("another bridge on this machine" in line for line in said), PATIENCE)
        finally:
            may_step.set()
    assert [one.result() for one in runs] == [None, None]
    assert values(servers, target) == [b"1"]


def test_without_raw_bytes_misfits_are_kept_and_a_replay_is_refused(archive, topic, run):
    archive.send({"v": 1}, {"v": 2}, {"v": "n/a"})
    assert "has the type double, and is null in place of 1 value" in archive.catch_up("--no-raw")
    table = pq.read_table(archive.folder)
    assert "_raw" not in table.column_names
    assert table["_misfits"].to_pylist() == [None, None, '{"v":"n/a"}']
    status, said = run(f"parquet:{archive.folder}", f"topic:{topic}")
    assert (status, "was written with --no-raw" in said) == (1, True)


def test_the_files_say_how_far_the_archive_is(archive, topic, admin):
    for first in (0, 3, 6):
        archive.record(first, first + 3)
        archive.catch_up()
    admin.reset_group(topic, "earliest")
    archive.catch_up("--group", f"{topic}.other")
    oldest, _, newest = data_files(archive.folder)
    newest.unlink()
    oldest.unlink()
    assert archive.catch_up() == ""
    assert archived(archive.folder) == list(range(3, 9))


def test_a_fetch_is_freed_without_the_garbage_collector(archive, topic, servers):
    """A bridge collects so seldom that its memory would grow with the bytes that it reads."""

    def count_requests():
        return len([one for one in gc.get_objects() if type(one) is RoutedRequest])

    archive.record(0, 10)
    with BatchClient(servers, PATIENCE) as client:
        found = find_topic(client, topic)
        gc.collect()
        gc.disable()
        try:
            before = count_requests()
            for _ in range(20):
                client.read(found, 0, 0, size=1 << 20)
            assert count_requests() < before + 10
        finally:
            gc.enable()


def test_files_end_at_their_size(archive, topic, monkeypatch):
    monkeypatch.setattr(parquet_schedule, "FILE_BYTES", 1000)
    for first in range(0, 600, 200):
        archive.record(first, first + 200)
    archive.catch_up()
    assert len(data_files(archive.folder)) >= 3
    assert archived(archive.folder) == list(range(600))


def test_records_that_retention_took_first_are_reported(archive, topic, admin, caplog):
    archive.record(0, 3)
    archive.catch_up()
    archive.record(3, 9)
    admin.delete_records(topic, 0, 5)
    assert archive.numbers() == [0, 1, 2, 5, 6, 7, 8]
    assert f"offsets 3 to 4 of {topic}/0 were deleted before they were archived" in caplog.text
    assert f"offsets 3 to 4 of {topic}/0 were deleted before the bridge read them" in archive.catch_up(status=1)
    assert archive.catch_up() == ""
    assert archive.numbers() == [0, 1, 2, 5, 6, 7, 8]
    assert f"the archive lacks 2 offsets of {topic}/0, the first at 3" in caplog.text


@pytest.mark.parametrize("code", [errno.ENOSPC, errno.EDQUOT])
def test_a_full_store_makes_the_bridge_wait(archive, topic, monkeypatch, code):
    write_to = Spool.write_to

    def fail_once(spool, file, **options):
        monkeypatch.setattr(Spool, "write_to", write_to)
        file.write(b"PAR1")
        raise OSError(code, "No space left on device")

    monkeypatch.setattr(Spool, "write_to", fail_once)
    archive.record(0, 3)
    assert "No space left on device; the bridge keeps trying" in archive.catch_up()
    assert archived(archive.folder) == [0, 1, 2]
    assert list(archive.root.rglob("*.draft")) == []


def test_the_metrics_say_which_records_wait_for_the_next_file(archive, topic, admin, bridge, shared_node):
    archive.record(0, 3)
    bridge(*archive.arguments).ready()
    series = f'zbroker_group_waiting_records{{group="{topic}",partition="0",topic="{topic}"}}'
    wait_for(lambda: metrics_of(shared_node).get(series) == 3, PATIENCE, "the waiting records")
    assert admin.describe_group(topic).lag == 3


def test_a_share_that_is_not_mounted_is_noticed(archive, topic, admin, bridge):
    first = bridge(*archive.arguments, "--every", "200ms").ready()
    archive.record(0, 3)
    wait_for_position(admin, topic, 3)
    share = archive.root.rename(archive.root.with_name("share"))
    archive.root.mkdir()
    archive.record(3, 6)
    first.wait_to_say("mount the share")
    assert first.stop() == 0
    bridge(*archive.arguments, "--every", "200ms").wait_to_say("holds no archive, although the group")
    assert list(archive.root.iterdir()) == []
    share.replace(archive.root)
    wait_for_position(admin, topic, 6)
    assert archived(archive.folder) == list(range(6))


def test_a_bridge_writes_when_a_quarter_of_the_retention_size_waits(archive, name, admin, bridge):
    admin.create_topic(name, retention_size="8MiB")
    archive.record(0, 1)
    bridge(*archive.arguments).ready()
    wait_for_position(admin, name, 0)
    assert data_files(archive.folder) == []
    archive.send(*({"n": n, "noise": random.Random(n).randbytes(250_000).hex()} for n in range(1, 10)))
    wait_for(lambda: data_files(archive.folder), PATIENCE, "a file")


def test_a_bridge_warns_when_half_of_the_retention_is_used(archive, topic, admin, servers, monkeypatch):
    admin.alter_topic(topic, retention="7d")
    archive.record(0, 3)
    archive.catch_up()
    archive.record(3, 6)
    warnings = []
    job = BridgeRun(
        BridgeSettings(parse_source(f"topic:{topic}"), parse_sink("parquet:x"), group=topic), print, warnings.append
    )
    with BatchClient(servers, PATIENCE) as client:
        for days, count in ((3, 0), (4, 1)):
            later = time.time() + timedelta(days).total_seconds()
            clock = SimpleNamespace(time=lambda later=later: later, strftime=time.strftime, localtime=time.localtime)
            monkeypatch.setattr(parquet_schedule, "time", clock)
            parquet_schedule._warn_of_risks(job, client)
            assert len(warnings) == count
    assert "are not in parquet:x yet, and retention may delete them from" in warnings[0]


def test_only_committed_records_are_archived(archive, topic, servers, caplog):
    with Producer(servers, transactional_id=topic) as producer:
        with pytest.raises(KeyError), producer.transaction() as transaction:  # noqa: PT012
            transaction.send(topic, b'{"n": -1}').result()
            raise KeyError
        with producer.transaction() as transaction:
            transaction.send(topic, b'{"n": 1}')
        archive.catch_up()
        with producer.transaction() as transaction:
            transaction.send(topic, b'{"n": 2}').result()
            assert archive.numbers() == [1]
            assert "an open transaction holds back" in caplog.text
    caplog.clear()
    archive.catch_up()
    assert archived(archive.folder) == archive.numbers() == [1, 2]
    assert caplog.text == ""


def test_a_new_topic_of_the_same_name_begins_a_generation(archive, topic, admin):
    archive.record(0, 5)
    archive.catch_up()
    admin.delete_topic(topic)
    admin.create_topic(topic)
    archive.record(10, 18)
    expected = [*range(5), *range(10, 18)]
    assert archive.numbers() == expected
    archive.catch_up()
    assert archived(archive.folder) == archive.numbers() == expected
    assert archived(archive.folder, "_generation") == [1] * 5 + [2] * 8


def test_a_restored_topic_continues_its_archive(site, run, name, tmp_path):
    archive = Archive(site.servers, run, name, tmp_path / "archive")
    archive.record(0, 3)
    archive.catch_up()
    archive.record(3, 5)
    site.back_up()
    site.restore()
    archive.record(10, 13)
    expected = [*range(5), *range(10, 13)]
    assert archive.numbers() == expected
    assert archive.catch_up() == ""
    assert set(archived(archive.folder, "_generation")) == {1}

    site.restore()  # the last file has records of the backup, and of a topic that this one does not continue
    archive.record(20, 25)
    expected += range(20, 25)
    assert archive.numbers() == expected
    archive.catch_up()
    assert archived(archive.folder) == archive.numbers() == expected
    assert archived(archive.folder, "_generation") == [1] * 8 + [2] * 5


def test_after_an_old_image_the_records_show_where_the_log_diverged(site, run, name, tmp_path):
    raw = Archive(site.servers, run, name, tmp_path / "raw")
    lean = Archive(site.servers, run, name, tmp_path / "lean", group="lean")
    options = {raw: (), lean: ("--no-raw",)}
    raw.record(0, 5)
    site.take_image()
    for first in (5, 8):
        raw.record(first, first + 3)
        for archive in options:
            archive.catch_up(*options[archive])
    site.boot_image()
    raw.record(100, 102)
    assert raw.numbers() == lean.numbers() == [*range(11), 100, 101]
    raw.record(102, 109)
    for archive in options:
        assert archive.numbers() == [*range(11), *range(100, 109)]
        assert "from offset 5 on" in archive.catch_up(*options[archive])
        assert archived(archive.folder) == archive.numbers() == [*range(11), *range(100, 109)]
        assert archive.catch_up(*options[archive]) == ""
