"""Tells which cell of a notebook is running, so that a cell that runs again can replace what it has defined.

A program that defines two pipelines with one name has a mistake. In a notebook, that happens whenever the user edits a
cell and runs it again. So `stream.Builder` remembers the run that has defined each pipeline, and compares the runs.
"""

from __future__ import annotations

import sys
from typing import NamedTuple


class CellRun(NamedTuple):
    """One run of a cell. `token` differs for each run, and `cell` is None if the front end does not name its cells."""

    token: object
    cell: str | None

    def repeats(self, earlier: CellRun | None) -> bool:
        """Returns whether this is known to be a later run of the same cell."""
        return earlier is not None and self.may_repeat(earlier) and self.cell is not None and self.cell == earlier.cell

    def may_repeat(self, earlier: CellRun | None) -> bool:
        """Returns whether this is a later run, and not known to be that of another cell."""
        if earlier is None or self.token == earlier.token:
            return False
        return self.cell is None or earlier.cell is None or self.cell == earlier.cell


def current_run() -> CellRun | None:
    """Returns the run of the cell that IPython, the kernel of Jupyter, is executing. None in any other program."""
    get_shell = getattr(sys.modules.get("IPython"), "get_ipython", None)
    shell = get_shell() if get_shell else None
    if shell is None:
        return None
    # The count stands still in runs without history, and each run has an object for its result.
    result = getattr(getattr(shell, "displayhook", None), "exec_result", None)
    cell = getattr(getattr(result, "info", None), "cell_id", None)
    return CellRun(result or getattr(shell, "execution_count", None), cell)
