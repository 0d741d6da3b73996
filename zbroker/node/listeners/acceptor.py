"""How ZeroMQ sockets get what comes to a node's ports, which are listened on by the node itself.

So a socket can be exchanged while its port stays open, and a port can be shut for a while (`set_paused`) without
anybody who is connected noticing. libzmq has neither.
"""

from __future__ import annotations

import socket

import zmq

from zbroker.base.units import Address
from zbroker.node.listeners.zap import require_zap
from zbroker.shared.security.keys import KeyFile

BACKLOG = 1024
"""Connections that may wait at a port to be accepted."""


def attach(zmq_socket: zmq.Socket[bytes], server_socket: socket.socket, domain: bytes, key: KeyFile | None) -> None:
    """Has a ZeroMQ socket accept what comes to a listener, each connection once the node has let it in."""
    host, port = server_socket.getsockname()[:2]
    zmq_socket.set(zmq.IPV6, ":" in host)
    require_zap(zmq_socket, domain)
    if key is not None:
        key.pair.serve(zmq_socket)
    descriptor = socket.dup(server_socket.fileno())
    zmq_socket.set(zmq.USE_FD, descriptor)
    try:
        zmq_socket.bind(f"tcp://{Address(host, port)}")
    except BaseException:
        socket.close(descriptor)
        raise
