"""Finds out whether this process can open more file descriptors, and says so if it cannot.

libzmq aborts the process if its threads get no descriptors, and reports a connection without one as if the node had
refused it. So the clients ask the system themselves. Reserves nothing, and never changes the limit.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import zmq

from zbroker.errors import LimitReached

NO_DESCRIPTORS = (
    "this process has run out of file descriptors; raise its limit (`ulimit -n`, `LimitNOFILE`), or keep fewer "
    "clients and files open"
)


def is_shortage(error: OSError | zmq.ZMQError) -> bool:
    """Returns whether an error means that the process, or the whole system, has no descriptor left."""
    return error.errno in (errno.EMFILE, errno.ENFILE)


def can_open(count: int) -> bool:
    """Returns whether so many descriptors are free at this moment."""
    with ExitStack() as opened:
        try:
            for _ in range(count):
                opened.callback(os.close, os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            return not is_shortage(error)
    return True


@contextmanager
def needing_descriptors(count: int) -> Iterator[None]:
    """Runs a block if so many descriptors are free. Raises `LimitReached` otherwise, or if the block runs out."""
    if not can_open(count):
        raise LimitReached(NO_DESCRIPTORS)
    try:
        yield
    except (OSError, zmq.ZMQError) as error:
        if is_shortage(error):
            raise LimitReached(NO_DESCRIPTORS) from error
        raise
