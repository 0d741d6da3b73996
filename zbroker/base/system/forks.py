"""Hooks for forked children. Windows never forks."""

from __future__ import annotations

import os
from collections.abc import Callable


def after_fork_in_child(hook: Callable[[], object]) -> None:
    """Has a function called in every child that this process forks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=hook)


def around_fork(before: Callable[[], object], in_parent: Callable[[], object], in_child: Callable[[], object]) -> None:
    """Has one function called before every fork of this process, and one in each process after it."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=before, after_in_parent=in_parent, after_in_child=in_child)
