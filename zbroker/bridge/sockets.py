"""A bridge's own ZeroMQ socket, and how the frames of a message become a record and come back."""

from __future__ import annotations

import errno
import os
import socket as plain
import stat
from time import monotonic
from typing import TYPE_CHECKING

import zmq

from zbroker.bridge.endpoint import BridgeError
from zbroker.bridge.settings import HWM, BridgeSettings

if TYPE_CHECKING:
    from zbroker import Record
    from zbroker.client.records import Headers

FRAME_HEADER = "zmq.frame"
KEEP_ALIVE = {zmq.TCP_KEEPALIVE: 1, zmq.TCP_KEEPALIVE_IDLE: 10, zmq.TCP_KEEPALIVE_INTVL: 5, zmq.TCP_KEEPALIVE_CNT: 3}
"""A silent peer that has lost its power is given up after 25 seconds."""


def split_frames(frames: list[bytes]) -> tuple[bytes | None, bytes, Headers]:
    """The key, the value and the headers of a message."""
    if len(frames) == 1:
        return None, frames[0], ()
    return frames[0], frames[1], tuple([(FRAME_HEADER, frame) for frame in frames[2:]])


def frames_of(record: Record) -> list[bytes]:
    """The reverse of `split_frames`."""
    frames = [record.key or b"", record.value or b""]
    for name, content in record.headers:
        if name == FRAME_HEADER:
            frames.append(content or b"")
    return frames if record.key is not None or len(frames) > 2 else frames[1:]


class BridgeSocket:
    """A socket in a context of its own, since only the end of a context tells when its messages have left."""

    def __init__(self, settings: BridgeSettings, kind: int, options: dict[int, int] | None = None) -> None:
        """Binds or connects. Raises `BridgeError`."""
        address = settings.outside.address
        self._context = zmq.Context()
        self.socket: zmq.Socket[bytes] = self._context.socket(kind)
        hwm = settings.hwm or HWM
        # With IPV6 a name would stand for its IPv6 address, on which most programs do not listen.
        common = {zmq.LINGER: 0, zmq.SNDHWM: hwm, zmq.RCVHWM: hwm, zmq.IPV6: int(address.startswith("tcp://["))}
        try:
            for option, value in (common | KEEP_ALIVE | (options or {})).items():
                self.socket.set(option, value)
            if settings.bind:
                self._bind(address)
            else:
                self.socket.connect(address)
        except (zmq.ZMQError, OSError) as error:
            self.close()
            raise BridgeError(_explain(address, error.errno or 0, binds=settings.bind)) from None

    def _bind(self, address: str) -> None:
        # With a domain, libzmq refuses ZMTP 1.0 and 2.0, for which it would take a web page's request. Without a
        # handler for the domain it lets every other peer in.
        self.socket.set(zmq.ZAP_DOMAIN, b"bridge")
        if address.startswith("ipc://"):
            _check_unused(address.removeprefix("ipc://"))
        self.socket.bind(address.replace("tcp://localhost:", "tcp://127.0.0.1:"))

    def close(self, linger: float = 0.0) -> bool:
        """Gives queued messages so many seconds to leave. Returns whether they needed less."""
        linger_ms, began = int(linger * 1000), monotonic()
        self.socket.close(linger_ms)
        self._context.term()
        return (monotonic() - began) * 1000 < linger_ms - 1  # libzmq's clock counts whole milliseconds


def _check_unused(path: str) -> None:
    """libzmq deletes whatever has the path, be it a file or the socket of a running program."""
    if not os.path.exists(path):
        return
    if not stat.S_ISSOCK(os.stat(path).st_mode):
        raise OSError(errno.EEXIST, path)
    with plain.socket(plain.AF_UNIX) as probe:
        probe.setblocking(False)
        if probe.connect_ex(path) != errno.ECONNREFUSED:
            raise OSError(errno.EADDRINUSE, path)


def _explain(address: str, number: int, *, binds: bool) -> str:
    if not binds:
        return f"cannot connect to {address}: {zmq.strerror(number)}"
    advice = {
        errno.EADDRINUSE: "; if it is the program that binds there, leave out --bind",
        errno.EADDRNOTAVAIL: "; name an IP address of this machine, or leave out --bind",
        errno.ENODEV: "; name an IP address of this machine, or leave out --bind",
        errno.EEXIST: "; choose another path",
    }
    return f"cannot bind to {address}: {zmq.strerror(number)}{advice.get(number, '')}"
