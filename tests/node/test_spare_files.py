"""A disk on which the blocks that a node frees are not its own to use."""

from __future__ import annotations

import contextlib
import errno
import os
import subprocess
import sys

import pytest
from support.loop_disk import LoopDisk

from zbroker import Admin, Consumer, Producer
from zbroker.base.system import files as system
from zbroker.core.log import durable_file, file_names, set_aside
from zbroker.core.log.segment_copies import SegmentPart
from zbroker.node.disk import spare_files
from zbroker.node.disk.data_folder import DataFolder
from zbroker.node.disk.files import RealFiles
from zbroker.testing.nodes import running_node, wait_for

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="spare files need fallocate")
FILL = ["dd", "if=/dev/zero", "of=syslog", "bs=4k", "oflag=append", "conv=notrunc,fsync"]


@pytest.fixture
def files(tmp_path, monkeypatch):
    """Files that can be written only within the blocks that they have."""
    write = os.pwritev

    def write_within_blocks(fd, buffers, position):
        if position + sum(map(len, buffers)) > os.fstat(fd).st_blocks * 512:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(fd, buffers, position)

    with contextlib.closing(DataFolder(tmp_path, "a")) as folder:
        folder.fill_spares([200] * 8)
    monkeypatch.setattr(system, "pwritev", write_within_blocks)
    monkeypatch.setattr(system, "pwrite", lambda fd, data, position: write_within_blocks(fd, [data], position))
    folder = DataFolder(tmp_path, "a")
    with contextlib.closing(folder), contextlib.closing(RealFiles(tmp_path, reserve=folder.reserve)) as files:
        files.make_folder("metadata")
        yield files


@pytest.mark.slow
def test_a_small_file_is_replaced_more_often_than_there_are_spares(files):
    for size in range(30, 0, -1):
        durable_file.save(files, "metadata", "vote-state", b"x" * size)
        assert files.read("metadata/vote-state", 0, 99) == b"x" * size


def test_a_segment_with_erased_records_does_not_become_a_spare(files, tmp_path):
    files.write("metadata/vote-state", 0, [b"x"])  # a spare is lent, so the next replaced file could take its place
    old, new = (file_names.name(0, suffix) for suffix in (file_names.LOG, file_names.REWRITTEN))
    with pytest.raises(OSError, match="No space"):
        files.write(new, 0, [b"nil"])
    (tmp_path / old).write_bytes(b"Quillfeather")
    (tmp_path / new).write_bytes(b"nil")
    files.rename(new, old)
    assert [path for path in tmp_path.rglob("*") if path.is_file() and b"Quillfeather" in path.read_bytes()] == []


def test_the_metadata_log_grows_and_records_do_not(files):
    for number in range(100):
        files.write("metadata/0.log", number * 5000, [b"x" * 5000])
        files.truncate("metadata/0.log", (number + 1) * 5000)
    assert files.read("metadata/0.log", 0, 1 << 20) == b"x" * 500_000
    with pytest.raises(OSError, match="No space"):
        files.write("0.log", 0, [b"x"])


@pytest.mark.slow
def test_each_log_can_save_a_snapshot_of_many_producers(files):
    for log in [*range(8)] * 2:
        files.make_folder(f"topics/t/{log}")
        durable_file.save(files, f"topics/t/{log}", file_names.name(200, file_names.PRODUCER_SNAPSHOT), b"x" * 30_000)


def test_a_small_tail_is_set_aside(files, tmp_path, monkeypatch):
    def refuse(*_, **__):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    tail = b"x" * 70_000
    (tmp_path / "0.log").write_bytes(tail)
    folder = set_aside.new_folder(files, "topics/t/0", "start")
    with monkeypatch.context() as patch:
        patch.setattr(os, "makedirs", refuse)
        set_aside.keep(files, SegmentPart("0.log", 0, 0, len(tail)), folder)
    assert files.read(file_names.path(folder, 0, file_names.LOG), 0, 1 << 20) == tail


def test_a_spare_that_a_crash_has_left_in_use_is_not_overwritten(files, tmp_path):
    identity = (tmp_path / "node.json").read_bytes()
    os.link(tmp_path / "node.json", tmp_path / spare_files.NAME / "0")
    durable_file.save(files, "metadata", "vote-state", b"x")
    assert (tmp_path / "node.json").read_bytes() == identity


@pytest.fixture
def ext4(tmp_path, monkeypatch):
    """A disk with 5% for the user 65534, who plays root, and not for the nodes."""
    python = tmp_path / "python"
    python.write_text(f'#!/bin/sh\nexec setpriv --bounding-set=-sys_resource {sys.executable} "$@"\n')
    python.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(python))
    with LoopDisk(tmp_path, 192 << 20, "resuid=65534,resgid=65534") as disk:
        disk.folder.chmod(0o777)
        yield disk.folder


@pytest.mark.slow
def test_a_node_restarts_and_deletes_records_on_a_disk_that_root_has_filled(tmp_path, ext4):
    (ext4 / "data").mkdir()
    (tmp_path / "data").symlink_to(ext4 / "data")
    partitions = 30
    with running_node(tmp_path) as node, Admin(node.servers, timeout=30) as admin:
        admin.create_topic("t", partitions=partitions)
        with Producer(node.servers) as producer:
            for number in range(2 * partitions):
                producer.send("t", os.urandom(500_000), None, number % partitions).result(30)
        spares = sum(spare_files.COUNTS.values()) + len(spare_files.FOLDERS) + partitions
        wait_for(lambda: len(os.listdir(node.data / spare_files.NAME)) >= spares, 30, "a spare for each log")
        for end in (node.kill, node.stop) * 2:
            subprocess.run(FILL, user=65534, cwd=ext4, capture_output=True, check=False)
            end()
            node.start(30)
            with Consumer(node.servers, "t", start="earliest", until_end=True) as consumer:
                assert sum(1 for _ in consumer) == 2 * partitions
        assert not (node.data / "reserve").exists() or not (node.data / "reserve").stat().st_size
        for number in range(partitions):
            assert admin.delete_records("t", number, 2) == 2
        with Producer(node.servers) as producer:
            assert producer.send("t", b"after").result(60).offset == 2
