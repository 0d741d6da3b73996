"""Finds the folder in which zbroker's programs keep local data that they can build again, such as caches."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from zbroker.base.private_folders import make_private


def local_state_path(part: str) -> Path:
    """Returns `ZBROKER_STATE_DIR`, which a node sets for its services, or else a part's folder in the user's cache."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or os.path.expanduser("~/.cache")
    return Path(os.environ.get("ZBROKER_STATE_DIR") or Path(cache, "zbroker", part))


def local_state_folder(part: str) -> Path:
    """Returns `local_state_path`. The folder exists and is private afterwards, unless that is impossible."""
    folder = local_state_path(part)
    with contextlib.suppress(OSError):  # the caller meets the same error if it stores something
        folder.mkdir(0o700, parents=True, exist_ok=True)
    make_private(folder)
    return folder
