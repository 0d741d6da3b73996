"""Checks that a folder is free to become a node's data folder or a backup.

The folder must hold none of the user's files, but a new folder is rarely empty. Volumes come with `lost+found`, network
drives with `@eaDir` and `.snapshot`, desktops leave `.DS_Store` and `System Volume Information`, editors `notes~`. No
list of such names would be complete, so the rule is about the user's files instead: their names begin with a letter or
digit and contain only letters, digits, dots, hyphens and underscores. One such name means that the folder is in use.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from pathlib import Path

from zbroker.base.system.users import home_of_owner

_PLAIN = re.compile(r"[^\W_][\w.-]*")
SHOWN = 3
"""How many names an error lists."""


def describe_contents(folder: Path, ours: Collection[str] = ()) -> str:
    """Why the folder is in use, as the end of a sentence; empty if it is free.

    Args:
        ours: zbroker's own names, which are ignored.

    Raises:
        OSError: it cannot be read.
    """
    names = sorted(set(os.listdir(folder)) - set(ours))
    plain = [name for name in names if _PLAIN.fullmatch(name)]
    if plain:
        more = f" and {len(plain) - SHOWN} more" if len(plain) > SHOWN else ""
        return f"it holds {', '.join(plain[:SHOWN])}{more}"
    return "it is a home folder" if names and _is_home(folder) else ""


def _is_home(folder: Path) -> bool:
    """Whether it is the home folder of this user or of its owner. A new home has only hidden files."""
    homes = filter(None, (os.path.expanduser("~"), home_of_owner(folder)))
    return any(os.path.realpath(home) == os.path.realpath(folder) for home in homes)
