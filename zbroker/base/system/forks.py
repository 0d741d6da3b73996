"""Registers functions that run in a forked child. On Windows, which never forks, it does nothing.

A child inherits its parent's sockets, locks and handlers, but not its threads. Such a hook lets it put them in order,
for example by closing what only the parent may use.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable


def after_fork_in_child(hook: Callable[[], object], holding: int | None = None) -> None:
    """Has a function called in every child that this process forks.

    Args:
        hook: the function.
        holding: a signal that the child gets only after the hook. Python forgets the signals that reach a child before
            its hooks have run, if the parent has a handler for them.
    """
    if not hasattr(os, "register_at_fork"):
        return
    os.register_at_fork(after_in_child=hook)
    if holding is None:
        return
    forking = threading.local()

    def hold() -> None:
        forking.was_held = holding in signal.pthread_sigmask(signal.SIG_BLOCK, [holding])

    def release() -> None:
        if not getattr(forking, "was_held", False):
            signal.pthread_sigmask(signal.SIG_UNBLOCK, [holding])

    os.register_at_fork(before=hold, after_in_parent=release, after_in_child=release)
