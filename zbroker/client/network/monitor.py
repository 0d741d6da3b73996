"""Opens and closes a ZeroMQ socket monitor, through which a client learns of connects, disconnects and handshakes.

libzmq's threads, which serve all clients of the process, block for as long as nobody can take an event. So a monitor
exists before the first event, takes any number of events, and stays until the last one.
"""

from __future__ import annotations

import itertools
import struct

import zmq

EVENT_STRUCT = struct.Struct("=hi")
"""The first frame of an event: its kind, and a value."""

_numbers = itertools.count()
"""pyzmq would name a monitor after a descriptor, which another client may get before libzmq has freed that name."""
_open: set[zmq.Socket[bytes]] = set()
"""Keeps the garbage collector from closing the monitor of an abandoned socket before the last event."""


def open_monitor(sock: zmq.Socket[bytes], events: int) -> zmq.Socket[bytes]:
    """Returns a socket that gets these events of `sock`."""
    name = f"inproc://zbroker-monitor-{next(_numbers)}"
    monitor: zmq.Socket[bytes] = sock.context.socket(zmq.PAIR)
    monitor.rcvhwm = 0
    try:
        sock.monitor(name, events | zmq.EVENT_MONITOR_STOPPED)
    except zmq.ZMQError:
        monitor.close(0)
        raise
    monitor.connect(name)
    _open.add(monitor)
    return monitor


def close_monitor(monitor: zmq.Socket[bytes]) -> None:
    """Closes the monitor of a closed socket. Waits until that socket has sent its messages, or its linger is over."""
    event = None
    while event != zmq.EVENT_MONITOR_STOPPED:  # libzmq sends it when it destroys the socket
        head, *_ = monitor.recv_multipart()
        event, _value = EVENT_STRUCT.unpack_from(head)
    monitor.close(0)
    _open.discard(monitor)
