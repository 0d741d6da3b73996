"""Shortens the start of `zbroker query`, which is mostly imports. Only for a process that runs nothing else."""

from __future__ import annotations

import gc
import sys
from collections.abc import Sequence

GC_THRESHOLD = 100_000
"""New objects between two collections. Imports make many objects, and no garbage."""


class _HiddenPackages:
    """An import hook with which some packages seem not to be installed."""

    def __init__(self, *names: str) -> None:
        self._names = names

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> None:
        """Raises `ModuleNotFoundError` for a hidden package, and leaves other modules to the next hook."""
        if name in self._names:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)


def prepare_query(arguments: Sequence[str]) -> None:
    """Hides pandas and numpy, which pyarrow and DuckDB would import only to recognise their types."""
    needs_numpy = any(argument.startswith("--plot") for argument in arguments)
    sys.meta_path.insert(0, _HiddenPackages("pandas") if needs_numpy else _HiddenPackages("pandas", "numpy"))
    gc.set_threshold(GC_THRESHOLD)
