"""Starts commands that do not outlive the process that has started them.

A service or a job's command that ran on after a crash could work beside its successor. A `Keeper` prevents that, with a
helper process. It gives a command its `value` as a complete file, since with a pipe the command would take the writer's
death for the end of the input.

    with Keeper() as keeper, closing(keeper.start(["./resize.sh"], value=photo)) as child:
        status = child.wait()

A command and its descendants are killed by `Child.kill`, when the keeper is closed, and when this process ends in any
way, `kill -9` included. `keeper_process` describes how, and `jobs` for Windows.
"""

from __future__ import annotations

import contextlib
import errno
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
import weakref
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import IO, TYPE_CHECKING, Protocol, Self

from zbroker.base.system import WINDOWS

if TYPE_CHECKING:
    from zbroker.base.system.jobs import Job

STARTS_MAX = 8
"""Commands that are being started at a time. Each takes further descriptors until it runs."""
CLOSE_TIMEOUT = 5.0
"""Seconds that `close` waits for the last processes. One that hangs in a system call cannot be killed sooner."""


class Child(Protocol):
    """A running command. One thread waits for it, and any thread or signal handler may signal or kill it."""

    pid: int
    has_left_processes: bool
    """Whether descendants of a command with `grace` were still running at its end. `wait` sets it."""

    def wait(self, timeout: float | None = None) -> int | None:
        """Returns the exit status, negative for a signal; None if the command still runs after `timeout` seconds."""

    def send_signal(self, number: int) -> None:
        """Sends a signal to the command, but not to its descendants. Never waits."""

    def kill(self) -> None:
        """Kills the command and its descendants. Never waits; `wait` returns once all of them are gone."""

    def kill_after(self, seconds: float) -> None:
        """Sets or moves the time at which the command is killed. Never waits.

        That also happens if this process is frozen then, except on Windows, which has no Ctrl-Z.
        """

    def close(self) -> None:
        """Kills the command if it still runs, and frees its descriptors."""


class Keeper:
    """Starts commands, from any number of threads. Its helper process starts with the first command."""

    def __init__(self, starts_max: int = STARTS_MAX) -> None:
        self._lock = threading.Lock()
        self._starts = threading.Semaphore(starts_max)
        self._helper: tuple[subprocess.Popen[bytes], socket.socket] | None = None
        self._job: Job | None = None
        self._children: weakref.WeakSet[Child] = weakref.WeakSet()

    def start(
        self,
        command: Sequence[str],
        *,
        value: bytes | None = b"",
        stdout: int = 1,
        stderr: int = 2,
        env: Mapping[str, str] | None = None,
        folder: str | None = None,
        may_leave_children: bool = False,
        kill_after: float | None = None,
        grace: float | None = None,
        is_expendable: bool = False,
        is_interruptible: bool = False,
    ) -> Child:
        """Starts a command, without a shell and in a session of its own.

        Args:
            value: its standard input. That is a file without a name, which is complete before the command starts.
                With None, the command shares this process's standard input.
            stdout, stderr: descriptors, which the caller may close once this returns.
            may_leave_children: if the command exits with 0, its descendants run on until the keeper ends. Otherwise
                they are killed when the command ends.
            kill_after: seconds, as for `Child.kill_after`.
            grace: when the command has ended, its descendants get SIGTERM, and are killed at the time of
                `kill_after`. If the command has ended unasked, they have at most so many seconds. `Child.wait`
                waits for them too.
            is_expendable: when memory runs out, Linux kills the command or its descendants before other processes.
            is_interruptible: the caller passes Ctrl-C on with `Child.send_signal`. Windows cannot send it to a single
                command, so there the command gets it from the console. Otherwise Ctrl-C never reaches the command.

        Raises:
            OSError: the command cannot be started.
        """
        env = os.environ if env is None else env
        deadline = None if kill_after is None else time.monotonic() + kill_after
        with self._starts, _input_file(value) as stdin:
            child: Child
            if WINDOWS:
                from zbroker.base.system.jobs import JobChild

                child = JobChild(
                    self._own_job(), command, (stdin, stdout, stderr), env=env, folder=folder,
                    may_leave_children=may_leave_children, deadline=deadline, is_interruptible=is_interruptible,
                )  # fmt: skip
            else:
                spec = {
                    "command": [_as_sent(argument) for argument in command],
                    "env": {_as_sent(name): _as_sent(text) for name, text in env.items()},
                    "folder": folder and _as_sent(folder),
                    "may_leave_children": may_leave_children,
                    "deadline": deadline,
                    "grace": grace,
                    "is_expendable": is_expendable,
                }
                child = _GuardedChild(self._new_guard([stdin.fileno(), stdout, stderr]), json.dumps(spec))
        with self._lock:
            self._children.add(child)
        return child

    def _own_job(self) -> Job:
        """Returns the Job Object that holds all commands on Windows."""
        from zbroker.base.system.jobs import Job

        with self._lock:
            self._job = self._job or Job(kills_on_close=True)
            return self._job

    def _new_guard(self, streams: list[int]) -> socket.socket:
        """Returns the socket to a new guard, which has the command's standard streams."""
        ours, theirs = socket.socketpair()
        with theirs, self._lock:
            try:
                if self._helper is not None and self._helper[0].poll() is not None:  # somebody has killed it
                    self._helper[1].close()
                    self._helper = None
                self._helper = self._helper or _start_helper()
                socket.send_fds(self._helper[1], [b"c"], [theirs.fileno(), *streams])
            except BaseException:
                ours.close()
                raise
        return ours

    def close(self) -> None:
        """Kills all commands and whatever they have left behind, and waits for that."""
        with self._lock:
            children = list(self._children)
            helper = self._helper
            self._helper = None
        for child in children:
            child.kill()
        if self._job is not None:
            self._job.end()
        if helper is not None:
            helper[1].close()
            with contextlib.suppress(subprocess.TimeoutExpired):
                helper[0].wait(CLOSE_TIMEOUT)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _start_helper() -> tuple[subprocess.Popen[bytes], socket.socket]:
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-I", "-S", str(Path(__file__).with_name("keeper_process.py"))]
    with theirs:
        try:
            # In a session of its own, it survives a signal to this process's group, and can clean up.
            return subprocess.Popen(
                command, stdin=theirs.fileno(), stdout=subprocess.DEVNULL, start_new_session=True
            ), ours
        except BaseException:
            ours.close()
            raise


