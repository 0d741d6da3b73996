"""Room that records never get: on a simulated full disk, and on a real one where this user may make one."""

from __future__ import annotations

import errno
import os
import re
import subprocess
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from support.packing import send_readings
from support.patience import PATIENCE

from zbroker import Admin, Consumer, Producer, ZBrokerError
from zbroker.client.admin.operations import ask
from zbroker.errors import InvalidSetting
from zbroker.node.disk.disk_reserve import NAME, STEP, DiskReserve
from zbroker.node.disk.files import RealFiles
from zbroker.protocol.messages import ValidateTopic, ValidateTopicReply
from zbroker.testing.nodes import NodeProcess, running_node, wait_for


def held(path: Path) -> int:
    """What is in reserve; nothing where the file has gone, which frees its inode too."""
    return (path / NAME).stat().st_size if (path / NAME).exists() else 0


def needs(path: Path, room: int) -> Callable[[], int]:
    """Work that finds a full disk until the reserve has given this much."""
    before = held(path)

    def work() -> int:
        given = before - held(path)
        if given < room:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return given

    return work


@pytest.fixture
def reserve(tmp_path: Path) -> DiskReserve:
    made = DiskReserve(tmp_path, 4 * STEP)
    made.fill()
    return made


def test_the_reserve_is_allocated_and_not_sparse(reserve: DiskReserve, tmp_path: Path) -> None:
    held = (tmp_path / NAME).stat()
    assert held.st_size == 4 * STEP
    assert held.st_blocks * 512 >= 4 * STEP


def test_what_needs_room_gets_a_step_at_a_time(
    reserve: DiskReserve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve, "fill", lambda: None)
    assert reserve.run(needs(tmp_path, 1)) == STEP
    assert reserve.run(needs(tmp_path, STEP + 1)) == 2 * STEP
    assert reserve.missing == 3 * STEP
    with pytest.raises(OSError, match="No space left"):
        reserve.run(needs(tmp_path, 2 * STEP))
    assert reserve.missing == 4 * STEP


def test_some_work_leaves_a_part_of_the_reserve(
    reserve: DiskReserve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reserve, "fill", lambda: None)
    with pytest.raises(OSError, match="No space left"):
        reserve.run(needs(tmp_path, 3 * STEP), keep=2 * STEP)
    assert reserve.missing == 2 * STEP
    assert reserve.run(needs(tmp_path, STEP)) == STEP


def test_it_grows_again_once_there_is_room(reserve: DiskReserve, tmp_path: Path) -> None:
    assert reserve.run(needs(tmp_path, 2 * STEP)) == 2 * STEP
    assert reserve.missing == 0
    assert (tmp_path / NAME).stat().st_size == 4 * STEP


def test_only_a_full_disk_releases_the_reserve(reserve: DiskReserve, tmp_path: Path) -> None:
    def fail() -> None:
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.raises(OSError, match="Input/output"):
        reserve.run(fail)
    assert (tmp_path / NAME).stat().st_size == 4 * STEP


