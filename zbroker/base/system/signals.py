"""The signals that end a command. Windows has only Ctrl-C: there, every other request to stop kills at once."""

from __future__ import annotations

import signal
import sys
import threading

HANG_UP: int | None = getattr(signal, "SIGHUP", None)
"""What a terminal that closes sends, usually twice: once by the system, and once by the shell."""
SPARE_SIGNALS: list[int] = [signal.SIGURG] if hasattr(signal, "SIGURG") else []
"""Programs rarely use these, and they are ignored by default, so one that arrives late does no harm."""
STOP_SIGNALS: list[int] = [signal.SIGINT, signal.SIGTERM, *([HANG_UP] if HANG_UP else [])]
"""Ctrl-C, a supervisor's request to stop, and a closed terminal."""
CAN_HANDLE_TERMINATION = sys.platform != "win32"
"""Whether a handler of SIGTERM runs when another process terminates this one."""
SIGNALS_END_WAITS = sys.platform != "win32"
"""Whether Ctrl-C interrupts a wait for a lock."""


def signal_main_thread(number: int) -> None:
    """Sends a signal from any thread. Where the system can, it also ends the call in which the main thread waits."""
    if sys.platform == "win32":
        signal.raise_signal(number)
    else:
        signal.pthread_kill(threading.main_thread().ident or 0, number)


def has_default_action(number: int) -> bool:
    """Returns whether nothing has taken a signal. `signal.getsignal` misses a native library's handler, as of ROS."""
    if signal.getsignal(number) is not signal.SIG_DFL:
        return False
    try:
        import ctypes  # a small build of Python may lack it

        return ctypes.PYFUNCTYPE(ctypes.c_void_p, ctypes.c_int)(("PyOS_getsig", ctypes.pythonapi))(number) is None
    except (ImportError, AttributeError):
        return True


def end_process_after(seconds: float) -> None:
    """Has the system send SIGALRM later. That also ends a process in which Python runs no thread any more."""
    if sys.platform != "win32":
        signal.setitimer(signal.ITIMER_REAL, seconds)
