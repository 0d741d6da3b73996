"""Runs commands for `children.Keeper`, and kills them and their descendants when the program that wanted them ends.

That program is the *owner*, such as a node with services. It cannot clean up after `kill -9`, so this separate process,
the *keeper*, does. It is run as a script, and imports only the standard library.

The keeper forks a *guard* for each command. The guard starts the command, and reports its end. On Linux both are
subreapers, so a descendant that loses its parent becomes their child, whatever session or process group it has made.
Elsewhere they can reach only the command's process group.

========= ============================================= ================================================================
process   its socket to the owner                       when that socket closes, as it does if the owner is killed
========= ============================================= ================================================================
keeper    brings a byte and four descriptors for each   waits for the guards, and kills what their commands left behind
          command: its socket and its standard streams
guard     brings the command as a line of JSON, then a  kills the command with its descendants, and reports the end
          line for each signal and each new deadline
========= ============================================= ================================================================

A guard sends lines: the command's process id, or minus the `errno` that kept it from starting; then its exit status.
A line `remaining` before the status says that descendants of a command with `grace` have outlasted the command.
The guard keeps the deadline itself, since the owner may be frozen.
"""

from __future__ import annotations

import contextlib
import ctypes
import fcntl
import json
import math
import os
import selectors
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Collection, Iterator

PR_SET_CHILD_SUBREAPER = 36
OOM_SCORE_ADJ_MAX = 1000
REMAINING_POLL = 0.1
"""Seconds between two looks for remaining processes. Only the end of a child brings a signal."""
WAIT_MAX = 86_400.0
"""Seconds of one wait: `poll` refuses very large timeouts."""


def main() -> None:
    """Serves the owner, whose socket is the standard input."""
    owner = socket.socket(fileno=0)
    for number in signal.SIGINT, signal.SIGTERM, signal.SIGHUP:
        # A supervisor may signal every process of a service, and the owner still needs its commands' statuses. An
        # ignored signal would be inherited by the commands, and a handler is not.
        if signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    signal.signal(signal.SIGCHLD, lambda *_: None)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, [signal.SIGCHLD])
    _become_subreaper()
    wakeups = _Wakeups()
    guards: set[int] = set()
    while True:
        has_request = wakeups.wait(owner)
        for pid, status in _reap():
            if pid in guards:
                guards.remove(pid)
                if status:  # it was killed, and its command is now a child of this process
                    _kill_children(spared=guards)
        if not has_request:
            continue
        request, descriptors, _, _ = socket.recv_fds(owner, 1, 4)
        if not request:
            break
        try:
            guards.add(_fork_guard(descriptors, wakeups))
        except OSError as error:
            with contextlib.suppress(OSError):
                os.write(descriptors[0], b"%d\n" % -(error.errno or 1))
        for descriptor in descriptors:
            os.close(descriptor)
    for pid in guards:
        os.waitpid(pid, 0)
    _kill_children()


def _fork_guard(descriptors: list[int], wakeups: _Wakeups) -> int:
    if pid := os.fork():
        return pid
    status = 1
    try:
        wakeups.close()
        os.dup2(os.open(os.devnull, os.O_RDONLY), 0)  # so that the owner notices if the keeper is gone
        _guard(socket.socket(fileno=descriptors[0]), descriptors[1:])
        status = 0
    finally:
        os._exit(status)


def _guard(owner: socket.socket, streams: list[int]) -> None:
    _become_subreaper()
    wakeups = _Wakeups()
    line = owner.makefile("rb").readline()  # no signal is sent before the start is reported
    if not line.endswith(b"\n"):
        return
    spec = json.loads(line)
    try:
        process = subprocess.Popen(
            [argument.encode("latin-1") for argument in spec["command"]],
            env={name.encode("latin-1"): value.encode("latin-1") for name, value in spec["env"].items()},
            cwd=spec["folder"] and spec["folder"].encode("latin-1"),
            stdin=streams[0],
            stdout=streams[1],
            stderr=streams[2],
            start_new_session=True,  # a mere process group would be stopped for ever if it asked the terminal
            preexec_fn=_become_expendable if spec.get("is_expendable") else None,  # a guard has no threads
        )
    except OSError as error:
        _report(owner, -(error.errno or 1))
        return
    for descriptor in streams:
        os.close(descriptor)
    with _group_ends_with_guard(process.pid):
        _report(owner, process.pid)
        orders = _Orders(owner, wakeups, spec["deadline"])
        status = _watch(process.pid, orders)
        if spec.get("grace") and not orders.must_kill and _any_remaining(process.pid):
            with contextlib.suppress(OSError):
                owner.sendall(b"remaining\n")
            _terminate_remaining(process.pid, orders, spec["grace"])
    if status or not spec["may_leave_children"]:
        _kill_group(process.pid)
        _kill_children()
    _report(owner, status)


