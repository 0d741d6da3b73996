"""Only an outbox's owner can read its files."""

import contextlib
import os
import shutil
import sqlite3

import pytest

from zbroker import InvalidRequest, Producer
from zbroker.base.system import WINDOWS
from zbroker.client.outbox.store import OutboxStore
from zbroker.testing.nodes import free_ports

pytestmark = pytest.mark.skipif(WINDOWS, reason="Windows has no modes")
SMALL = 64 << 10


@pytest.fixture(autouse=True)
def open_umask():
    before = os.umask(0)
    yield
    os.umask(before)


@contextlib.contextmanager
def with_a_record(file):
    producer = Producer(f"127.0.0.1:{free_ports(1)}", outbox=file, outbox_bytes=SMALL)
    try:
        producer.send("t", b"secret").result()
        yield producer
    finally:
        producer.close(0)


def modes(folder):
    return {file.name: file.stat().st_mode & 0o777 for file in folder.iterdir()}


def test_new_files_are_private(tmp_path):
    with with_a_record(tmp_path / "box"):
        assert modes(tmp_path) == dict.fromkeys(["box", "box-wal", "box-lock", "box-reserve"], 0o600)


def test_the_files_that_an_earlier_version_left_become_private(tmp_path):
    left = tmp_path / "left[1]"
    (tmp_path / "running").mkdir()
    with with_a_record(tmp_path / "running" / "box"):
        shutil.copytree(tmp_path / "running", left, copy_function=shutil.copyfile)
    for name in ("box.damaged-1", "box.damaged-1-wal", "box-notes"):
        (left / name).touch()
    assert set(modes(left).values()) == {0o666}
    with with_a_record(left / "box") as producer:
        assert producer._outbox.loop.count == 2
        assert {name: mode for name, mode in modes(left).items() if mode != 0o600} == {"box-notes": 0o666}


def test_a_damaged_file_is_private_once_it_is_set_aside(tmp_path):
    (tmp_path / "box").write_bytes(b"damaged" * 1000)
    with with_a_record(tmp_path / "box"):
        assert modes(tmp_path)["box.damaged-1"] == 0o600


def test_another_programs_database_keeps_its_mode(tmp_path):
    with contextlib.closing(sqlite3.connect(tmp_path / "other")) as database:
        database.execute("create table sales (amount)")
    before = modes(tmp_path)
    with pytest.raises(InvalidRequest, match="another program"):
        OutboxStore(tmp_path / "other", SMALL).open()
    assert modes(tmp_path) == before


@pytest.mark.skipif(WINDOWS or os.geteuid() != 0, reason="needs root")
def test_the_lock_of_roots_program_belongs_to_the_outboxs_owner(tmp_path):
    (tmp_path / "box").touch()
    os.chown(tmp_path / "box", 4711, 4711)
    with contextlib.closing(OutboxStore(tmp_path / "box", SMALL)) as store:
        store.open()
        assert (tmp_path / "box-lock").stat().st_uid == 4711
