"""Makes an outbox's files readable only by their owner, since they contain the application's records.

SQLite gives its own side files, such as the write-ahead log, the mode and owner of the database.
"""

from __future__ import annotations

import contextlib
import glob
import os
import stat
from pathlib import Path

from zbroker.base.system import WINDOWS
from zbroker.client.logger import log

PRIVATE = 0o600
_OTHERS = stat.S_IRWXG | stat.S_IRWXO
_SUFFIXES = ("", "-wal", "-shm", "-journal", "-reserve", "-lock")
"""The database, SQLite's side files, the file that reserves disk space for uploading, and the lock."""


def open_private(path: str | Path, flags: int) -> int:
    """Opens a file, which only its owner may use if it is new. An `opener` for `open`."""
    return os.open(path, flags, PRIVATE)


def create_private(outbox: Path) -> None:
    """Creates a missing database. It never opens an existing one, since closing that would end SQLite's locks."""
    with contextlib.suppress(FileExistsError):
        os.close(open_private(outbox, os.O_WRONLY | os.O_CREAT | os.O_EXCL))


def make_private(outbox: Path) -> None:
    """Takes other accounts' rights from an outbox, its side files, and earlier files that were renamed as damaged."""
    if WINDOWS:  # the folder's access list decides
        return
    damaged = glob.glob(f"{glob.escape(str(outbox))}.damaged-[0-9]*")
    for path in [*(Path(f"{outbox}{suffix}") for suffix in _SUFFIXES), *map(Path, damaged)]:
        try:
            mode = path.lstat().st_mode
            if stat.S_ISREG(mode) and mode & _OTHERS:
                path.chmod(mode & stat.S_IRWXU)
        except FileNotFoundError:
            pass
        except OSError as error:
            log.warning(
                "other accounts can read %s, and its mode cannot be changed (%s); give it to this program's account",
                path, error.strerror,
            )  # fmt: skip


def create_lock_file(path: Path, outbox: Path) -> None:
    """Creates a missing lock file. Root gives it to the outbox's owner, who must be able to open it after a kill."""
    with contextlib.suppress(FileExistsError), open(path, "xb", opener=open_private) as file:
        if not WINDOWS and os.geteuid() == 0:
            with contextlib.suppress(OSError):  # the outbox is new, or its file system has no owners
                owner = outbox.stat()
                os.fchown(file.fileno(), owner.st_uid, owner.st_gid)