@pytest.mark.parametrize(
    ("path", "gets"),
    [
        ("metadata/00000000000000000000.log", True),
        ("metadata/vote-state.tmp", True),
        ("topics/a/0/checkpoint.tmp", True),
        ("topics/a/0/00000000000000000000.log", False),
        ("topics/a/0/00000000000000000000.log.tmp", True),
        ("topics/a/0/00000000000000000000.pack.tmp", True),
        ("topics/a/0/00000000000000000000.plain.tmp", False),
        ("topics/a/0/probe.tmp", False),
        ("metadata/probe.tmp", False),
    ],
)
def test_records_never_use_the_reserve(
    path: str, gets: bool, reserve: DiskReserve, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = RealFiles(tmp_path, reserve=reserve)
    files.make_folder(path.rpartition("/")[0])
    write = os.pwritev

    def full(fd: int, buffers: list[bytes], position: int) -> int:
        if (tmp_path / NAME).stat().st_size == 4 * STEP:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        return write(fd, buffers, position)

    monkeypatch.setattr("zbroker.base.system.files.pwritev", full)
    if gets:
        files.write(path, 0, [b"x"])
        assert files.read(path, 0, 9) == b"x"
    else:
        with pytest.raises(OSError, match="No space left"):
            files.write(path, 0, [b"x"])
    files.close()


def test_packing_takes_its_own_reserve_and_then_half_of_the_other(reserve, tmp_path, monkeypatch):
    own = DiskReserve(tmp_path, 2 * STEP, "own")
    own.fill()
    taken = []

    def full(*_):
        taken.append((own.missing // STEP, reserve.missing // STEP))
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr("zbroker.base.system.files.pwritev", full)
    files = RealFiles(tmp_path, reserve=reserve, pack_reserve=own)
    with pytest.raises(OSError, match="No space left"):
        files.write("00000000000000000000.pack.tmp", 0, [b"x"])
    files.close()
    assert taken == [(0, 0), (1, 0), (2, 0), (2, 1), (2, 2)]


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    """A file system of 24 MiB."""
    place = tmp_path / "small"
    place.mkdir()
    done = subprocess.run(
        ["mount", "-t", "tmpfs", "-o", "size=24m", "tmpfs", str(place)], capture_output=True, check=False
    )  # fmt: skip
    if done.returncode != 0:
        pytest.skip("only root may mount")
    yield place
    subprocess.run(["umount", "-l", str(place)], check=True)


def fill_up(node: NodeProcess) -> list[tuple[int, bytes]]:
    """Records until none is taken any more; those that were acknowledged, with their offsets."""
    acknowledged = []
    with Producer(node.servers, delivery_timeout=2) as producer:
        for number in range(10_000):
            value = b"%06d" % number + bytes(20_000)
            try:
                acknowledged.append((producer.send("t", value).result(30).offset, value))
            except ZBrokerError:
                return acknowledged
    raise AssertionError("the disk did not fill up")


def records(node: NodeProcess) -> list[tuple[int, bytes]]:
    with Consumer(node.servers, "t", start="earliest", until_end=True) as consumer:
        return [(record.offset, record.value) for record in consumer]


def test_a_full_disk_takes_a_packed_file_that_is_larger_than_the_general_reserve(small_disk):
    general, own = DiskReserve(small_disk, 4 * STEP), DiskReserve(small_disk, 32 * STEP, "own")
    general.fill()
    own.fill()
    files = RealFiles(small_disk, reserve=general, pack_reserve=own)
    with pytest.raises(OSError, match="No space left"):
        files.write("00000000000000000000.log", 0, [bytes(24 << 20)])
    files.write("00000000000000000000.pack.tmp", 0, [bytes(30 * STEP)])
    assert (general.missing, own.missing) == (0, 30 * STEP)
    files.remove("00000000000000000000.log")
    own.fill()
    assert own.missing == 0
    files.close()


def test_a_full_disk_packs_from_the_reserve_and_then_refuses_compaction(small_disk):
    def is_packed():
        part = admin.describe_topic("t").partitions[0]
        return part.size < part.unpacked_size // 4

    def refusal():
        try:
            admin._run(ask(ValidateTopic(name="t", settings={"cleanup": "compact"}, alter=True), ValidateTopicReply))
        except InvalidSetting as error:
            return str(error)

    with running_node(small_disk) as node, Admin(node.servers, timeout=20) as admin:
        # Every key is new, so compaction only keeps the topic from being packed before the disk is full.
        admin.create_topic("t", segment_size="256KiB", cleanup="compact", min_dirty=100, fsync="never")
        sent = send_readings(node.servers, "t", 1500, padding=1500)
        node.stop()
        with pytest.raises(OSError, match="No space left"):
            (small_disk / "other").write_bytes(bytes(24 << 20))
        node.start()
        admin.alter_topic("t", cleanup="delete")
        wait_for(is_packed, PATIENCE, "packing")
        sent += send_readings(node.servers, "t", 300, padding=1500)
        assert [value for _, value in records(node)] == sent

        assert re.search(r"only while it is packed.*node1 lacks \d MiB", wait_for(refusal, PATIENCE, "the refusal"))
        with pytest.raises(InvalidSetting):
            admin.alter_topic("t", cleanup="compact,delete")
        admin.alter_topic("t", retention="1d")
        (small_disk / "other").unlink()
        wait_for(lambda: not refusal(), PATIENCE, "room")


@pytest.mark.slow
def test_a_node_on_a_full_disk_restarts_and_is_emptied_in_order(small_disk: Path) -> None:
    with running_node(small_disk) as node, Admin(node.servers, timeout=20) as admin:
        admin.create_topic("t")
        kept = fill_up(node)
        assert records(node)[: len(kept)] == kept
        admin.create_topic("made-on-a-full-disk")
        node.kill()
        node.start()
        assert records(node)[: len(kept)] == kept
        admin.delete_topic("made-on-a-full-disk")
        # Room comes by deleting records: a segment goes, whatever else the disk lacks.
        end = admin.describe_topic("t").partitions[0].end_offset
        assert end is not None
        assert admin.delete_records("t", 0, end) == end
        with Producer(node.servers) as producer:
            assert producer.send("t", b"after").result(60).offset >= end
        wait_for(
            lambda: not any(each.disk_full for each in admin.cluster().nodes),
            20,
            "room on the disk",
        )
        assert node.stop() == 0
