"""Keeps a program from exiting with 0 after it has lost records without being told.

An exit hook cannot set the status, and `os._exit` would skip the other hooks and lose what the program's files still
buffer. But Python exits with 120 if it cannot flush a standard stream at its very end, as `sys.exit` documents.
"""

from __future__ import annotations

import sys
from typing import Any, TextIO

losses: set[object] = set()
"""One item for each producer with a failure that only its `flush` or `close` could still raise."""


class _FailsLastFlush:
    """A stream that works as before, except that the interpreter's last flush fails after it has written."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)

    def flush(self) -> None:
        self._stream.flush()
        if sys.is_finalizing():
            raise OSError("records were not delivered")


def fail_after_losses() -> None:
    """Makes the exit status 120 if records were lost, unless an exception ends the program. For an exit hook."""
    if losses and sys.stderr is not None and not hasattr(sys, "last_value"):
        sys.stderr = _FailsLastFlush(sys.stderr)
