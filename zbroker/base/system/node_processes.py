"""How a node, a gateway or a test's member is started, stopped and frozen by its parent.

The parent holds a pipe to the child's standard input, which closes when the parent ends in any way. Windows has no
SIGTERM between processes, so there a byte in that pipe stands for it.
"""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from zbroker.base.system.signals import signal_main_thread

CAN_PASS_SOCKETS = sys.platform != "win32"
"""Whether a child can inherit a listening socket, by `pass_fds`."""
KILL_COMMAND = "taskkill /f /pid" if sys.platform == "win32" else "kill -9"
"""What a user types, before a process id, to imitate a crash."""

OWN_GROUP: dict[str, Any]
"""Options of `subprocess.Popen` that keep Ctrl-C from the child."""
OWN_SESSION: dict[str, Any]
"""Options that also keep the end of the terminal from it, where the system can."""


def start_python(
    arguments: Sequence[str], env: Mapping[str, str] | None = None, **options: Any
) -> subprocess.Popen[bytes]:
    """Starts this Python with options of `subprocess.Popen`. The process that is returned is the interpreter itself."""
    if sys.platform == "win32" and sys.prefix != sys.base_prefix:
        # A virtual environment's python.exe only starts the real one, which outlives a kill for a moment.
        # `multiprocessing` bypasses it in the same way.
        env = {**(os.environ if env is None else env), "__PYVENV_LAUNCHER__": sys.executable}
        return subprocess.Popen([sys._base_executable, *arguments], env=env, **options)
    return subprocess.Popen([sys.executable, *arguments], env=env, **options)


def terminate_self() -> None:
    """Sends SIGTERM to this process."""
    signal_main_thread(signal.SIGTERM)


def watch_parent(on_gone: Callable[[], object]) -> None:
    """Calls `on_gone` in another thread when standard input closes, and makes `ask_to_stop` work for this process."""
    descriptor = _take_stdin()

    def watch() -> None:
        with contextlib.suppress(OSError):
            while os.read(descriptor, 1024):  # sys.stdin would stay locked when the process ends
                if sys.platform == "win32":
                    terminate_self()
        on_gone()

    threading.Thread(target=watch, name="stdin", daemon=True).start()


if sys.platform == "win32":
    OWN_GROUP = OWN_SESSION = {"creationflags": subprocess.CREATE_NEW_PROCESS_GROUP}

    def _take_stdin() -> int:
        """Returns standard input under another number. While a thread reads the original, loading a DLL can hang."""
        descriptor = os.dup(0)
        with open(os.devnull, "rb") as nothing:
            os.dup2(nothing.fileno(), 0)
        return descriptor

    def ask_to_stop(process: subprocess.Popen[bytes]) -> None:
        """Sends SIGTERM to a child that has called `watch_parent`, unless the child has ended."""
        assert process.stdin is not None
        with contextlib.suppress(OSError, ValueError):
            os.write(process.stdin.fileno(), b"\n")

    def freeze(_process: subprocess.Popen[bytes]) -> None:
        """Refuses to suspend a process."""
        raise NotImplementedError("freezing a process needs Linux or macOS; on Windows, kill it or use WSL")

    thaw = freeze

else:
    OWN_GROUP = {"process_group": 0}
    OWN_SESSION = {"start_new_session": True}

    def _take_stdin() -> int:
        return 0

    def ask_to_stop(process: subprocess.Popen[bytes]) -> None:
        """Sends SIGTERM to a child that has called `watch_parent`, unless the child has ended."""
        process.terminate()

    def freeze(process: subprocess.Popen[bytes]) -> None:
        """Suspends a child. Waits until it stands still, except on macOS before Python 3.13, which lacks the call."""
        process.send_signal(signal.SIGSTOP)
        if process.returncode is None and hasattr(os, "waitid"):
            os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)

    def thaw(process: subprocess.Popen[bytes]) -> None:
        """Resumes a suspended child."""
        process.send_signal(signal.SIGCONT)
