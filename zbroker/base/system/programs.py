"""Finds the programs that the system can start without a shell."""

from __future__ import annotations

import os
import shutil

from zbroker.base.system import WINDOWS

_WINDOWS_ENDINGS = (".exe", ".com", ".bat", ".cmd")
"""Other files, such as .py and .ps1, are started only by a shell, even if PATHEXT lists them."""


def find_program(name: str, folders: str | None = None) -> str | None:
    """Returns the file that a command's first word means, or None. It looks on the PATH, or in `folders`."""
    found = shutil.which(name, path=folders)
    if found is None or not WINDOWS:
        return found
    # cmd, which runs a batch file, would take the slash of ./bake.bat for an option.
    return os.path.abspath(found) if found.lower().endswith(_WINDOWS_ENDINGS) else None
