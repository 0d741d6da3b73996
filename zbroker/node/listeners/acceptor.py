"""How ZeroMQ sockets get what comes to a node's ports, which are listened on by the node itself.

So a socket can be exchanged while its port stays open, and a port can be shut for a while without anybody who is
connected noticing. libzmq has neither.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import socket
import struct
import sys

import zmq

from zbroker.node.listeners.zap import require_zap
from zbroker.security.keys import KeyFile
from zbroker.units import Address

BACKLOG = 1024
"""Connections that may wait at a port to be accepted."""
SO_ATTACH_FILTER, SO_DETACH_FILTER = 26, 27
"""Linux' numbers, which Python does not name."""
_DROP_ALL = ctypes.create_string_buffer(struct.pack("=HBBI", 6, 0, 0, 0))
"""A packet filter (BPF) of one instruction, which lets no packet in."""


def attach(zmq_socket: zmq.Socket[bytes], server_socket: socket.socket, domain: bytes, key: KeyFile | None) -> None:
    """Has a ZeroMQ socket accept what comes to a listener, each connection once the node has let it in."""
    host, port = server_socket.getsockname()[:2]
    zmq_socket.set(zmq.IPV6, ":" in host)
    require_zap(zmq_socket, domain)
    if key is not None:
        key.pair.serve(zmq_socket)
    descriptor = os.dup(server_socket.fileno())
    zmq_socket.set(zmq.USE_FD, descriptor)
    try:
        zmq_socket.bind(f"tcp://{Address(host, port)}")
    except BaseException:
        os.close(descriptor)
        raise


def set_paused(server_socket: socket.socket, *, paused: bool) -> None:
    """Lets no new connections come, or lets them again; whoever tries meanwhile tries again by itself.

    Does nothing where the system has no such filter.
    """
    with contextlib.suppress(OSError):
        if sys.platform != "linux":
            return
        if paused:
            program = struct.pack("@HP", 1, ctypes.addressof(_DROP_ALL))
            server_socket.setsockopt(socket.SOL_SOCKET, SO_ATTACH_FILTER, program)
        else:
            server_socket.setsockopt(socket.SOL_SOCKET, SO_DETACH_FILTER, 0)
