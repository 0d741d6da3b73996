"""Sockets' options and error codes, and the machine's addresses."""

from __future__ import annotations

import array
import contextlib
import errno
import functools
import select
import socket
import struct
import sys

CONNECTING = errno.EWOULDBLOCK if sys.platform == "win32" else errno.EINPROGRESS
"""What `connect_ex` returns for a socket that does not block, while the connect is under way."""
COUNTS_BYTES = sys.platform == "linux"
"""Whether `tcp_info` says anything."""
NO_SIGNAL = int(getattr(socket, "MSG_NOSIGNAL", 0))
"""The flag with which a send to a closed peer raises no SIGPIPE; 0 if the system has no such flag."""

_SO_ATTACH_FILTER, _SO_DETACH_FILTER = 26, 27
"""Linux's numbers, which Python does not name."""
_SIOCGIFADDR = 0xC0206921 if sys.platform == "darwin" else 0x8915


def allow_quick_restart(listener: socket.socket) -> None:
    """Lets a socket bind a port on which connections of an earlier process linger."""
    if sys.platform != "win32":  # Windows allows that anyway, and the option would let another program take the port
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)


def set_paused(listener: socket.socket, *, paused: bool) -> None:
    """Lets no new connections come, or lets them again; whoever tries meanwhile tries again by itself.

    Only Linux has such a filter. Elsewhere this does nothing.
    """
    if sys.platform != "linux":
        return
    with contextlib.suppress(OSError):
        if paused:
            address, _ = _drop_all().buffer_info()
            listener.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", 1, address))
        else:
            listener.setsockopt(socket.SOL_SOCKET, _SO_DETACH_FILTER, 0)


@functools.cache
def _drop_all() -> array.array[int]:
    """Returns a packet filter (BPF) of one instruction, which lets no packet in."""
    return array.array("B", struct.pack("=HBBI", 6, 0, 0, 0))


def tcp_info(connection: socket.socket, size: int) -> bytes:
    """Returns the first bytes of Linux's `struct tcp_info`; nothing on other systems, whose layouts differ."""
    if sys.platform != "linux":
        return b""
    return connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, size)


def has_peer_closed(connection: socket.socket) -> bool:
    """Returns whether the other side has closed a non-blocking connection. Only Linux sees that behind unread bytes."""
    if sys.platform != "linux":
        try:
            return not connection.recv(1, socket.MSG_PEEK)
        except OSError as error:
            return not isinstance(error, BlockingIOError)
    poll = select.poll()
    poll.register(connection, select.POLLRDHUP)
    return bool(poll.poll(0))


def ipv4_addresses() -> list[str]:
    """Returns the IPv4 address of each interface that has one."""
    if sys.platform == "win32":
        with contextlib.suppress(OSError):
            return ["127.0.0.1", *socket.gethostbyname_ex(socket.gethostname())[2]]
        return ["127.0.0.1"]
    import fcntl

    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as interfaces:
        for _, name in socket.if_nameindex():
            request = struct.pack("16s16x", name.encode()[:15])
            with contextlib.suppress(OSError):  # it is down, or has no address
                found.append(socket.inet_ntoa(fcntl.ioctl(interfaces, _SIOCGIFADDR, request)[20:24]))
    return found
