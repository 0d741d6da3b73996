"""Tells a slow TCP connection from a dead one, by asking the kernel what the connection has carried.

A program sees only whole messages, and the kernel's buffers hide megabytes. Only Linux is asked: on other systems a
connection never shows progress, and a caller's timeouts count from its last whole message.

On a slow link, one large message can take longer than any sensible timeout. With this module, a caller can count its
timeout from the last progress instead, and so does not give up a connection that is still moving data.
"""

from __future__ import annotations

import os
import socket
import struct
from math import inf

from zbroker.base.system.sockets import COUNTS_BYTES, tcp_info

PROGRESS_BYTES = 1024
"""The fewest bytes that count as progress. The pings of a peer that is otherwise stuck are smaller."""

_TCP_INFO = struct.Struct("=24x I 16x I 4x I I 60x Q Q 8x I")
"""Of Linux's `struct tcp_info`: `unacked`, `last_data_sent`, `last_data_recv`, `last_ack_recv`, `bytes_acked`,
`bytes_received` and `notsent_bytes`. The three times are milliseconds ago."""


class TcpProgress:
    """The progress of one connection, as of the last `update`. Does not own the descriptor.

    Attributes:
        sent_at: the monotonic time at which the peer last took data.
        received_at: the monotonic time at which data last arrived.
        is_sending: whether the kernel has data that the peer has not acknowledged.
    """

    def __init__(self, descriptor: int) -> None:
        self.sent_at = -inf
        self.received_at = -inf
        self.is_sending = False
        self._descriptor = descriptor
        self._sent_bytes = 0
        self._received_bytes = 0

    def update(self, now: float) -> None:
        """Asks the kernel. A connection that is closed, or is not TCP, makes no progress."""
        info = _read_info(self._descriptor)
        if len(info) < _TCP_INFO.size:
            self.is_sending = False
            return
        unacked, sent_ms, received_ms, acked_ms, sent_bytes, received_bytes, unsent_bytes = _TCP_INFO.unpack(info)
        self.is_sending = unacked > 0 or unsent_bytes > 0
        if sent_bytes >= self._sent_bytes + PROGRESS_BYTES:
            self._sent_bytes = sent_bytes
            # Data is also sent again to a peer that is gone, and a peer whose buffer is full acknowledges probes.
            self.sent_at = now - max(sent_ms, acked_ms) / 1000
        if received_bytes >= self._received_bytes + PROGRESS_BYTES:
            self._received_bytes = received_bytes
            self.received_at = now - received_ms / 1000


def seconds_since_sending(connection: socket.socket) -> float:
    """Returns how long ago a connection last sent data, or was made if it has sent none; 0 if that is unknown."""
    try:
        info = tcp_info(connection, _TCP_INFO.size)
    except OSError:
        return 0.0
    sent_ms: int = _TCP_INFO.unpack(info)[1] if len(info) == _TCP_INFO.size else 0
    return sent_ms / 1000


def _read_info(descriptor: int) -> bytes:
    if not COUNTS_BYTES:
        return b""
    try:
        duplicate = os.dup(descriptor)  # libzmq's thread may close its own at any moment
    except OSError:
        return b""
    try:
        connection = socket.socket(fileno=duplicate)
    except OSError:
        os.close(duplicate)
        return b""
    with connection:
        try:
            return tcp_info(connection, _TCP_INFO.size)
        except OSError:
            return b""
