"""Prepares the process of `zbroker query`, `view` or `bridge`, so that it starts quickly and needs little memory.

pyarrow and DuckDB import pandas and numpy if these are installed, which takes time and memory. To *hide* a package is
to make its import fail. That affects the whole process, so only the console script calls this module, before anything
else is imported.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Sequence

from zbroker.base.hidden_packages import hide_packages

GC_THRESHOLD = 100_000
"""New objects between two collections. Imports make many objects, and no garbage."""
_UNUSED_FILE_SYSTEMS = ("pyarrow._azurefs", "pyarrow._gcsfs", "pyarrow._hdfs")
"""Optional parts that `pyarrow.fs` loads at once. An archive is in a folder or in S3."""


def prepare_query(arguments: Sequence[str]) -> None:
    """Hides pandas and numpy, which pyarrow and DuckDB would import only to recognise their types."""
    needs_numpy = any(argument.startswith("--plot") for argument in arguments)
    hide_packages(*(["pandas"] if needs_numpy else ["pandas", "numpy"]))
    gc.set_threshold(GC_THRESHOLD)


def prepare_worker() -> None:
    """Hides pandas and numpy from a view or a bridge, and gives it one heap, which `HeapKeeper` can trim."""
    from zbroker.base.system.memory import use_one_arena

    hide_packages("pandas", "numpy", *_UNUSED_FILE_SYSTEMS)
    os.environ.setdefault("ARROW_DEFAULT_MEMORY_POOL", "system")
    use_one_arena()
