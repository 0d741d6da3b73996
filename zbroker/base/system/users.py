"""The machine's user accounts. Windows has neither root nor numeric user ids."""

from __future__ import annotations

import os
import sys
from pathlib import Path


def is_root() -> bool:
    """Returns whether this process runs as root."""
    return sys.platform != "win32" and os.geteuid() == 0


def make_private(folder: Path) -> bool:
    """Closes a folder to other accounts. Returns False if it belongs to another account, as under sudo."""
    if sys.platform == "win32":
        return True
    status = folder.stat()
    if status.st_uid != os.geteuid():
        return False
    if status.st_mode & 0o077:
        folder.chmod(0o700)
    return True


def home_of_owner(path: Path) -> str | None:
    """Returns the home folder of the user who owns a path; None if that is not known."""
    if sys.platform == "win32":
        return None
    import pwd

    try:
        return pwd.getpwuid(path.stat().st_uid).pw_dir
    except KeyError:  # an owner without an account
        return None
