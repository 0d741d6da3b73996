"""Where programs keep what they remember on this machine, and can do without."""

from __future__ import annotations

import os
from pathlib import Path


def local_state_folder(part: str) -> Path:
    """Returns `ZBROKER_STATE_DIR`, which a node sets for its services, or else a part's folder in the user's cache."""
    cache = os.environ.get("XDG_CACHE_HOME") or os.environ.get("LOCALAPPDATA") or os.path.expanduser("~/.cache")
    return Path(os.environ.get("ZBROKER_STATE_DIR") or Path(cache, "zbroker", part))
