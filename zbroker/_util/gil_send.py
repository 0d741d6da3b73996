"""Hands a small frame to ZeroMQ without releasing the GIL.

pyzmq releases the GIL for each frame. Beside a thread that computes, getting it back takes 5 ms, although the send
itself takes microseconds. So this calls the libzmq that pyzmq has loaded, where the system lets ctypes find it.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable

import zmq
import zmq.backend

from zbroker._util.zmq_calls import NOBLOCK, send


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


def send_keeping_gil(socket: zmq.Socket[bytes], frame: bytes | bytearray | memoryview, flags: int) -> None:
    """Sends a copy of a frame, without blocking. Raises what pyzmq raises."""
    content = bytes(frame)
    flags |= NOBLOCK
    if _zmq_send is None or _zmq_send(socket.underlying, content, len(content), flags) < 0:
        send(socket, content, flags)  # nothing was sent, and pyzmq knows what each error means
