"""Recognises a URL or `host:path` where a local path is expected. It would silently become a local folder's name."""

from __future__ import annotations

import os
import re

_DRIVE = re.compile(r"[A-Za-z]:")
_TIME_OF_DAY = re.compile(r"(?<![0-9.A-SU-Za-z])[0-2][0-9]:[0-5][0-9](:[0-5][0-9])?(?![0-9])")
"""Scripts name their folders by the time: `backup-2024-05-31T12:00:00+02:00`."""


def remote_path_problem(path: str | os.PathLike[str], base: str | os.PathLike[str] = "") -> str:
    """Returns why a path is refused, or an empty string if it is local. A path that exists is always local.

    Args:
        base: the folder at which a relative path starts, if not the current one.

    >>> [bool(remote_path_problem(path)) for path in ("s3://bucket/plant", "nas:backups", "C:/backups", "/mnt/a:b")]
    [True, True, False, False]
    """
    text = os.fspath(path)
    first = re.split(r"[/\\]", text)[0]
    if _DRIVE.match(first) or ":" not in _TIME_OF_DAY.sub("", first) or os.path.exists(os.path.join(base, text)):
        return ""
    shown = re.sub(r"(?<=/)[^/]*@", "…@", text)  # a URL may have a password
    return (
        f"found {shown!r}, which looks like a URL or HOST:PATH, expected a file or folder on this machine; mount the "
        "remote storage and give its path, or copy the files there afterwards; for a local name with a colon, give the "
        "absolute path"
    )
