"""Reads the input of `produce` in chunks, and lets a signal end the command only between two chunks.

A signal that raised at once would lose the lines that are read and not yet handed to the producer.
"""

from __future__ import annotations

import contextlib
import io
import os
import signal
import stat
import threading
from collections.abc import Callable, Iterator, Mapping
from typing import Any, BinaryIO, cast

from zbroker.base.signals import handling_signals
from zbroker.base.system.signals import STOP_SIGNALS, signal_main_thread
from zbroker.base.system.terminal import wait_for_input

SHORT_PAUSE_S = 0.05
"""A pipe that is silent for so long may stay so."""

HOLD_S = 4.0
"""The longest delay of a signal. A producer whose buffer is full may never take the lines that are read."""


class InputStopped(KeyboardInterrupt):
    """A signal has ended the input. Only a read raises this, so the caller has had every chunk that was read."""


def is_file(source: BinaryIO) -> bool:
    """Returns whether the input can be read twice."""
    try:
        return stat.S_ISREG(os.fstat(source.fileno()).st_mode)
    except OSError:
        return source.seekable()


def would_wait(source: BinaryIO) -> bool:
    """Returns whether the next read of the input may take long."""
    return not is_file(source) and not wait_for_input(source.fileno(), SHORT_PAUSE_S)


@contextlib.contextmanager
def stopping_between_chunks(source: BinaryIO) -> Iterator[BinaryIO]:
    """Yields the input for a block in which Ctrl-C, SIGTERM and SIGHUP wait for the next read.

    That read raises `InputStopped`, and the block then raises what the signal would have raised. A second Ctrl-C
    raises at once.
    """
    handlers = {number: handler for number in STOP_SIGNALS if callable(handler := signal.getsignal(number))}
    stoppable = _StoppableInput(source, handlers)
    with handling_signals(handlers, stoppable.on_signal):
        try:
            with contextlib.suppress(InputStopped):
                yield cast("BinaryIO", stoppable)
        finally:
            stoppable.cancel_timer()
    if stoppable.interrupt is not None:
        raise stoppable.interrupt


class _StoppableInput(io.BufferedIOBase):
    """An input whose reads end after a signal.

    Args:
        handlers: the usual handler of each signal.

    Attributes:
        interrupt: what the first signal's handler has raised.
    """

    def __init__(self, source: BinaryIO, handlers: Mapping[int, Callable[[int, None], Any]]) -> None:
        self.interrupt: KeyboardInterrupt | None = None
        self._source = source
        self._read: Callable[[int], bytes] = getattr(source, "read1", source.read)
        self._handlers = handlers
        self._timer: threading.Timer | None = None
        self._is_reading = False
        self._is_overdue = False
        self._may_have_rest = not is_file(source)

    def on_signal(self, number: int) -> None:
        """Keeps the first signal's exception for later, and ends a read that waits."""
        if self.interrupt is not None and self._is_overdue:
            raise self.interrupt
        try:
            self._handlers[number](number, None)
        except KeyboardInterrupt as interrupt:
            if self.interrupt is not None:
                raise
            self.interrupt = interrupt
            self._timer = threading.Timer(HOLD_S, self._repeat_signal, [number])
            self._timer.daemon = True
            self._timer.start()
            if self._is_reading:
                raise InputStopped from None

    def cancel_timer(self) -> None:
        """Makes sure that the signal is not repeated from now on."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer.join()

    def _repeat_signal(self, number: int) -> None:
        self._is_overdue = True
        signal_main_thread(number)

    def read1(self, size: int = -1, /) -> bytes:
        """Returns the next chunk. After a signal, it returns what is already in the pipe, and then raises."""
        chunk = self._read_unless_stopped(size)
        if chunk or self.interrupt is None:
            return chunk
        if self._may_have_rest and wait_for_input(self.fileno(), 0):
            chunk = self._read(size)
        self._may_have_rest = False
        if not chunk:  # also at the pipe's end: the same signal may have killed the writer within a line
            raise InputStopped
        return chunk

    def _read_unless_stopped(self, size: int) -> bytes:
        chunks: list[bytes] = []
        with contextlib.suppress(InputStopped):
            try:
                self._is_reading = True
                if self.interrupt is None:
                    # A signal handler may raise after any call, so one call both reads and keeps the chunk.
                    chunks.extend(map(self._read, (size,)))
            finally:
                self._is_reading = False
        return b"".join(chunks)

    def fileno(self) -> int:
        return self._source.fileno()

    def seekable(self) -> bool:
        return self._source.seekable()

    def seek(self, offset: int, whence: int = os.SEEK_SET, /) -> int:
        return self._source.seek(offset, whence)
