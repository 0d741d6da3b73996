"""Lets a ZeroMQ socket accept connections from a listening TCP socket that the node has opened itself.

Because the node owns the listening socket, it can replace the ZeroMQ socket while the port stays open. It can also stop
accepting connections for a while, without disturbing the existing ones. libzmq's own `bind` allows neither.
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
    """Makes a ZeroMQ socket accept a listening socket's connections. The node's ZAP handler has to admit each."""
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