@contextlib.contextmanager
def _group_ends_with_guard(leader: int) -> Iterator[None]:
    """Makes Linux kill a process group if this process dies in the block, as when all of zbroker's are killed at once.

    When one end of a pipe is closed, the kernel signals the owner of the other end. Either end may be closed first.
    """
    if sys.platform != "linux":
        yield
        return
    ends = os.pipe()
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETOWN, -leader)
        fcntl.fcntl(end, fcntl.F_SETSIG, signal.SIGKILL)
        fcntl.fcntl(end, fcntl.F_SETFL, os.O_ASYNC)
    yield
    for end in ends:
        fcntl.fcntl(end, fcntl.F_SETFL, 0)


class _Orders:
    """What the owner tells a guard.

    Attributes:
        deadline: the monotonic time at which the command is killed.
        must_kill: the deadline has passed, or the owner has closed its socket.
    """

    def __init__(self, owner: socket.socket, wakeups: _Wakeups, deadline: float | None) -> None:
        self.must_kill = False
        self._owner = owner
        self._wakeups = wakeups
        self.deadline = math.inf if deadline is None else deadline
        self._received = b""
        self._has_signalled = False

    def wait(self, timeout: float = math.inf) -> list[int]:
        """Waits for an order, for the end of a child or for the deadline. Returns the signals for the command."""
        if not self._wakeups.wait(self._owner, min(self.deadline, time.monotonic() + timeout)):
            self.must_kill = time.monotonic() >= self.deadline
            return []
        try:
            data = self._owner.recv(4096)
        except OSError:
            data = b""
        self.must_kill = not data
        *lines, self._received = (self._received + data).split(b"\n")
        signals = []
        for order, number in map(bytes.split, lines):
            if order == b"deadline":
                self.deadline = float(number)
            else:
                signals.append(int(number))
                self._has_signalled = True
        return signals

    @property
    def is_stopping(self) -> bool:
        """Whether the owner has signalled the command, and has set the time by which it must have ended."""
        return self._has_signalled and self.deadline < math.inf


def _watch(command: int, orders: _Orders) -> int:
    """Follows the owner's orders until the command ends. Returns its exit status."""
    while not orders.must_kill:
        for pid, status in _reap():
            if pid == command:
                return status
        for number in orders.wait():
            _signal(command, number)
    _kill_group(command)
    return os.waitstatus_to_exitcode(os.waitpid(command, 0)[1])


def _terminate_remaining(leader: int, orders: _Orders, grace: float) -> None:
    """Sends SIGTERM to what a command has left behind, and waits until it has ended or is to be killed.

    The readers of pipes get half of the time to reach the end of their input first, or they would lose what their
    writers print last. Each process gets one signal, since many programs end at once on a second signal.
    """
    began = time.monotonic()
    remaining = set(_descendants(os.getpid()))
    if readers := _pipe_readers():
        others = remaining - readers
        _terminate(others)
        _await_remaining(leader, orders, began + min(grace, orders.deadline - began) / 2)
        _terminate(_pipe_readers() - others)
    else:
        _terminate([-leader, *(pid for pid in remaining if _has_left_group(pid, leader))])
    _await_remaining(leader, orders, began + grace)
    if orders.is_stopping:
        _await_remaining(leader, orders, math.inf)


def _terminate(pids: Collection[int]) -> None:
    for pid in sorted(pids):
        _signal(pid, signal.SIGTERM)
        _signal(pid, signal.SIGCONT)  # a suspended process cannot handle SIGTERM


def _await_remaining(leader: int, orders: _Orders, until: float) -> None:
    while not orders.must_kill and _any_remaining(leader) and time.monotonic() < until:
        orders.wait(REMAINING_POLL)


def _has_left_group(pid: int, leader: int) -> bool:
    try:
        return os.getpgid(pid) != leader
    except OSError:
        return False


