"""A pytest plugin that has `subprocess.Popen` fork `python -m zbroker` from a server which has done the imports.

The fork becomes a child of the test's process, so signals, `wait` and the exit status are real. Only Linux can hand a
child to another parent; on other systems every start is a new Python.
"""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import os
import socket
import subprocess
import sys
import tempfile
import threading
from pathlib import Path

import pytest

from support import fork_client

HERE = Path(__file__).parent
PYTHON = sys.executable
REAL_MARKERS = ("real_starts", "timed", "soak")
REAL_FOLDERS = [HERE.parent / name for name in ("bench", "plant")]
PLAIN_OPTIONS = {
    "executable": None, "preexec_fn": None, "close_fds": True, "shell": False,
    "gid": None, "gids": None, "uid": None, "umask": -1, "process_group": -1,
}  # fmt: skip
"""The options of a start that a fork does not imitate, with their defaults."""
PR_SET_CHILD_SUBREAPER = 36
LAUNCHER = """\
#!/bin/sh
'''exec' "{python}" -I -S "$0" "$@"
'''
import sys
sys.path.append({here!r})
import fork_client
fork_client.launch({address!r}, {script!r})
"""
"""A script for both sh and Python, since the path after `#!` may be neither long nor contain a space."""

_execute_child = subprocess.Popen._execute_child


def adopt_orphans(adopt):
    """Sets whether orphans among this process's descendants become its children. Returns whether Linux agreed."""
    return ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(adopt), 0, 0, 0) == 0


def is_possible():
    """Returns whether this system has what forking needs, which emulators and old kernels lack."""
    if sys.platform != "linux" or not hasattr(os, "pidfd_open"):
        return False
    try:
        os.close(os.pidfd_open(os.getpid()))
    except OSError:
        return False
    return adopt_orphans(False)


def with_launcher(variables):
    """Returns the environment for a shell in which `zbroker` is forked, if the running test's processes are."""
    folder = os.environ.get("FORK_LAUNCHER_DIR")
    return variables | {"PATH": folder + os.pathsep + variables["PATH"]} if folder else variables


class ForkServer(contextlib.ExitStack):
    """The process of fork_server.py, and a private folder with its socket and the launcher."""

    def __init__(self):
        super().__init__()
        self.folder = self.enter_context(tempfile.TemporaryDirectory(prefix="zbroker-forks-"))
        self._address = f"{self.folder}/socket"
        self._parent = os.getpid()
        self._lock = threading.Lock()
        with socket.create_server(self._address, family=socket.AF_UNIX) as listener:
            command = [PYTHON, "-P", HERE / "fork_server.py", str(listener.fileno())]
            process = subprocess.Popen(command, stdin=subprocess.PIPE, pass_fds=[listener.fileno()])
        self.enter_context(process)
        self.callback(process.kill)
        script = str(Path(PYTHON).with_name("zbroker"))
        launcher = Path(self.folder, "zbroker")
        launcher.write_text(LAUNCHER.format(python=PYTHON, here=str(HERE), address=self._address, script=script))
        launcher.chmod(0o700)

    def fork(self, start):
        """Returns the id of a new child for the arguments of `Popen._execute_child`, or None if it cannot be a fork."""
        if os.getpid() != self._parent or not isinstance(start["args"], list | tuple):
            return None
        words = [os.fsdecode(word) for word in start["args"]]
        if words[:3] != [PYTHON, "-m", "zbroker"] or not PLAIN_OPTIONS.items() <= start.items():
            return None
        streams = (start["p2cread"], start["c2pwrite"], start["errwrite"])
        descriptors = {number: number if given == -1 else given for number, given in enumerate(streams)}
        descriptors |= {number: number for number in start["pass_fds"]}
        env = os.environ if start["env"] is None else start["env"]
        asked = (self._address, ["-m", *words[3:]], start["cwd"] or ".", env, descriptors)
        with self._adopting(), fork_client.request(*asked, new_session=start["start_new_session"]) as answer:
            pid = answer.read()
        return int(pid) if pid else None

    @contextlib.contextmanager
    def _adopting(self):
        """Adopts orphans only for the moment, since nobody here would wait for those of a killed node."""
        with self._lock:
            adopt_orphans(True)
            try:
                yield
            finally:
                adopt_orphans(False)

    def take_over(self, patch):
        """Has `Popen` and `with_launcher` use this server until the patch is undone."""

        def execute_child(process, *arguments):
            start = inspect.signature(_execute_child).bind(process, *arguments).arguments
            process.pid = self.fork(start)
            if process.pid is None:
                _execute_child(process, *arguments)
                return
            process._child_created = True
            pipes = ("p2cread", "p2cwrite", "c2pread", "c2pwrite", "errread", "errwrite")
            process._close_pipe_fds(*(start[name] for name in pipes))

        patch.setattr(subprocess.Popen, "_execute_child", execute_child)
        patch.setenv("FORK_LAUNCHER_DIR", self.folder)


def wants_forks(item):
    if any(map(item.get_closest_marker, REAL_MARKERS)) or any(map(item.path.is_relative_to, REAL_FOLDERS)):
        return False
    return item.get_closest_marker("processes") is not None


class Forks:
    """The plugin. Each test process starts a server before its first test that wants forks."""

    def __init__(self):
        self._server = None

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_protocol(self, item):
        with pytest.MonkeyPatch.context() as patch:
            if wants_forks(item):
                self._server = self._server or ForkServer()
                self._server.take_over(patch)
            return (yield)

    def pytest_unconfigure(self):
        if self._server is not None:
            self._server.close()
