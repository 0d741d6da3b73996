"""Flushes as on macOS, where only F_FULLFSYNC reaches the disk."""

import errno
import fcntl
import os
import sys

import pytest

from zbroker.node.disk.files import RealFiles


@pytest.fixture
def flush_on_macos(tmp_path, monkeypatch):
    """Flushes a file or a folder while F_FULLFSYNC fails with an errno, or not at all. Returns the system calls."""

    def run(what, failure=0):
        calls, files = [], RealFiles(tmp_path)
        files.write("a", 0, [b"x"])

        def full(_fd, command):
            calls.append(command)
            if failure:
                raise OSError(failure, os.strerror(failure))

        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", "darwin")
            patch.setattr(fcntl, "F_FULLFSYNC", "full", raising=False)
            patch.setattr(fcntl, "fcntl", full)
            patch.setattr(os, "fsync", lambda _fd: calls.append("fsync"))
            try:
                files.flush("a") if what == "file" else files.flush_folder("")
            finally:
                files.close()
        return calls

    return run


@pytest.mark.parametrize("what", ["file", "folder"])
def test_only_a_file_system_without_a_full_flush_gets_a_plain_one(flush_on_macos, what):
    assert flush_on_macos(what) == ["full"]
    assert flush_on_macos(what, errno.ENOTSUP) == ["full", "fsync"]
    for failure in (errno.EIO, errno.ENOSPC):
        with pytest.raises(OSError, match=os.strerror(failure)):
            flush_on_macos(what, failure)
