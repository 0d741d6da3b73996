"""Lets an application's thread wait for a client's thread, in a way that Ctrl-C can interrupt on every platform.

It also prevents two deadlocks. It refuses to wait on any client's thread, as in an `on_delivery` callback, and for that
it keeps the set of these threads. And it refuses to start a client once gevent or eventlet has replaced Python's
threads.
"""

from __future__ import annotations

import threading
from time import monotonic

from zbroker.base.system.signals import SIGNALS_END_WAITS
from zbroker.errors import InvalidRequest, WaitTimedOut

WAIT_MAX = 1.0 if SIGNALS_END_WAITS else 0.1
"""The longest single wait in seconds. On Windows, Ctrl-C cannot interrupt a wait for a lock. Elsewhere it can, unless
the signal arrives just before the wait begins: then Python handles the signal only when the wait ends."""

ON_CLIENT_THREAD = (
    "this call waits, and must not run on a client's thread, where on_delivery runs: make the call on another thread"
)

client_threads: set[int] = set()
"""The idents of all client threads in this process."""


class Latch:
    """An event that happens once. A signal handler may set it, even if the signal has interrupted a wait for it.

    A `threading.Event` would deadlock there: its `set` takes a lock that the interrupted wait may hold.
    """

    __slots__ = ("_lock", "is_set")

    def __init__(self) -> None:
        self.is_set = False
        self._lock = threading.Lock()
        self._lock.acquire()

    def set(self) -> None:
        """The event has happened."""
        self.is_set = True
        try:
            self._lock.release()
        except RuntimeError:
            return  # it was set before

    def wait(self, seconds: float) -> bool:
        """Waits for at most so many seconds; True if the event has happened."""
        if not self.is_set and self._lock.acquire(timeout=max(0.0, seconds)):
            self.set()  # for the next thread that waits
        return self.is_set


def wait_for(latch: Latch, timeout: float | None) -> bool:
    """Waits for at most `timeout` seconds, None for ever; True if the event has happened.

    Raises:
        InvalidRequest: this is a client's thread, where the wait could be a deadlock.
    """
    if latch.is_set or (timeout is not None and timeout <= 0):
        return latch.is_set
    check_not_client_thread()
    if timeout is None:
        while not latch.wait(WAIT_MAX):
            pass
        return True
    deadline = monotonic() + timeout
    while True:
        remaining = deadline - monotonic()
        if latch.wait(min(remaining, WAIT_MAX)):
            return True
        if remaining <= WAIT_MAX:
            return False


def on_client_thread() -> bool:
    """Whether this is the thread of any client."""
    return threading.get_ident() in client_threads


def check_not_client_thread() -> None:
    """Refuses to wait on a client's thread (`InvalidRequest`)."""
    if on_client_thread():
        raise InvalidRequest(ON_CLIENT_THREAD)


def check_timeout(timeout: float | None, name: str = "timeout") -> None:
    """Refuses a timeout that is not a number of seconds (`InvalidRequest`)."""
    if timeout is None:
        return
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise InvalidRequest(f"{name} is a number of seconds, 0 or more, or None; found {timeout!r}")


def wait_timed_out(what: str, timeout: float | None, reason: str) -> WaitTimedOut:
    """The error of a wait whose time is up.

    Args:
        what: the subject of the error's sentence.
        reason: what is known to be wrong with the cluster; may be empty.
    """
    sentence = f"{what} not acknowledged within {timeout or 0:g} s, and the client keeps trying"
    return WaitTimedOut(f"{sentence}; {reason}" if reason else sentence, trouble=reason)


def check_real_threads() -> None:
    """Refuses to start a client if Python's threads were replaced (`InvalidRequest`).

    gevent and eventlet can replace them with green threads, which share one real thread. A client's thread waits inside
    ZeroMQ, and would block all the others for ever. A debugger such as debugpy replaces the same function, but
    it starts real threads.
    """
    start = getattr(threading, "_start_joinable_thread", None) or threading._start_new_thread  # type: ignore[attr-defined]
    library = (getattr(start, "__module__", None) or "").partition(".")[0]
    advice = {
        "gevent": "call monkey.patch_all(thread=False) instead of monkey.patch_all()",
        "eventlet": "call eventlet.monkey_patch(thread=False) instead of eventlet.monkey_patch()",
    }.get(library)
    if advice is None:
        return
    raise InvalidRequest(
        f"{library} has replaced Python's threads in this process, and a zbroker client needs a real one: {advice}, or "
        "run the client in a process of its own"
    )
