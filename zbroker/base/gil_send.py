"""Small sends that do not release the GIL.

pyzmq and Python's sockets release the GIL for each send. Beside a thread that computes, getting it back takes 5 ms,
although the send itself takes microseconds. So this calls libzmq and the C library, where ctypes can find them.
"""

from __future__ import annotations

import inspect
import socket
from collections.abc import Callable
from functools import partial

import zmq
import zmq.backend

from zbroker.base.system.sockets import NO_SIGNAL
from zbroker.base.zmq_calls import NOBLOCK, send


def _find_zmq_send() -> Callable[[int, bytes, int, int], int] | None:
    """Returns libzmq's `zmq_send`; None if pyzmq's extension module does not lead to it, as on Windows."""
    try:
        import ctypes  # a small build of Python may lack it

        function = ctypes.PyDLL(inspect.getfile(zmq.backend.Socket)).zmq_send
    except (AttributeError, ImportError, OSError, TypeError):
        return None
    function.argtypes = (ctypes.c_void_p, ctypes.c_char_p, ctypes.c_size_t, ctypes.c_int)
    return function


_zmq_send = _find_zmq_send()
CAN_KEEP_GIL = _zmq_send is not None


def send_keeping_gil(sock: zmq.Socket[bytes], frame: bytes | bytearray | memoryview, flags: int) -> None:
    """Sends a copy of a frame, without blocking. Raises what pyzmq raises."""
    content = bytes(frame)
    flags |= NOBLOCK
    if _zmq_send is None or _zmq_send(sock.underlying, content, len(content), flags) < 0:
        send(sock, content, flags)  # nothing was sent, and pyzmq knows what each error means


class WakeupWriter:
    """The writing end of a non-blocking socket pair, which wakes the thread that polls the other end."""

    def __init__(self, end: socket.socket) -> None:
        self._end = end
        self._descriptor = None
        self.wake_keeping_gil: Callable[[], object] = self.wake
        """Does the same as `wake`, but keeps the GIL where that is possible."""
        if CAN_KEEP_GIL and NO_SIGNAL:
            import ctypes

            # The call reads this number while it holds the GIL, so it never writes to a descriptor that was reused.
            self._descriptor = ctypes.c_int(end.fileno())
            arguments = (self._descriptor, b"\0", ctypes.c_size_t(1), NO_SIGNAL)
            self.wake_keeping_gil = partial(ctypes.PyDLL(None).send, *arguments)

    def wake(self) -> None:
        """Writes a byte, and releases the GIL meanwhile."""
        try:
            self._end.send(b"\0")
        except OSError:
            return  # full: the thread is being woken already; closed: it has ended

    def close(self) -> None:
        """Closes the socket. Later wake-ups do nothing."""
        if self._descriptor is not None:
            self._descriptor.value = -1
        self._end.close()
