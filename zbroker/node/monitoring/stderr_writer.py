"""Writes standard error on a thread of its own, so that the node never waits for the reader of its log.

A bounded queue holds the lines. If it is full, lines are dropped, and a later line says how many. `replace_stderr` puts
this writer in place of `sys.stderr`, so that warnings and tracebacks never block the node either.
"""

from __future__ import annotations

import atexit
import io
import os
import sys
import threading
from collections.abc import Callable
from queue import SimpleQueue

from zbroker.base.system.readiness import wait_until_ready
from zbroker.protocol.batch import Buffer

QUEUE_MAX = 10_000
"""The most writes in the queue, usually about 2 MB of lines."""
DRAIN_S = 2.0
"""How long the process waits at its end for the queue to be written."""


FormatLost = Callable[[int], str]
"""Formats the line that says how many lines were dropped."""


def _format_lost(lines: int) -> str:
    return f"zbroker: warning: {lines} lines are missing here, because standard error was not read in time"


class StderrWriter(io.BufferedIOBase):
    """A binary stream that a thread writes to a descriptor. `write` and `flush` never block.

    Attributes:
        format_lost: formats the line about dropped lines.
        lost_total: how many lines were dropped so far.
    """

    def __init__(self, fd: int) -> None:
        self.format_lost: FormatLost = _format_lost
        self.lost_total = 0
        self._fd = fd
        self._raw = open(fd, "wb", buffering=0, closefd=False)  # noqa: SIM115 - a console of Windows garbles `os.write`
        self._lost = 0
        # A SimpleQueue, because a signal handler may interrupt its `put` and call `put` itself.
        self._queue: SimpleQueue[bytes | None] = SimpleQueue()
        self._thread = threading.Thread(target=self._work, name="log", daemon=True)
        self._thread.start()

    def writable(self) -> bool:
        """Always True."""
        return True

    def fileno(self) -> int:
        """The descriptor that the thread writes to."""
        return self._fd

    def isatty(self) -> bool:
        """Whether the descriptor is a terminal."""
        return os.isatty(self._fd)

    def write(self, data: Buffer) -> int:  # type: ignore[override]
        """Queues the bytes, or drops them if the queue is full."""
        taken = bytes(data)
        if self._queue.qsize() >= QUEUE_MAX:
            lines = taken.count(b"\n")
            self._lost += lines
            self.lost_total += lines
        else:
            self._report_lost()
            self._queue.put(taken)
        return len(taken)

    def flush(self) -> None:
        """Does nothing: the thread writes without being asked."""

    def drain(self, timeout: float = DRAIN_S) -> bool:
        """Waits up to `timeout` seconds until the queue is written, and ends the thread. Returns whether it was."""
        self._report_lost()
        self._queue.put(None)
        self._thread.join(timeout)
        return not self._thread.is_alive()

    def _report_lost(self) -> None:
        if self._lost:
            lines, self._lost = self._lost, 0
            self._queue.put(f"{self.format_lost(lines)}\n".encode())

    def _work(self) -> None:
        while (data := self._queue.get()) is not None:
            try:
                self._write_whole(data)
            except OSError:  # a full disk or a closed terminal: a later line counts these as dropped
                self._lost += data.count(b"\n")
                continue
            if self._queue.empty():
                self._report_lost()

    def _write_whole(self, data: bytes) -> None:
        while data:
            written: int | None = self._raw.write(data)
            if written is None:  # another process with the same descriptor made it non-blocking
                wait_until_ready([], [self._fd])
            else:
                data = data[written:]


def replace_stderr() -> None:
    """Replaces `sys.stderr` with a `StderrWriter` until the process ends."""
    try:
        fd = sys.stderr.fileno()
    except (AttributeError, OSError, ValueError):  # there is no standard error, or it was replaced already
        return
    sys.stderr.flush()
    writer = StderrWriter(fd)
    sys.stderr = io.TextIOWrapper(writer, encoding=sys.stderr.encoding, errors="backslashreplace", line_buffering=True)
    atexit.register(writer.drain)


def current() -> StderrWriter | None:
    """The `StderrWriter` behind `sys.stderr`, if `replace_stderr` was called."""
    writer = getattr(sys.stderr, "buffer", None)
    return writer if isinstance(writer, StderrWriter) else None
