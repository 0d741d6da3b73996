"""Limits of the system, for which the disk is not to blame: what cannot be had is refused, and the log goes on."""

from __future__ import annotations

import errno

import msgspec
import pytest
from core.log.world import SMALL, World, fail_at

from zbroker.core.log import Log
from zbroker.core.log.events import AppendFailed, LogClosed, LogFailed, LogOpened
from zbroker.core.log.os_errors import full_error
from zbroker.errors import LimitReached, StorageFailed

NAMED = {
    errno.EMFILE: "LimitNOFILE",
    errno.ENFILE: "fs.file-max",
    errno.EACCES: "chown",
    errno.EPERM: "lsattr",
    errno.EDQUOT: "quota",
    errno.EFBIG: "LimitFSIZE",
}


@pytest.mark.parametrize("rolls", [False, True])
@pytest.mark.parametrize("code", NAMED, ids=errno.errorcode.get)
def test_a_record_that_a_limit_keeps_out_is_refused_by_its_name(simulated: World, code: int, rolls: bool) -> None:
    world = simulated
    world.open(msgspec.structs.replace(SMALL, segment_size=300 if rolls else 1 << 20))
    world.fill(5)
    fail_at(world, "write", ".log", code)
    world.append()
    (event,) = world.run()
    assert isinstance(event, AppendFailed)
    assert isinstance(event.error, LimitReached)
    assert NAMED[code] in str(event.error)
    assert NAMED[code] in str(full_error(world.log.limit_error))
    assert "fsync-failed" not in world.names()
    world.appended.pop()
    world.tick(2000)
    world.fill(1)
    world.disk.lose_power()
    world.open()
    assert world.read_all() == (world.kept(), [])
    assert world.log.end_offset == 6


def test_a_flush_that_finds_no_descriptor_has_lost_nothing(simulated: World) -> None:
    world = simulated
    world.open(msgspec.structs.replace(SMALL, fsync="interval"))
    world.fill(5)
    fail_at(world, "flush", ".log", errno.ENFILE)
    (event,) = world.tick(5000)
    assert isinstance(event, AppendFailed)
    assert event.from_offset == world.log.end_offset == 5
    assert world.log.flushed_offset < 5
    world.tick(2000)
    assert world.log.flushed_offset == 5


@pytest.mark.parametrize(("code", "said"), [(errno.EIO, "as told"), (errno.EROFS, "dmesg"), (errno.ESTALE, "network")])
def test_a_failure_of_the_disk_ends_the_log_and_says_what_it_is(simulated: World, code: int, said: str) -> None:
    world = simulated
    world.fill(3)
    fail_at(world, "write", ".log", code)
    world.append()
    (event,) = world.run()
    assert isinstance(event, LogFailed)
    assert isinstance(event.error, StorageFailed)
    assert said in str(event.error)


@pytest.mark.parametrize("closed", [False, True])
def test_a_log_that_cannot_be_opened_is_opened_later(simulated: World, closed: bool) -> None:
    world = simulated
    world.log = Log("topics/new/0", SMALL, world.storage)
    world.disk.hook = no_inode
    world.log.open()
    for _ in range(3):
        (event,) = world.run()
        assert isinstance(event, AppendFailed)
        assert "df -i" in str(event.error)
        world.now += 1000
        world.log.on_tick(world.now)
    if closed:  # while it is tried again
        world.log.close()
    else:
        world.disk.hook = None
    (event,) = world.run()
    assert isinstance(event, LogClosed if closed else LogOpened)


def no_inode(kind: str, path: str) -> None:
    if kind == "make_folder":
        raise OSError(errno.ENOSPC, "no space left on device", path)
