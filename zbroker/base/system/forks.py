"""Hooks for forked children. Windows never forks."""

from __future__ import annotations

import os
from collections.abc import Callable


def after_fork_in_child(hook: Callable[[], object]) -> None:
    """Has a function called in every child that this process forks."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=hook)
