"""Runs the commands of `children.Keeper` on Windows, so that none outlives the process that has started it.

A *job* here is a Job Object of Windows, which holds a process with all of its descendants.

Each command is in two jobs. Its own job is for killing it. The keeper's job is closed by the system when this process
ends in any way, which kills all that is left.
"""

from __future__ import annotations

import ctypes
import functools
import math
import signal
import subprocess
import time
import weakref
from collections.abc import Mapping, Sequence
from ctypes import c_int64, c_size_t, c_uint32, c_void_p
from typing import IO, Any

from zbroker.base.system.programs import find_program

END_TIMEOUT_S = 5.0
"""How long killed processes are awaited. One that hangs in a driver cannot be killed sooner."""
POLL_S = 0.01

_CREATE_SUSPENDED = 0x4
_CREATE_NEW_PROCESS_GROUP = 0x200
_KILL_ON_JOB_CLOSE = 0x2000
_ACCOUNTING_INFORMATION = 1
_EXTENDED_LIMIT_INFORMATION = 9
_CONTROL_C_EXIT = 0xC000013A
_KILLED_EXIT = 0xE0000009
"""An error in the range that Windows leaves to applications."""
_SIGKILL = 9
_SIGNAL_STATUS = {_CONTROL_C_EXIT: -signal.SIGINT, _KILLED_EXIT: -_SIGKILL}
"""Exit codes, each with the status that other systems report for the same end."""


class _BasicLimits(ctypes.Structure):
    """JOBOBJECT_BASIC_LIMIT_INFORMATION."""

    _fields_ = (
        ("times", c_int64 * 2),
        ("flags", c_uint32),
        ("working_set", c_size_t * 2),
        ("processes", c_uint32),
        ("affinity", c_size_t),
        ("scheduling", c_uint32 * 2),
    )


class _Limits(ctypes.Structure):
    """JOBOBJECT_EXTENDED_LIMIT_INFORMATION."""

    _fields_ = (("basic", _BasicLimits), ("io", c_int64 * 6), ("memory", c_size_t * 4))


class _Accounting(ctypes.Structure):
    """JOBOBJECT_BASIC_ACCOUNTING_INFORMATION."""

    _fields_ = (
        ("times", c_int64 * 4),
        ("page_faults", c_uint32),
        ("started", c_uint32),
        ("active", c_uint32),
        ("killed", c_uint32),
    )


@functools.cache
def _kernel() -> Any:
    kernel = ctypes.WinDLL("kernel32", use_last_error=True)  # type: ignore[attr-defined]
    kernel.CreateJobObjectW.restype = c_void_p
    return kernel


def _checked(result: int | None) -> int:
    """Returns the result of a call to `_kernel`. Raises `OSError` if the call has failed."""
    if not result:
        raise ctypes.WinError(ctypes.get_last_error())  # type: ignore[attr-defined]
    return result


class Job:
    """A Job Object. It is closed when nothing refers to it, so no thread can use a closed one.

    Args:
        kills_on_close: its processes end when it is closed, at the latest with this process.
    """

    def __init__(self, *, kills_on_close: bool) -> None:
        self._handle = c_void_p(_checked(_kernel().CreateJobObjectW(None, None)))
        weakref.finalize(self, _kernel().CloseHandle, self._handle)
        if kills_on_close:
            limits = _Limits(basic=_BasicLimits(flags=_KILL_ON_JOB_CLOSE))
            place = ctypes.byref(limits), ctypes.sizeof(limits)
            _checked(_kernel().SetInformationJobObject(self._handle, _EXTENDED_LIMIT_INFORMATION, *place))

    def add(self, process: subprocess.Popen[bytes]) -> None:
        """Takes a process, and the processes that it starts from now on."""
        _checked(_kernel().AssignProcessToJobObject(self._handle, _handle_of(process)))

    def kill(self) -> None:
        """Kills the job's processes. Never waits."""
        _checked(_kernel().TerminateJobObject(self._handle, c_uint32(_KILLED_EXIT)))

    def end(self) -> None:
        """Kills the job's processes, and waits until they are gone."""
        self.kill()
        deadline = time.monotonic() + END_TIMEOUT_S
        while self._count_processes() and time.monotonic() < deadline:
            time.sleep(POLL_S)

    def _count_processes(self) -> int:
        found = _Accounting()
        place = ctypes.byref(found), ctypes.sizeof(found)
        _checked(_kernel().QueryInformationJobObject(self._handle, _ACCOUNTING_INFORMATION, *place, None))
        return int(found.active)


class JobChild:
    """A `children.Child` on Windows. The arguments are those of `Keeper.start`."""

    def __init__(
        self,
        keepers_job: Job,
        command: Sequence[str],
        streams: tuple[IO[bytes], int, int],
        *,
        env: Mapping[str, str],
        folder: str | None,
        may_leave_children: bool,
        deadline: float | None,
        is_interruptible: bool,
    ) -> None:
        self.has_left_processes = False
        self._may_leave_children = may_leave_children
        self._deadline = math.inf if deadline is None else deadline
        self._status: int | None = None
        self._job = Job(kills_on_close=False)
        # A new group ignores Ctrl-C. And a suspended process cannot start another one before it is in the jobs.
        flags = _CREATE_SUSPENDED | (0 if is_interruptible else _CREATE_NEW_PROCESS_GROUP)
        words = [find_program(command[0]) or command[0], *command[1:]]
        stdin, stdout, stderr = streams
        self._process = subprocess.Popen(
            words, stdin=stdin, stdout=stdout, stderr=stderr, env=env, cwd=folder, creationflags=flags
        )
        self.pid = self._process.pid
        try:
            keepers_job.add(self._process)
            self._job.add(self._process)
            _resume(self._process)
        except BaseException:
            self._process.kill()
            self._process.wait()
            raise

    def wait(self, timeout: float | None = None) -> int | None:
        """Returns the exit status, or None after `timeout` seconds. Kills the command if its time is over."""
        if self._status is not None:
            return self._status
        time_left = max(0.0, self._deadline - time.monotonic())
        is_due = time_left <= (math.inf if timeout is None else timeout) and time_left < math.inf
        try:
            code = self._process.wait(time_left if is_due else timeout)
        except subprocess.TimeoutExpired:
            if not is_due:
                return None
            self.kill()
            code = self._process.wait()
        if code or not self._may_leave_children:
            self._job.end()
        self._status = _SIGNAL_STATUS.get(code, code)
        return self._status

    def send_signal(self, number: int) -> None:
        """Kills the command, except for Ctrl-C, which an interruptible command has got from the console itself."""
        if number != signal.SIGINT:
            self.kill()

    def kill_after(self, seconds: float) -> None:
        """Sets the time at which `wait` kills the command."""
        self._deadline = time.monotonic() + seconds

    def kill(self) -> None:
        """Kills the command and its descendants."""
        self._job.kill()

    def close(self) -> None:
        """Kills the command if it still runs."""
        if self._status is None:
            self.kill()
            self.wait(END_TIMEOUT_S)


def _handle_of(process: subprocess.Popen[bytes]) -> c_void_p:
    return c_void_p(process._handle)  # type: ignore[attr-defined]


def _resume(process: subprocess.Popen[bytes]) -> None:
    """Lets a suspended process run. `ResumeThread` would need the thread's handle, which `Popen` has closed."""
    native = ctypes.windll.ntdll  # type: ignore[attr-defined]
    if status := native.NtResumeProcess(_handle_of(process)):
        raise ctypes.WinError(native.RtlNtStatusToDosError(status))  # type: ignore[attr-defined]
