"""A pytest plugin with which `--temp-in-memory` keeps the temporary files of a run in /dev/shm.

Most tests of real nodes create topics and files, and each flush of these costs processor time in the file system. No
such test can tell whether its flush has reached a disk; the simulator checks that.
"""

from __future__ import annotations

import os
import tempfile

import psutil
import pytest

FOLDER = "/dev/shm"
NEEDED_BYTES = 10 << 30
"""For the files of a whole run, and for its processes."""


def pytest_addoption(parser):
    parser.addoption("--temp-in-memory", action="store_true", help=f"keep temporary files in {FOLDER}, if it has room")


def is_possible():
    """Returns whether the folder has room and may have programs. A container's folder usually has neither."""
    if not os.access(FOLDER, os.W_OK):
        return False
    folder = os.statvfs(FOLDER)
    free = min(folder.f_bavail * folder.f_frsize, psutil.virtual_memory().available)
    return free >= NEEDED_BYTES and not folder.f_flag & os.ST_NOEXEC


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config):
    if not config.getoption("temp_in_memory") or hasattr(config, "workerinput") or not is_possible():
        return
    folder = tempfile.TemporaryDirectory(prefix="zb", dir=FOLDER)  # short, for the paths of sockets below it
    config.add_cleanup(folder.cleanup)
    os.chmod(folder.name, 0o1777)  # some servers run as another user
    os.environ["TMPDIR"] = tempfile.tempdir = folder.name
