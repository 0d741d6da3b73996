"""Closes the folders in which zbroker stores records to the other accounts of the machine.

Whoever can read these files could read the records without any key or right.
"""

from __future__ import annotations

import contextlib
import stat
from pathlib import Path


def make_private(folder: Path) -> None:
    """Leaves a folder that is open to all accounts to its owner alone. A mode such as 750 was chosen, and stays."""
    with contextlib.suppress(OSError):  # the folder is another account's, or its file system has no modes
        mode = stat.S_IMODE(folder.stat().st_mode)
        if mode & stat.S_IRWXO and not mode & stat.S_ISVTX:  # a sticky folder, such as /tmp, is meant for everybody
            folder.chmod(mode & ~(stat.S_IRWXG | stat.S_IRWXO))
