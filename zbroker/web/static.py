"""The owner's files, for `--static`. Nothing outside the folder, nothing hidden and no secret key is served."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path

from starlette.staticfiles import StaticFiles

from zbroker.security.keys import FILE_SIZE_MAX
from zbroker.security.rights import KEY

_SECRET = re.compile(
    rf"""secret["']?\s*:[^"'\n]{{0,4}}["']{KEY.pattern}["']|^\s*secret\s*:\s*{KEY.pattern}\s*$"""
    r"|^-----BEGIN [A-Z ]*PRIVATE KEY-----",
    re.MULTILINE,
)


class OwnersFiles(StaticFiles):
    """A folder's files, with `index.html` for a folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__(directory=folder, html=True)

    def lookup_path(self, path: str) -> tuple[str, os.stat_result | None]:
        """Finds a file, on a thread. Starlette refuses paths and links that lead out of the folder."""
        if any(part.startswith(".") for part in Path(path).parts):
            return "", None
        try:
            found, status = super().lookup_path(path)
            if status is not None and stat.S_ISREG(status.st_mode) and _has_secret(Path(found)):
                return "", None
        except (OSError, ValueError):
            return "", None
        return found, status


def _has_secret(file: Path) -> bool:
    """Returns whether a file is a key file or a private key, by its content too: copies get other names."""
    if file.suffix.lower() == ".key":
        return True
    with file.open("rb") as opened:
        beginning = opened.read(FILE_SIZE_MAX)
    return _SECRET.search(beginning.replace(b"\0", b"").decode("latin-1")) is not None  # UTF-16 has zeros
