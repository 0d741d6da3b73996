"""Shortens the start of `zbroker query`, which is mostly imports. Only for a process that runs nothing else."""

from __future__ import annotations

import gc
from collections.abc import Sequence

from zbroker.base.hidden_packages import hide_packages

GC_THRESHOLD = 100_000
"""New objects between two collections. Imports make many objects, and no garbage."""


def prepare_query(arguments: Sequence[str]) -> None:
    """Hides pandas and numpy, which pyarrow and DuckDB would import only to recognise their types."""
    needs_numpy = any(argument.startswith("--plot") for argument in arguments)
    hide_packages(*(["pandas"] if needs_numpy else ["pandas", "numpy"]))
    gc.set_threshold(GC_THRESHOLD)
