"""Whether a folder is free to become a node's data folder, or a backup.

Owns one rule. Nobody's own things are mixed with zbroker's, so a folder has to be empty; but hardly any new one is.
Volumes come with `lost+found`, network drives with `@eaDir` and `.snapshot`, desktops leave `.DS_Store` and
`System Volume Information`, editors `notes~`. A list of these would never be complete. What they have in common is that
nobody would name a file of their own so: things that people and programs put into a folder begin with a letter or
digit, and have only those, dots, hyphens and underscores in their names. One such name, and the folder is in use.
"""

from __future__ import annotations

import os
import re
from collections.abc import Collection
from pathlib import Path

_PLAIN = re.compile(r"[^\W_][\w.-]*")
SHOWN = 3
"""How many names an error gives."""


def describe_contents(folder: Path, ours: Collection[str] = ()) -> str:
    """What somebody keeps in a folder, in words that end a sentence; empty where it is free.

    Args:
        ours: names that are no obstacle.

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
    """Whether it is this user's home, or its owner's: a new one has nothing but hidden files."""
    homes = [os.path.expanduser("~")]
    try:
        import pwd

        homes.append(pwd.getpwuid(folder.stat().st_uid).pw_dir)
    except (ImportError, KeyError):  # Windows; an owner who has no name
        pass
    return any(os.path.realpath(home) == os.path.realpath(folder) for home in homes)
