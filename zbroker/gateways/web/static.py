"""Serves the files of the folder that `zbroker web --static` names, such as the pages of a dashboard.

They need no login, and key files are easily left beside a page. So nothing outside the folder, nothing hidden and no
file that looks like a secret key is served. Such a file is answered as if it were missing.
"""

from __future__ import annotations

import mimetypes
import os
import re
import stat
from functools import lru_cache
from pathlib import Path
from urllib.parse import quote

from starlette.responses import RedirectResponse, Response
from starlette.staticfiles import StaticFiles
from starlette.types import Scope

from zbroker.shared.security.keys import FILE_SIZE_MAX
from zbroker.shared.security.rights import KEY

_SECRET = re.compile(
    rf"""secret["']?\s*:[^"'\n]{{0,4}}["']{KEY.pattern}["']|^\s*secret\s*:\s*{KEY.pattern}\s*$""",
    re.MULTILINE,
)
_PRIVATE_KEY = re.compile(
    rb"-----BEGIN [A-Z0-9 ]{0,40}PRIVATE KEY(?: BLOCK)?-----"
    rb"(?:[ \t]*[\r\n]|(?:\\[rn]|&#\w{2,3};|<br ?/?>|\W){0,200}(?:[A-Za-z0-9+/]{32}|Proc-Type))"
)
"""A key's first line, also inside a string. A script that only names that line, to parse keys, does not match."""
MEDIA_TYPES = {
    "text/html": ".html .htm",
    "text/css": ".css",
    "text/javascript": ".js .mjs",
    "text/plain": ".txt",
    "text/csv": ".csv",
    "application/json": ".json .map",
    "application/manifest+json": ".webmanifest",
    "application/pdf": ".pdf",
    "application/wasm": ".wasm",
    "application/xml": ".xml",
    "image/svg+xml": ".svg",
    "image/png": ".png",
    "image/jpeg": ".jpg .jpeg",
    "image/gif": ".gif",
    "image/webp": ".webp",
    "image/vnd.microsoft.icon": ".ico",
    "font/woff": ".woff",
    "font/woff2": ".woff2",
    "video/mp4": ".mp4",
    "video/webm": ".webm",
}
"""The parts of a page. On Windows any installer can change the registry's types, and break scripts and styles."""
_BLOCK_BYTES = 1 << 20
_OVERLAP_BYTES = 2000


class OwnersFiles(StaticFiles):
    """A folder's files, with `index.html` for a folder."""

    def __init__(self, folder: Path) -> None:
        super().__init__(directory=folder, html=True)
        self._root = os.path.realpath(folder)
        for media_type, endings in MEDIA_TYPES.items():
            for ending in endings.split():
                mimetypes.add_type(media_type, ending)

    async def get_response(self, path: str, scope: Scope) -> Response:
        """Returns a file, or a redirect that adds a folder's slash. It is relative, since a proxy changes the URL."""
        response = await super().get_response(path, scope)
        if not isinstance(response, RedirectResponse):
            return response
        name = quote(scope["path"].rpartition("/")[2])
        query = quote(scope["query_string"], safe="%&=+/:,;@?")
        return RedirectResponse(f"./{name}/?{query}" if query else f"./{name}/")

    def lookup_path(self, path: str) -> tuple[str, os.stat_result | None]:
        """Finds a file, on a thread. Starlette refuses paths and links that lead out of the folder."""
        if _is_hidden(path):
            return "", None
        try:
            found, status = super().lookup_path(path)
            if found and "~" in path and _is_hidden(os.path.relpath(found, self._root)):
                return "", None  # Windows also knows .git as GIT~1
            if status is not None and stat.S_ISREG(status.st_mode) and _has_secret(Path(found), status):
                return "", None
        except (OSError, ValueError):
            return "", None
        return found, status


def _is_hidden(path: str) -> bool:
    return any(part.startswith(".") for part in Path(path).parts)


def _has_secret(file: Path, status: os.stat_result) -> bool:
    """Returns whether a file is a key file or a private key, by its content too: copies get other names."""
    if file.suffix.lower() == ".key":
        return True
    with file.open("rb") as opened:
        beginning = opened.read(FILE_SIZE_MAX)
    text = beginning.replace(b"\0", b"").lstrip(b"\xef\xbb\xbf\xfe\xff")  # UTF-16's zeros, and byte order marks
    if _SECRET.search(text.decode("latin-1")) or _PRIVATE_KEY.search(text):
        return True
    version = (status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns)
    return status.st_size > len(beginning) and _has_private_key(file, version)


@lru_cache(maxsize=1024)
def _has_private_key(file: Path, _version: tuple[int, ...]) -> bool:
    """Searches a whole file, once for each version: a key may follow a long chain of certificates."""
    text = b""
    with file.open("rb") as opened:
        while block := opened.read(_BLOCK_BYTES):
            text = text[-_OVERLAP_BYTES:] + block.replace(b"\0", b"")
            if _PRIVATE_KEY.search(text):
                return True
    return False
