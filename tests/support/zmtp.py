"""What no ZeroMQ library would send: a raw ZMTP 3.0 connection, and an HTTP request that reads as ZMTP 1.0."""

from __future__ import annotations

import socket
import struct

GREETING = b"\xff" + bytes(8) + b"\x7f" + b"\x03\x00" + b"NULL".ljust(20, b"\0") + bytes(32)
MORE, LONG = 0x01, 0x02


def connect(port: int, socket_type: bytes = b"DEALER") -> socket.socket:
    """A connection to a loopback port, its handshake done."""
    connection = socket.create_connection(("127.0.0.1", port), timeout=10)
    connection.sendall(GREETING)
    _receive(connection, len(GREETING))
    ready = b"\x05READY" + b"\x0bSocket-Type" + struct.pack(">I", len(socket_type)) + socket_type
    connection.sendall(struct.pack(">BB", 0x04, len(ready)) + ready)
    _, size = _receive(connection, 2)
    _receive(connection, size)
    return connection


def frame(body: bytes, *, more: bool) -> bytes:
    """One frame as it goes over the wire."""
    return struct.pack(">BQ", LONG | (MORE if more else 0), len(body)) + body


def http_request(method: str, *messages: bytes) -> bytes:
    """What a browser sends for a page of another origin, with frames of ZMTP 1.0 in its body.

    The first byte of an HTTP request is not 0xFF, and libzmq takes what follows for ZMTP 1.0: every letter is the
    length of a frame. The path is as long as it takes for the last of these frames to end within the body. A page
    need not know how long: it can try them all.
    """
    # Frames without content, some of which the last frame of the text may swallow.
    landing = b"\x01\x00" * 100
    body = landing + b"".join(_old_frame(message) for message in messages)
    for letters in range(1, 400):
        head = (
            f"{method} /{'A' * letters} HTTP/1.1\r\nHost: 127.0.0.1:5550\r\nContent-Length: {len(body)}\r\n"
            "Content-Type: text/plain\r\nAccept: */*\r\nOrigin: http://page.example\r\n\r\n"
        ).encode()
        if _lands(head + body, len(head), len(landing)):
            return head + body
    raise AssertionError("no length of the path leads into the body")


def _lands(request: bytes, begin: int, size: int) -> bool:
    """Whether the text, read as frames, ends where one of the landing's frames begins."""
    at = 0
    while at < begin:
        at += 1 + request[at]
    return at < begin + size and (at - begin) % 2 == 0


def _old_frame(body: bytes) -> bytes:
    """One frame of ZMTP 1.0, the last of its message."""
    size = len(body) + 1  # the flags count
    return (bytes([size]) if size < 255 else b"\xff" + struct.pack(">Q", size)) + b"\0" + body


def _receive(connection: socket.socket, count: int) -> bytes:
    got = b""
    while len(got) < count:
        part = connection.recv(count - len(got))
        assert part, "the node closed the connection"
        got += part
    return got