def _pipe_readers() -> set[int]:
    """Returns the descendants whose standard input is a pipe, with their own descendants."""
    readers: set[int] = set()
    for pid in _descendants(os.getpid()):
        with contextlib.suppress(OSError):
            if pid not in readers and os.readlink(f"/proc/{pid}/fd/0").startswith("pipe:"):
                readers.update([pid], _descendants(pid))
    return readers


def _any_remaining(leader: int) -> bool:
    """Returns whether a process is left that this process could kill."""
    for _ in _reap():
        pass
    return any(_signal(pid, 0) for pid in (-leader, *_children(os.getpid())))


def _signal(pid: int, number: int) -> bool:
    """Signals a process, or a process group if the id is negative. Returns whether that was possible."""
    try:
        os.kill(pid, number)
    except OSError:
        return False
    return True


def _become_expendable() -> None:
    with contextlib.suppress(OSError), open("/proc/self/oom_score_adj", "wb") as score:
        score.write(b"%d" % OOM_SCORE_ADJ_MAX)


def _report(owner: socket.socket, number: int) -> None:
    with contextlib.suppress(OSError):
        owner.sendall(b"%d\n" % number)


class _Wakeups:
    """Lets a wait for a socket end when a child has ended, too."""

    def __init__(self) -> None:
        self._reader, self._writer = os.pipe()
        os.set_blocking(self._writer, False)
        signal.set_wakeup_fd(self._writer, warn_on_full_buffer=False)

    def wait(self, connection: socket.socket, deadline: float | None = None) -> bool:
        """Waits for a signal, for the socket or until a monotonic time. Returns whether the socket can be read."""
        timeout = None
        if deadline is not None:
            timeout = min(max(deadline - time.monotonic(), 0), WAIT_MAX)
        with selectors.PollSelector() as selector:
            selector.register(connection, selectors.EVENT_READ)
            selector.register(self._reader, selectors.EVENT_READ)
            ready = [key.fd for key, _ in selector.select(timeout)]
        if self._reader in ready:
            os.read(self._reader, 4096)
        return connection.fileno() in ready

    def close(self) -> None:
        """Closes the pipe, which a forked process must not share."""
        signal.set_wakeup_fd(-1)
        os.close(self._reader)
        os.close(self._writer)


def _become_subreaper() -> None:
    if sys.platform == "linux":
        ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, *map(ctypes.c_ulong, (1, 0, 0, 0)))


def _reap() -> Iterator[tuple[int, int]]:
    """Yields the id and exit status of each child that has ended."""
    with contextlib.suppress(ChildProcessError):
        while (ended := os.waitpid(-1, os.WNOHANG))[0]:
            yield ended[0], os.waitstatus_to_exitcode(ended[1])


def _kill_group(leader: int) -> None:
    with contextlib.suppress(OSError):
        os.killpg(leader, signal.SIGKILL)


def _kill_children(spared: Collection[int] = ()) -> None:
    """Kills all descendants, a generation at a time: only a child's id cannot pass to another process meanwhile."""
    unreachable = set(spared)
    while children := [pid for pid in _children(os.getpid()) if pid not in unreachable]:
        for pid in children:
            try:
                os.kill(pid, signal.SIGKILL)
            except PermissionError:  # it runs as another user, under sudo for instance
                unreachable.add(pid)
        for pid in children:
            if pid not in unreachable:
                os.waitpid(pid, 0)


def _descendants(parent: int) -> list[int]:
    found = []
    waiting = [parent]
    while waiting:
        children = _children(waiting.pop())
        found += children
        waiting += children
    return found


def _children(parent: int) -> list[int]:
    """Returns the ids of a process's children; none on a system without Linux's /proc."""
    with contextlib.suppress(OSError):
        words = []
        for thread in os.listdir(f"/proc/{parent}/task"):
            with open(f"/proc/{parent}/task/{thread}/children", "rb") as listed:
                words += listed.read().split()
        return [int(word) for word in words]
    found = []  # not every kernel has that file
    for name in filter(str.isdigit, os.listdir("/proc")) if sys.platform == "linux" else ():
        with contextlib.suppress(OSError, IndexError), open(f"/proc/{name}/stat", "rb") as stat:
            if int(stat.read().rpartition(b")")[2].split()[1]) == parent:
                found.append(int(name))
    return found


if __name__ == "__main__":
    main()
