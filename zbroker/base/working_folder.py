"""Changes the current folder for the length of a block."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from pathlib import Path


@contextlib.contextmanager
def working_folder(folder: Path) -> Iterator[None]:
    """Works like `contextlib.chdir`, but stays in `folder` if there is no way back.

    After `sudo -u`, the current folder is often another user's private home. It may also have been deleted.
    """
    before = folder
    with contextlib.suppress(OSError):
        before = Path.cwd()
    os.chdir(folder)
    try:
        yield
    finally:
        with contextlib.suppress(OSError):
            os.chdir(before)
