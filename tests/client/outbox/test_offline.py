"""A producer with an outbox where no node answers: its arguments, its file and its end."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sqlite3
import subprocess
import sys
import textwrap
import threading

import pytest
from client.outbox.devices import logged, numbers
from support.patience import PATIENCE

from zbroker import (
    AsyncProducer,
    BufferFull,
    ClientClosed,
    InvalidRequest,
    InvalidTopic,
    Producer,
    UnsupportedVersion,
    WaitTimedOut,
)
from zbroker.base.system import WINDOWS
from zbroker.client.network import sockets
from zbroker.client.outbox import lock, outbox, store
from zbroker.client.outbox.contents import Change, Chunk
from zbroker.client.outbox.store import OutboxStore
from zbroker.testing.nodes import free_ports, wait_for


@pytest.fixture
def nowhere():
    return f"127.0.0.1:{free_ports(1)}"


@pytest.fixture
def file(tmp_path):
    return tmp_path / "outbox.db"


@contextlib.contextmanager
def opened(nowhere, file, **options):
    producer = Producer(nowhere, outbox=file, **options)
    try:
        yield producer
    finally:
        producer.close(0)


def waiting(file):
    with contextlib.closing(OutboxStore(file, 1 << 30)) as opened:
        return [
            record.value
            for topic in opened.open()
            for chunk in opened.read_waiting(topic, 1 << 30)
            for record in chunk.records()
        ]


def python(script, *arguments):
    command = [sys.executable, "-W", "ignore", "-c", textwrap.dedent(script), *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE)


def trouble_of(producer):
    with pytest.raises(WaitTimedOut) as raised:
        producer.drain(0)
    return raised.value.details["trouble"] and str(raised.value)


def test_a_delivery_means_that_the_record_is_saved(nowhere, file):
    called = []
    with opened(nowhere, file, linger_ms=60_000) as producer:
        delivery = producer.send(
            "t", b"1", timestamp=5, partition=3, on_delivery=lambda *outcome: called.append(outcome)
        )
        metadata = delivery.result(PATIENCE)
        assert (metadata.partition, metadata.offset, metadata.timestamp, metadata.durability) == (-1, -1, 5, "outbox")
        sentence = wait_for(lambda: trouble_of(producer), PATIENCE)
        assert "the outbox still has 1 record after 0 s, and keeps uploading; no server answers" in sentence
    assert called == [(metadata, None)]
    assert waiting(file) == [b"1"]


@pytest.mark.slow
def test_closing_saves_the_buffer_and_does_not_wait_for_an_upload_while_offline(nowhere, file, caplog, monkeypatch):
    monkeypatch.setattr(outbox, "CLOSE_UPLOAD", 10 * PATIENCE)
    with opened(nowhere, file, linger_ms=60_000) as producer:
        producer.send("t", b"0")
    with Producer(nowhere, outbox=file, linger_ms=60_000, delivery_timeout=10 * PATIENCE) as producer:
        producer.send_many("t", numbers(1, 3))
    assert waiting(file) == numbers(0, 3)
    assert f"the outbox {file} keeps 3 records for the next start: no server answers" in logged(caplog)[-1]


@pytest.mark.slow
def test_a_name_server_that_never_answers_delays_nothing(file, monkeypatch):
    asked = threading.Event()
    monkeypatch.setattr(sockets, "resolve_in_background", lambda _host, _done: asked.set())
    with opened("plant.invalid:5550", file) as producer:
        producer.send("t", b"1").result(PATIENCE)
        assert asked.wait(PATIENCE)
        producer.send("t", bytes(5 << 20)).result(PATIENCE)  # above the default max_batch
    assert len(waiting(file)) == 2


def test_a_wait_for_the_upload_ends_when_the_producer_is_closed(nowhere, file):
    with opened(nowhere, file) as producer:
        producer.send("t", b"1")

        def close_once_it_waits():
            wait_for(lambda: producer._outbox.loop.waits, PATIENCE)
            producer.close(0)

        closer = threading.Thread(target=close_once_it_waits)
        closer.start()
        with pytest.raises(ClientClosed):
            producer.drain()
        closer.join()


def test_a_full_outbox_raises_and_keeps_all_that_it_took(nowhere, file):
    taken = []
    with opened(nowhere, file, outbox_bytes=200_000, block_on_full=False) as producer:
        with pytest.raises(BufferFull, match="outbox_bytes"):  # noqa: PT012
            for value in numbers(0, 100):
                producer.send("t", value.ljust(10_000)).result(PATIENCE)
                taken.append(value.ljust(10_000))
        with pytest.raises(BufferFull) as raised:
            producer.send_many("t", [b"1"])
        assert raised.value.details["accepted"] == 0
    assert waiting(file) == taken
    assert file.stat().st_size < 220_000

    async def send_one_more():
        producer = AsyncProducer(nowhere, outbox=file, outbox_bytes=200_000, max_block=0.01)
        with pytest.raises(BufferFull, match="outbox_bytes"):
            await producer.send("t", b"1")
        with pytest.raises(WaitTimedOut, match=f"still has {len(taken)} records"):
            await producer.drain(0)
        await producer.close(0)

    asyncio.run(send_one_more())


@pytest.mark.parametrize("name", ["two words", "__offsets", "\udcff"])
def test_a_name_that_no_topic_can_have_is_not_saved(nowhere, file, name):
    with opened(nowhere, file) as producer:
        assert isinstance(producer.send(name, b"1").exception(PATIENCE), InvalidTopic)
    assert waiting(file) == []


@pytest.mark.parametrize(
    ("options", "sentence"),
    [
        ({"acks": "leader"}, 'an outbox needs acks="all"'),
        ({"transactional_id": "a"}, "has no transactions"),
        ({"outbox_bytes": 1000}, "65536 or more"),
        ({"outbox_bytes": "1GiB"}, "a whole number"),
        ({"outbox": ""}, "the path of a file"),
        ({"outbox": True}, "the path of a file"),
        ({"outbox": "missing/outbox.db"}, "create the folder .*missing"),
        ({"outbox": "."}, "cannot be opened"),
        ({"serializer": "xml"}, "serializer"),
    ],
)
def test_a_wrong_argument_is_refused_before_a_file_is_made(nowhere, tmp_path, monkeypatch, options, sentence):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(InvalidRequest, match=sentence):
        Producer(nowhere, **{"outbox": "outbox.db"} | options)
    assert list(tmp_path.iterdir()) == []


# The file ---


def test_a_second_producer_is_refused_until_the_first_is_closed(nowhere, file, monkeypatch):
    monkeypatch.setattr(store, "LOCK_TIMEOUT", 0)
    for _ in ("a new file", "an old file"):
        with opened(nowhere, file), pytest.raises(InvalidRequest, match="is in use"):
            Producer(nowhere, outbox=file)


def test_a_damaged_file_is_renamed_and_reported(nowhere, file, caplog):
    for number in (1, 2):
        file.write_bytes(b"no database" * 100)
        with opened(nowhere, file) as producer:
            producer.send("t", b"new")
        assert waiting(file) == [b"new"]
        assert file.with_suffix(f".db.damaged-{number}").read_bytes() == b"no database" * 100
        assert any(f"is kept as outbox.db.damaged-{number}" in line for line in logged(caplog))


def test_a_file_that_is_cut_short_counts_as_damaged(nowhere, file):
    with opened(nowhere, file) as producer:
        producer.send("t", bytes(100_000))
    os.truncate(file, 3000)
    with opened(nowhere, file):
        assert file.with_suffix(".db.damaged-1").stat().st_size == 3000


@pytest.mark.parametrize("position", [18, 19, 47], ids=["write version", "read version", "schema format"])
def test_a_bad_format_byte_counts_as_damage(nowhere, file, position):
    with opened(nowhere, file) as producer:
        producer.send("t", b"old")
    damaged = bytearray(file.read_bytes())
    damaged[position] = 9
    file.write_bytes(damaged)
    with opened(nowhere, file) as producer:
        producer.send("t", b"new")
    assert waiting(file) == [b"new"]
    assert file.with_suffix(".db.damaged-1").read_bytes() == damaged


@pytest.mark.slow
@pytest.mark.skipif(WINDOWS, reason="Windows does not tell a file's blocks")
@pytest.mark.parametrize("sparse_bytes", [0, store.RESERVE_BYTES_MAX], ids=["new", "left sparse"])
def test_the_reserve_takes_room_without_fallocate(file, monkeypatch, sparse_bytes):
    monkeypatch.delattr(os, "posix_fallocate", raising=False)  # as on macOS
    reserve = file.with_suffix(".db-reserve")
    reserve.touch()
    os.truncate(reserve, sparse_bytes)
    OutboxStore(file, 1 << 30).check_room()
    assert reserve.stat().st_blocks * 512 >= reserve.stat().st_size == store.RESERVE_BYTES_MAX


def test_a_lock_that_its_holder_has_just_removed_does_not_count(file, monkeypatch):
    first, second, third = (lock.OutboxLock(file) for _ in range(3))
    assert first.acquire(0)

    def lock_after_a_change_of_holder(descriptor):
        monkeypatch.undo()
        first.release()
        assert third.acquire(0)
        lock.lock_file(descriptor)

    monkeypatch.setattr(lock, "lock_file", lock_after_a_change_of_holder)
    assert not second.acquire(0)
    third.release()
    assert list(file.parent.iterdir()) == []


def test_a_wal_is_renamed_with_its_file(file):
    opened = OutboxStore(file, 1 << 20)
    opened.open()
    opened.close()
    file.with_suffix(".db-wal").write_bytes(b"frames")
    assert opened.set_aside().name == "outbox.db.damaged-1"
    assert sorted(path.name for path in file.parent.iterdir()) == ["outbox.db.damaged-1", "outbox.db.damaged-1-wal"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("statement", "error", "sentence"),
    [
        ("pragma user_version = 2", UnsupportedVersion, "has format 2, and this version knows 1"),
        ("pragma application_id = 0", InvalidRequest, "another program's database"),
    ],
)
def test_a_file_of_a_newer_version_or_another_program_stays_unchanged(nowhere, file, statement, error, sentence):
    with opened(nowhere, file) as producer:
        producer.send("t", b"1")
    with contextlib.closing(sqlite3.connect(file)) as database:
        database.execute(statement)
    before = {path: path.read_bytes() for path in file.parent.iterdir()}
    with pytest.raises(error, match=sentence):
        Producer(nowhere, outbox=file)
    assert {path: path.read_bytes() for path in file.parent.iterdir()} == before


def test_a_read_error_is_no_damage(nowhere, file, monkeypatch):
    with opened(nowhere, file) as producer:
        producer.send("t", b"1")

    def fail(_self):
        error = sqlite3.OperationalError("disk I/O error")
        error.sqlite_errorcode = sqlite3.SQLITE_IOERR_READ
        raise error

    with monkeypatch.context() as patch:
        patch.setattr(OutboxStore, "_read_backlogs", fail)
        with pytest.raises(InvalidRequest, match=r"cannot be opened \(disk I/O error\)"):
            Producer(nowhere, outbox=file)
    assert waiting(file) == [b"1"]


@pytest.mark.slow
def test_an_emptied_file_shrinks(file):
    with contextlib.closing(OutboxStore(file, 1 << 30)) as opened:
        opened.open()
        opened.check_room()
        opened.write([Change("t", 0, 1, saved=[Chunk(1, 0, bytes(5 << 20))])])
        assert file.stat().st_size > 5 << 20
        opened.drop("t", only_refused=False)
        opened.shrink()
        assert file.stat().st_size + file.with_suffix(".db-wal").stat().st_size < 20_000


# Processes ---


@pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork")
def test_a_forked_child_leaves_the_file_to_its_parent(nowhere, file):
    done = python(
        """
        import gc, os, signal, sys
        from zbroker import ClientClosed, InvalidRequest, Producer

        producer = Producer(sys.argv[1], outbox=sys.argv[2])
        producer.send("t", b"before").result()
        if not os.fork():
            for use in (lambda: producer.send("t", b"child"), lambda: Producer(sys.argv[1], outbox=sys.argv[2])):
                try:
                    use()
                except (ClientClosed, InvalidRequest) as error:
                    print(type(error).__name__)
            producer.close()
            vars(producer._outbox.loop.store).clear()
            del producer
            gc.collect()
            sys.exit()
        os.wait()
        producer.send("t", b"after").result()
        os.kill(os.getpid(), signal.SIGKILL)
        """,
        nowhere,
        file,
    )
    assert (done.returncode, done.stdout.split()) == (-signal.SIGKILL, ["ClientClosed", "InvalidRequest"]), done.stderr
    assert waiting(file) == [b"before", b"after"]


@pytest.mark.skipif(not hasattr(os, "fork"), reason="Windows has no fork")
def test_a_child_that_outlives_its_parent_does_not_keep_the_lock(nowhere, file):
    done = python(
        """
        import os, sys
        from zbroker import Producer

        producer = Producer(sys.argv[1], outbox=sys.argv[2])
        producer.send("t", b"1").result()
        if os.fork():
            os._exit(0)
        from pathlib import Path
        from zbroker.client.outbox.lock import OutboxLock
        print(OutboxLock(Path(sys.argv[2])).acquire(float(sys.argv[3])), flush=True)
        os._exit(0)
        """,
        nowhere,
        file,
        PATIENCE / 2,
    )
    assert done.stdout == "True\n", done.stderr


def test_a_program_that_copies_its_open_outbox_keeps_others_out(nowhere, file):
    done = python(
        """
        import os, pathlib, subprocess, sys
        from zbroker import Producer

        producer = Producer(sys.argv[1], outbox=sys.argv[2])
        producer.send("t", b"before").result()
        for each in pathlib.Path(sys.argv[2]).parent.iterdir():
            each.open("rb").close()
        subprocess.run([sys.executable, "-m", "zbroker", "outbox", sys.argv[2]])
        producer.send("t", b"after").result()
        os._exit(0)
        """,
        nowhere,
        file,
    )
    assert waiting(file) == [b"before", b"after"]
    assert "is in use" in done.stderr


def test_a_program_that_ends_by_ctrl_c_without_closing_saves_its_buffer(nowhere, file):
    done = python(
        """
        import sys
        import os
        vars(os).pop("posix_fallocate", None)  # as on macOS and Windows
        from zbroker import Producer

        producer = Producer(sys.argv[1], outbox=sys.argv[2], linger_ms=60_000)
        producer.send("t", b"1")
        raise KeyboardInterrupt
        """,
        nowhere,
        file,
    )
    assert "keeps 1 record for the next start" in done.stderr
    assert waiting(file) == [b"1"]


def test_a_producer_without_an_outbox_imports_nothing_of_it(nowhere):
    done = python(
        """
        import sys
        from zbroker import AsyncProducer, Producer

        producer = Producer(sys.argv[1])
        producer.send("t", b"1", on_delivery=lambda *_: None)
        producer.close(0)
        print(*sys.modules)
        """,
        nowhere,
    )
    assert "zbroker.client.producer.producer" in done.stdout.split()
    assert [name for name in done.stdout.split() if "outbox" in name or "sqlite" in name] == []
