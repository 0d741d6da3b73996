"""Disk work: what goes to threads, what the reactor does itself, and when it keeps its hands off the disk."""

from __future__ import annotations

import errno
import select
import sys
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from zbroker.base.system.sleeps import count_sleeps
from zbroker.core.log.file_names import LOG, path
from zbroker.core.log.files import Files
from zbroker.core.log.storage import Completion, Lane, StorageRequest
from zbroker.core.log.torn_writes import without_flush_mark
from zbroker.core.log.write_requests import INLINE_MAX, Write
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.storage import INLINE_MAX_S, INLINE_PAUSE_MAX_S, INLINE_PAUSE_S, ThreadedStorage
from zbroker.testing.nodes import wait_for


class Work(StorageRequest):
    """Says where it ran; waits there if it is told to."""

    small: bool = True
    until: Any = None
    takes: Any = None
    fails: bool = False
    """Only as `may_run_inline`."""

    @property
    def may_run_inline(self) -> bool:
        return self.small

    def run_inline(self, files: Files) -> None:
        if self.fails:
            raise OSError(errno.ENOSPC, "full")
        self.run(files)

    def run(self, files: Files) -> int:
        if self.takes is not None:
            self.takes()
        if self.until is not None:
            assert self.until.wait(10)
        return threading.get_ident()


class Disk:
    """A storage with a clock that stands still unless work takes time."""

    def __init__(self, folder: Path) -> None:
        self.now = 1000.0
        self.sleeps = 0
        """Stays 0 on a system that does not count them."""
        self.storage = ThreadedStorage(RealFiles(folder), clock=lambda: self.now, sleeps=lambda: self.sleeps)

    def work(self, lane: Lane = "write", seconds: float = 0.0, **fields: Any) -> Work:
        def passes() -> None:
            self.now += seconds

        work = Work(owner="a", lane=lane, takes=passes, **fields)
        self.storage.submit(work)
        return work

    def here(self) -> list[StorageRequest]:
        """What the reactor has done itself."""
        return [completion.request for completion in self.storage.run_inline()]

    def elsewhere(self, count: int = 1) -> list[Completion]:
        """What threads have done."""
        done: list[Completion] = []
        wait_for(lambda: done.extend(self.storage.completions()) or len(done) >= count, 10)
        assert all(completion.result != threading.get_ident() for completion in done)
        return done


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    made = Disk(tmp_path)
    yield made
    made.storage.close()


def test_inline_requests_run_on_the_reactor_in_order(disk: Disk) -> None:
    first, second = disk.work(), disk.work()
    assert not disk.storage.completions()
    assert disk.here() == [first, second]
    assert disk.here() == []


def test_other_requests_go_to_a_thread(disk: Disk) -> None:
    work = disk.work(small=False)
    assert disk.here() == []
    assert [completion.request for completion in disk.elsewhere()] == [work]


@pytest.mark.parametrize("lane", ["write", "flush", "compaction", "metadata"])
def test_nothing_runs_inline_while_a_thread_uses_the_disk(disk: Disk, lane: Lane) -> None:
    gate = threading.Event()
    disk.work(lane, small=False, until=gate)
    disk.work()
    assert disk.here() == []
    gate.set()
    disk.elsewhere(2)
    again = disk.work()
    assert disk.here() == [again]


def test_time_maps_keep_neither_writes_nor_reads_waiting(disk: Disk) -> None:
    gate = threading.Event()
    for _ in range(3):
        disk.work("times", small=False, until=gate)
    write = disk.work()
    assert disk.here() == [write]
    read = disk.work("read", small=False)
    assert [completion.request for completion in disk.elsewhere(1)] == [read]
    gate.set()


def test_queued_inline_requests_go_to_a_thread_once_one_uses_the_disk(disk: Disk) -> None:
    """An interval's flush is asked for in the same turn, of the same file perhaps."""
    gate = threading.Event()
    work = disk.work()
    disk.work("flush", small=False, until=gate)
    assert disk.here() == []
    gate.set()
    assert work in [completion.request for completion in disk.elsewhere(2)]


def test_the_small_writes_of_a_turn_go_to_one_thread_and_complete_together(disk: Disk) -> None:
    gate = threading.Event()
    disk.work("flush", small=False, until=gate)
    works = [disk.work() for _ in range(50)]
    assert disk.here() == []
    assert select.select([disk.storage], [], [], 10)[0]
    done = disk.storage.completions()
    gate.set()
    assert [completion.request for completion in done] == works
    assert len({completion.result for completion in done}) == 1


def test_a_failed_inline_request_is_repeated_by_a_thread(disk: Disk) -> None:
    work = disk.work(fails=True)
    assert disk.here() == []
    assert [completion.request for completion in disk.elsewhere()] == [work]


def test_after_a_slow_inline_request_the_rest_goes_to_threads(disk: Disk) -> None:
    first, second, third = (
        disk.work(seconds=0.6 * INLINE_MAX_S),
        disk.work(seconds=0.6 * INLINE_MAX_S),
        disk.work(),
    )
    assert disk.here() == [first, second]
    assert [completion.request for completion in disk.elsewhere()] == [third]
    disk.now += INLINE_PAUSE_S * 1.01
    again = disk.work()
    assert disk.here() == [again], "it was one incident"


def test_the_reactor_is_not_woken_again_for_what_it_knows(disk: Disk) -> None:
    disk.work(small=False)
    disk.elsewhere()
    assert not disk.storage.completions()
    assert select.select([disk.storage], [], [], 0)[0] == []


