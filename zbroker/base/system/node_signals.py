"""Lists the signals that a node handles, and catches some of them while the node's modules are loading.

SIGHUP, SIGUSR1 and SIGUSR2 end a process by default. A reload that came right after the start would thus kill the node.
`EarlySignals` remembers such signals until `node.signals` takes over. So this module must stay quick to import.
"""

from __future__ import annotations

import errno
import os
import signal
import sys
from types import FrameType

if sys.platform == "win32":
    STOPS = (signal.SIGTERM, signal.SIGINT, signal.SIGBREAK)
    HANGUPS = OTHERS = ()
else:
    STOPS = (signal.SIGTERM, signal.SIGINT)
    HANGUPS = (signal.SIGHUP,)
    OTHERS = (signal.SIGUSR1, signal.SIGUSR2)


class EarlySignals:
    """A handler that keeps the signals which must not end a node, until its modules are loaded."""

    def __init__(self) -> None:
        self.had_terminal = has_terminal()
        self.received: set[int] = set()

    def install(self) -> None:
        """Takes SIGHUP, SIGUSR1 and SIGUSR2, unless the process ignores them."""
        for number in (*HANGUPS, *OTHERS):
            if signal.getsignal(number) is signal.SIG_DFL:
                signal.signal(number, self)

    def __call__(self, number: int, _: FrameType | None) -> None:
        self.received.add(number)


def has_terminal() -> bool:
    """Whether this process has a terminal that is still open, and whose end would bring SIGHUP."""
    if sys.platform == "win32":
        return False
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NOCTTY | os.O_NONBLOCK | os.O_CLOEXEC))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)  # no descriptor to check it with: assume that it is open
    return True