def _as_sent(text: str) -> str:
    """Returns the bytes that the system gets for a text, as Latin-1: the helper may have another encoding."""
    try:
        data = os.fsencode(text)
    except UnicodeEncodeError as error:
        problem = f"an argument or a variable has a character that the locale's encoding ({error.encoding}) lacks"
        raise OSError(errno.EINVAL, problem) from None
    if b"\0" in data:
        raise OSError(errno.EINVAL, "an argument or a variable has a null byte")
    return data.decode("latin-1")


def _input_file(value: bytes | None) -> IO[bytes]:
    """Returns a file without a name that has this content. With a pipe, the writer's death would look like the end."""
    if value is None:
        return open(0, "rb", closefd=False)
    file: IO[bytes]
    if hasattr(os, "memfd_create"):
        file = open(os.memfd_create("input"), "w+b")  # noqa: SIM115
    else:
        file = tempfile.TemporaryFile()  # noqa: SIM115
    try:
        file.write(value)
        file.seek(0)
    except BaseException:
        file.close()
        raise
    return file


class _GuardedChild:
    """A command that a guard of the helper process runs."""

    def __init__(self, guard: socket.socket, spec: str) -> None:
        self.has_left_processes = False
        self._guard = guard
        self._received = b""
        self._status: int | None = None
        try:
            with contextlib.suppress(ConnectionError):  # the answer says why
                guard.sendall(spec.encode() + b"\n")
            answer = self._read_number()
            if answer is None:
                raise OSError(errno.ECHILD, "the process that starts commands has ended")
            if answer < 0:
                raise OSError(-answer, os.strerror(-answer))
        except BaseException:
            guard.close()
            raise
        self.pid = answer

    def _read_number(self) -> int | None:
        """Returns the guard's next report, or None if the guard is gone."""
        while b"\n" not in self._received:
            try:
                data = self._guard.recv(64)
            except ConnectionError:
                return None
            if not data:
                return None
            self._received += data
        line, _, self._received = self._received.partition(b"\n")
        if line == b"remaining":
            self.has_left_processes = True
            return self._read_number()
        return int(line)

    def wait(self, timeout: float | None = None) -> int | None:
        if self._status is None:
            self._guard.settimeout(timeout)
            try:
                reported = self._read_number()
            except (TimeoutError, BlockingIOError):
                return None
            # If the guard was killed, the helper process kills the command.
            self._status = -signal.SIGKILL if reported is None else reported
        return self._status

    def send_signal(self, number: int) -> None:
        self._order(b"signal %d\n" % number)

    def kill_after(self, seconds: float) -> None:
        self._order(b"deadline %f\n" % (time.monotonic() + seconds))

    def _order(self, line: bytes) -> None:
        with contextlib.suppress(OSError):
            self._guard.send(line, socket.MSG_DONTWAIT)

    def kill(self) -> None:
        with contextlib.suppress(OSError):
            self._guard.shutdown(socket.SHUT_WR)

    def close(self) -> None:
        self._guard.close()