def test_reads_do_not_prevent_inline_requests(disk: Disk) -> None:
    gate = threading.Event()
    disk.work("read", small=False, until=gate)
    work = disk.work()
    assert disk.here() == [work]
    gate.set()
    disk.elsewhere()


def test_inline_requests_pause_longer_after_each_slow_one(disk: Disk) -> None:
    rest = INLINE_PAUSE_S
    for _ in range(9):
        disk.work(seconds=2 * INLINE_MAX_S)
        assert len(disk.here()) == 1
        disk.now += rest * 0.99
        disk.work()
        assert disk.here() == []
        disk.elsewhere()
        disk.now += rest * 0.02
        rest = min(2 * rest, INLINE_PAUSE_MAX_S)
    disk.now += 11 * INLINE_PAUSE_MAX_S
    disk.work(seconds=2 * INLINE_MAX_S)
    assert len(disk.here()) == 1
    disk.now += INLINE_PAUSE_S * 1.01
    disk.work()
    assert len(disk.here()) == 1, "after a long calm it begins anew"


@pytest.mark.parametrize("at_once", [True, False])
def test_a_busy_processor_is_not_taken_for_a_slow_disk(
    disk: Disk, monkeypatch: pytest.MonkeyPatch, at_once: bool
) -> None:
    def writes_on_the_reactor(*, sleeps: int) -> int:
        def write(*_: object) -> None:
            disk.now += 2 * INLINE_MAX_S
            disk.sleeps += sleeps

        disk.here()
        disk.sleeps += 1  # between two turns
        if at_once:
            monkeypatch.setattr(RealFiles, "write", write)
            return sum(disk.storage.write_now(folder, 0, 0, b"x") for folder in "abc")
        for folder in "abc":
            disk.storage.submit(Work(owner=folder, lane="write", takes=write))
        return len(disk.here())

    assert [writes_on_the_reactor(sleeps=sleeps) for sleeps in (0, 0, 1, 0)] == [3, 3, 1, 0]


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux counts a thread's sleeps")
def test_the_system_counts_the_sleeps_of_a_thread() -> None:
    before = count_sleeps()
    wait_for(lambda: count_sleeps() > before, 10, "a sleep between two looks")
    assert any(count_sleeps() == count_sleeps() for _ in range(100))


def test_close_runs_inline_requests_first(tmp_path: Path) -> None:
    disk = Disk(tmp_path)
    ran = threading.Event()
    disk.storage.submit(Work(owner="a", lane="write", takes=ran.set))
    disk.storage.close()
    assert ran.is_set()


WRITE = {
    "base": 0, "position": 0, "buffers": [b"x" * INLINE_MAX], "create": False, "flushed": 0, "epochs": None,
    "flush": [], "flush_folder": False,
}  # fmt: skip


@pytest.mark.parametrize(
    ("fields", "quick"),
    [
        ({}, True),
        ({"buffers": [b"x" * INLINE_MAX, b"x"]}, False),
        ({"create": True}, False),
        ({"epochs": b"e"}, False),
        ({"flush": [0]}, False),
    ],
)
def test_small_writes_without_a_flush_run_inline(
    disk: Disk, tmp_path: Path, fields: dict[str, Any], quick: bool
) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / path("a", 0, LOG)).touch()
    write = Write(owner="a", lane="write", **{**WRITE, **fields})
    assert write.may_run_inline is quick
    disk.storage.submit(write)
    done = [*disk.storage.run_inline()]
    assert bool(done) is quick
    if not quick:
        wait_for(lambda: done.extend(disk.storage.completions()) or done, 10)
    assert done[0].error is None
    written = (tmp_path / path("a", 0, LOG)).read_bytes()
    assert without_flush_mark(written) == without_flush_mark(b"".join(write.buffers))


def test_a_crowded_lane_gets_more_threads(disk: Disk) -> None:
    together = threading.Barrier(8, timeout=10)
    for _ in range(64):
        disk.storage.submit(Work(owner="a", lane="write", small=False, takes=together.wait))
    assert not [each.error for each in disk.elsewhere(64) if each.error]


def test_only_the_first_batch_of_a_turn_is_written_at_once(disk: Disk, tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    assert disk.storage.write_now("a", 0, 0, b"one")
    assert not disk.storage.write_now("a", 0, 3, b"not")
    (tmp_path / "b").mkdir()
    assert disk.storage.write_now("b", 0, 0, b"one"), "each log has its own first write"
    disk.here()
    assert disk.storage.write_now("a", 0, 3, b"two")
    assert (tmp_path / path("a", 0, LOG)).read_bytes() == b"onetwo"


def test_the_writes_of_many_logs_take_no_longer_in_a_turn_than_one_may(
    disk: Disk, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(RealFiles, "write", lambda *_: setattr(disk, "now", disk.now + 0.4 * INLINE_MAX_S))
    assert [disk.storage.write_now(folder, 0, 0, b"x") for folder in "abcde"] == [True, True, True, False, False]


def test_nothing_is_written_at_once_to_a_disk_that_fails_or_is_busy_or_slow(
    disk: Disk, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def in_a_turn() -> bool:
        disk.here()
        return disk.storage.write_now("a", 0, 0, b"x")

    assert not in_a_turn()
    (tmp_path / "a").mkdir()
    disk.work("flush", small=False)
    assert not in_a_turn()
    disk.elsewhere()
    monkeypatch.setattr(RealFiles, "write", lambda *_: setattr(disk, "now", disk.now + 2 * INLINE_MAX_S))
    assert in_a_turn()
    assert not in_a_turn()
    disk.now += INLINE_PAUSE_S
    assert in_a_turn()
