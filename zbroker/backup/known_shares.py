"""Refuses to begin a new backup below a mount point at which nothing is mounted any more.

If a network share or a USB disk is not mounted, its mount point is an ordinary empty folder. A backup would go to the
local disk, and nobody would notice. `base.mounts` detects that for the mount points in fstab. For the others, each
backup leaves an empty file on this machine, named after its mount point. Without a writable folder for these files,
only fstab is checked.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path

from zbroker.base.local_state import local_state_folder
from zbroker.errors import BackupError


def remember_share(folder: Path) -> None:
    """Notes the innermost mount point of a backup's folder, unless that is the root."""
    if share := next(filter(os.path.ismount, _below_root(folder)), None):
        mark = _mark_of(share)
        with contextlib.suppress(OSError):
            mark.parent.mkdir(parents=True, exist_ok=True)
            mark.touch()


def refuse_vanished_share(folder: Path) -> None:
    """Raises `BackupError` if the folder lies on the mount point of an earlier backup, and nothing is mounted there."""
    for path in _below_root(folder):
        if os.path.ismount(path):
            return
        mark = _mark_of(path)
        if os.path.exists(mark):
            raise BackupError(
                f"{path} was mounted at an earlier backup and is not mounted now, so the backup would go to the local "
                f"disk; mount it, or delete {mark} if the folder is meant to be local"
            )


def _below_root(folder: Path) -> list[Path]:
    """Returns the folder and its parents but the root, the innermost first."""
    resolved = folder.resolve()
    return [resolved, *resolved.parents][:-1]


def _mark_of(share: Path) -> Path:
    digest = hashlib.sha256(os.fsencode(share)).hexdigest()[:16]
    return local_state_folder("backup") / f"share-{digest}"
