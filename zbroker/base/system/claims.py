"""Names that only one process of a machine can hold, whichever user runs it. A name is free once its process has ended.

They are the names of abstract sockets, which only Linux has. Elsewhere, every claim succeeds.
"""

from __future__ import annotations

import contextlib
import errno
import socket
import sys
from collections.abc import Iterator


@contextlib.contextmanager
def claiming(name: str) -> Iterator[bool]:
    """Holds a name if it can. Yields False only if the name is known to be taken."""
    is_free = True
    with contextlib.ExitStack() as stack:
        if sys.platform == "linux":
            try:
                stack.enter_context(socket.socket(socket.AF_UNIX)).bind(f"\0{name}")
            except OSError as error:
                is_free = error.errno != errno.EADDRINUSE
        yield is_free
