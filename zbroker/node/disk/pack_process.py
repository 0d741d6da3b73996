"""Encodes packs in a child process. On a thread, encoding would hold the GIL, and delay every acknowledgement.

The child gets bytes and returns bytes, and never opens the data folder. It starts with the first slice, and is ended
once it has been idle for a while. It also ends when its standard input closes, so it never outlives the node.

A *slice* is the piece of a segment that is packed in one step. If the child keeps failing, the node encodes the slices
in its own process, so that packing goes on.
"""

from __future__ import annotations

import contextlib
import struct
import subprocess
import sys
import threading
from collections.abc import Callable
from typing import IO

import msgspec

from zbroker.base.system.node_processes import OWN_GROUP, start_python
from zbroker.base.system.priority import lower_priority
from zbroker.core.log.packs.encoder import Slice, encode_slice
from zbroker.core.log.packs.file import Border
from zbroker.version import __version__

IDLE_S = 10.0
"""After so long without a slice, the child's memory is given back."""
SLICE_TIMEOUT_S = 300.0
"""A child that takes so long for a slice counts as frozen, and is killed. Copies would wait for it for ever."""
FAILURES_MAX = 2
"""After so many failed children in a row, the node encodes by itself until packing has been idle."""

_LENGTH = struct.Struct("<I")
_GREETING = f"zbroker {__version__} packs\n".encode()
"""The child's first line. Another version may have been installed since the node's start."""
_decode_request = msgspec.msgpack.Decoder(tuple[bytes, Border, int]).decode
_decode_reply: Callable[[bytes], Slice | None] = msgspec.msgpack.Decoder(Slice | None).decode


class PackProcess:
    """The child that encodes slices.

    Args:
        yields: the child runs at a low priority. A process cannot raise its priority again.
        on_failed: is called with the reason why the node encodes by itself.
    """

    def __init__(self, *, yields: bool, on_failed: Callable[[str], None]) -> None:
        self._arguments = ["-P", "-m", __name__, *(["--yield"] if yields else [])]
        self._on_failed = on_failed
        self._lock = threading.Lock()
        self._child: subprocess.Popen[bytes] | None = None
        self._failures = 0
        self._is_closed = False
        self._was_used = threading.Event()
        self._is_watched = False

    def encode(self, chunk: bytes, start: Border, pack_bytes: int) -> Slice | None:
        """Returns what `encode_slice` does. Blocks without the GIL, unless no child can do the work."""
        with self._lock:
            self._note_use()
            while self._failures < FAILURES_MAX and not self._is_closed:
                try:
                    found = _decode_reply(self._ask(msgspec.msgpack.encode((chunk, start, pack_bytes))))
                except (OSError, EOFError, msgspec.DecodeError) as error:
                    self._end_child()
                    self._failures += 1
                    if self._failures == FAILURES_MAX and not self._is_closed:
                        self._on_failed(str(error))
                else:
                    self._failures = 0
                    return found
        return encode_slice(chunk, start, pack_bytes)

    def close(self) -> None:
        """Ends the child, also in the middle of a slice, and starts no other."""
        self._is_closed = True
        if (child := self._child) is not None:
            child.kill()
        with self._lock:
            self._end_child()

    def _ask(self, request: bytes) -> bytes:
        is_new = self._child is None
        if self._child is None:
            self._child = start_python(self._arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **OWN_GROUP)
        assert self._child.stdin is not None
        assert self._child.stdout is not None
        watchdog = threading.Timer(SLICE_TIMEOUT_S, self._child.kill)  # Windows has no timeout for pipes
        watchdog.start()
        try:
            if is_new and self._child.stdout.readline() != _GREETING:
                raise ChildProcessError(f"{sys.executable} does not start zbroker {__version__}")
            _send(self._child.stdin, request)
            return _receive(self._child.stdout)
        finally:
            watchdog.cancel()

    def _note_use(self) -> None:
        self._was_used.set()
        if not self._is_watched:
            threading.Thread(target=self._end_when_idle, name="pack-process", daemon=True).start()
            self._is_watched = True

    def _end_when_idle(self) -> None:
        while self._was_used.wait(IDLE_S):
            with self._lock:  # a slice may take longer than `IDLE_S`
                self._was_used.clear()
        with self._lock:
            self._end_child()
            self._failures = 0
            self._is_watched = False

    def _end_child(self) -> None:
        child, self._child = self._child, None
        if child is not None:
            child.kill()
            child.wait()
            for pipe in (child.stdin, child.stdout):
                assert pipe is not None
                with contextlib.suppress(OSError):  # unsent bytes have no reader
                    pipe.close()


def _send(pipe: IO[bytes], message: bytes) -> None:
    pipe.write(_LENGTH.pack(len(message)))
    pipe.write(message)
    pipe.flush()


def _receive(pipe: IO[bytes]) -> bytes:
    (length,) = _LENGTH.unpack(_read_exactly(pipe, _LENGTH.size))
    return _read_exactly(pipe, length)


def _read_exactly(pipe: IO[bytes], length: int) -> bytes:
    data = pipe.read(length)
    if len(data) < length:
        raise EOFError("the process has ended")
    return data


def _serve() -> None:
    """Encodes the slices from standard input until the node has gone."""
    if "--yield" in sys.argv:
        lower_priority()
    # `sys.stdout` may be unbuffered, and then writes only a part of a long message.
    with contextlib.suppress(EOFError, OSError), open(sys.stdout.fileno(), "wb", closefd=False) as replies:
        replies.write(_GREETING)
        replies.flush()
        while True:
            found = encode_slice(*_decode_request(_receive(sys.stdin.buffer)))
            _send(replies, msgspec.msgpack.encode(found))


if __name__ == "__main__":
    _serve()
