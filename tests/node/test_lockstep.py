"""Requests that share their flushes, and when `syncfs` is believed."""

import errno
import os
import threading
from unittest.mock import Mock

import pytest

from zbroker.core.log import StorageRequest
from zbroker.node.disk import file_system_flush
from zbroker.node.disk.file_system_flush import FileSystemFlush
from zbroker.node.disk.files import RealFiles
from zbroker.node.disk.lockstep import Runner, run_in_lockstep
from zbroker.node.disk.storage import LOCKSTEP_FROM, ThreadedStorage


class Steps(StorageRequest):
    count: int

    def run(self, files):
        for step in range(self.count):
            path = f"{self.owner}/{step}"
            files.flush(path)
            assert any(path in flushed for flushed in files.flushes)
        return self.count


class CountingFiles:
    def __init__(self, shares):
        self.shares = shares
        self.flushes = []

    def flush_together(self, paths):
        if self.shares:
            self.flushes.append(list(paths))
        return self.shares

    def flush(self, path):
        if path == "3/1":
            raise OSError(errno.EIO, "lost")
        self.flushes.append([path])


def run(files, count):
    requests = [Steps(owner=str(number), lane="flush", count=number % 4) for number in range(count)]
    completions = []
    run_in_lockstep(files, requests, completions.extend)
    return {int(done.request.owner): done.result for done in completions}


@pytest.mark.slow
def test_requests_of_different_lengths_take_one_flush_for_each_step():
    files = CountingFiles(shares=True)
    assert run(files, 40) == {number: number % 4 for number in range(40)}
    assert list(map(len, files.flushes)) == [30, 20, 10]


def test_without_a_shared_flush_each_request_gets_the_result_of_its_own():
    assert run(CountingFiles(shares=False), 6) == {0: 0, 1: 1, 2: 2, 3: None, 4: 0, 5: 1}


def test_without_a_shared_flush_a_request_does_not_wait_for_the_flushes_of_others():
    files = CountingFiles(shares=False)
    completed = threading.Event()
    results = []

    def flush(path):
        assert path != "slow/0" or completed.wait(20)
        files.flushes.append([path])

    def complete(completions):
        results.extend((done.request.owner, done.result) for done in completions)
        completed.set()

    files.flush = flush
    run_in_lockstep(files, [Steps(owner=owner, lane="write", count=2) for owner in ("slow", "quick")], complete)
    assert results == [("quick", 2), ("slow", 2)]


def test_requests_run_although_the_system_allows_no_more_threads(monkeypatch):
    starts = [threading.Thread.start] * 4

    def start(thread):
        if not starts:
            raise RuntimeError("can't start new thread")
        starts.pop()(thread)

    monkeypatch.setattr(threading.Thread, "start", start)
    assert run(CountingFiles(shares=True), 8) == {number: number % 4 for number in range(8)}


def test_a_lost_page_fails_each_request_that_flushes_its_segment(tmp_path, monkeypatch):
    errors = [OSError(errno.EIO, "lost")]

    def report_once(*_, **__):
        if errors:
            raise errors.pop()

    monkeypatch.setattr("zbroker.node.disk.files.flush", report_once)
    files = RealFiles(tmp_path)
    files.write("0.log", 0, [b"batch"])
    for _ in range(2):
        with pytest.raises(OSError, match="lost"):
            files.flush("0.log")
    files.close()


@pytest.fixture
def flush(tmp_path, monkeypatch):
    monkeypatch.setattr(file_system_flush, "syncfs", lambda _: None)
    monkeypatch.setattr(file_system_flush, "WAIT_A_FILE_S", 60)
    monkeypatch.setattr(file_system_flush, "WAIT_MAX_S", 60)
    file_system = FileSystemFlush(tmp_path)
    file_system.is_trusted = True
    yield lambda *more: file_system.flush([str(tmp_path)] * 4 + list(more))
    file_system.close()


def test_syncfs_does_not_count_for_a_missing_file_or_another_file_system(flush, tmp_path):
    assert not flush(str(tmp_path / "missing"))
    assert not flush(os.devnull)
    assert flush()


def test_syncfs_is_never_believed_again_after_an_error(flush, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(file_system_flush, "syncfs", lambda _: os.close(-1))
        assert not flush()
    assert not flush()


def test_requests_no_longer_wait_for_each_other_once_syncfs_is_not_trusted(monkeypatch):
    monkeypatch.setattr(Steps, "shares_flushes", True)
    monkeypatch.setattr(Runner, "submit", Mock())
    file_system = Mock(is_trusted=True)
    storage = ThreadedStorage(CountingFiles(shares=True), file_system=file_system)
    *before, after = (Steps(owner=str(number), lane="flush", count=0) for number in range(LOCKSTEP_FROM + 2))
    for request in before:
        storage.submit(request)
    file_system.is_trusted = False
    storage.submit(after)
    storage.close()
    Runner.submit.assert_called_once_with(before[-1])


def test_a_syncfs_that_takes_long_is_not_waited_for(flush, monkeypatch):
    ended = threading.Event()
    monkeypatch.setattr(file_system_flush, "syncfs", lambda _: ended.wait())
    monkeypatch.setattr(file_system_flush, "WAIT_MAX_S", 0)
    assert not flush()
    ended.set()
