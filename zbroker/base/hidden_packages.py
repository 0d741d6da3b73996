"""Keeps a process from importing large packages that it does not need.

pyarrow and DuckDB import pandas and numpy if they are installed, only to recognise their types. That costs time and
memory. A user's code may need these packages, so they must not be hidden while such code runs.
"""

from __future__ import annotations

import sys


class _HiddenPackages:
    """An import hook with which some packages seem not to be installed."""

    def __init__(self, *names: str) -> None:
        self._names = names

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        """Raises `ModuleNotFoundError` for a hidden package, and leaves other modules to the next hook."""
        if name in self._names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def hide_packages(*names: str) -> None:
    """Makes packages seem not to be installed. pyarrow and DuckDB import pandas and numpy to recognise their types."""
    sys.meta_path.insert(0, _HiddenPackages(*names))


def show_packages() -> None:
    """Undoes `hide_packages`, before code of others is loaded that may need the packages."""
    sys.meta_path[:] = [hook for hook in sys.meta_path if not isinstance(hook, _HiddenPackages)]
