"""Names that Windows takes for something else.

There, `aux`, `com3.key` and `nul.x` are devices, and the dot at the end of `sales.` is dropped. `MARK` makes such a
name an ordinary one. No name of a topic, an app or a user has that character, so a marked name is nobody else's.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from zbroker.base.system import WINDOWS

MARK = "~"

_DEVICE = re.compile(r"(con|prn|aux|nul|com[0-9]|lpt[0-9])(?=\.|$)", re.IGNORECASE)
_EXACT = "\\\\?\\"


def is_device_name(name: str) -> bool:
    """Returns whether Windows takes a file's name for a device."""
    return _DEVICE.match(name) is not None


def portable_name(name: str) -> str:
    """Returns a file's name that every system takes as it is.

    >>> [portable_name(name) for name in ("sales", "aux.power", "COM3", "sales.", "auxiliary")]
    ['sales', 'aux~.power', 'COM3~', 'sales.~', 'auxiliary']
    """
    if device := _DEVICE.match(name):
        name = device[0] + MARK + name[device.end() :]
    return name + MARK if name.endswith(".") else name


def local_name(name: str) -> str:
    """Returns a file's name that this system takes as it is."""
    return portable_name(name) if WINDOWS else name


def exact_path(path: Path) -> Path:
    """Returns an absolute path's form below which the system takes any name as it is, at any length."""
    if not WINDOWS or str(path).startswith(_EXACT):
        return path
    # Such a form may have no `..`. The last name stays out of `abspath`, which would take it for a device.
    text = os.path.abspath(path) if path.name == ".." else os.path.join(os.path.abspath(path.parent), path.name)
    return Path(f"{_EXACT}UNC{text[1:]}" if text.startswith("\\\\") else _EXACT + text)
