"""pyzmq's calls and constants in their cheapest form, for the path of each message.

pyzmq's constants are enumerations, and combining two of them costs more than sending a frame. `Socket.send` is a Python
wrapper for options that zbroker does not use.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import zmq
import zmq.backend

NOBLOCK = int(zmq.NOBLOCK)
MORE = int(zmq.NOBLOCK | zmq.SNDMORE)
EVENTS = int(zmq.EVENTS)
POLLIN, POLLOUT = int(zmq.POLLIN), int(zmq.POLLOUT)

send: Callable[[zmq.Socket[bytes], bytes | bytearray | memoryview, int], object] = zmq.backend.Socket.send
"""Sends a copy of a frame, with flags."""
poll: Callable[[Sequence[tuple[Any, int]], int], list[tuple[Any, int]]] = zmq.zmq_poll
"""Waits for (socket or descriptor, events) pairs for so many ms, -1 for ever. Returns the pairs that are ready."""
