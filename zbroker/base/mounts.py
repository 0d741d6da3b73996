"""Recognises a network share that is not mounted, by comparing a folder with /etc/fstab.

The share's mount point then looks like an empty local folder, and files that are meant for the share would silently go
to the local disk.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

FSTAB = Path("/etc/fstab")
_ENTRY = re.compile(r"\s*[^#\s]\S*\s+(/\S+)\s+\S+\s*(\S*)")


def mount_problem(folder: Path) -> str:
    """Returns a sentence if the folder lies below a mount point of fstab that is not mounted, or else nothing."""
    try:
        lines = FSTAB.read_text(errors="replace").splitlines()
    except OSError:
        return ""
    # Only mount points above the folder are touched, since another share may hang.
    spellings = (Path(os.path.abspath(folder)), folder.resolve())
    for entry in filter(None, map(_ENTRY.match, lines)):
        mount_point = entry[1].replace("\\040", " ")
        is_bound = not {"bind", "rbind"}.isdisjoint(entry[2].split(","))  # `ismount` cannot see such a mount
        is_above = any(path.is_relative_to(mount_point) for path in spellings)
        if is_above and not is_bound and not os.path.ismount(os.path.realpath(mount_point)):
            return f"{mount_point} is in {FSTAB}, and is not mounted"
    return ""
